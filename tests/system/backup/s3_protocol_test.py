"""Tests the S3 protocol and the sources of credentials, against servers on the loopback
interface."""

import http.server
import json
import os
import subprocess
import threading
import time
import unittest.mock
import urllib.parse

from support import backups, harness
from support.backups import Values
from support.faulty_s3 import FaultyS3
from support.keys import Keys


class CredentialsHandler(http.server.BaseHTTPRequestHandler):
    """Serves AssumeRoleWithWebIdentity with POST, and container credentials with GET. Each grant
    invalidates the previous one."""

    def log_message(self, *_):
        pass

    def respond(self, status, body):
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body.encode())

    def grant(self, token, token_name, encode):
        server = self.server
        server.tokens.append(token)
        if server.failures:
            self.respond(*server.failures.pop())
            return
        s3 = server.s3
        s3.session_token = f"session/{len(server.tokens)}=="
        self.respond(200, encode({
            "AccessKeyId": s3.access_key, "SecretAccessKey": s3.secret,
            token_name: s3.session_token,
            "Expiration": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 3600))}))

    def do_GET(self):
        self.grant(self.headers["Authorization"], "Token", json.dumps)

    def do_POST(self):
        def encode(members):
            elements = "".join(f"<{name}>{text}</{name}>" for name, text in members.items())
            return ("<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult>"
                    f"<Credentials>{elements}</Credentials>"
                    "</AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>")
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.server.form = dict(urllib.parse.parse_qsl(body))
        self.grant(self.server.form["WebIdentityToken"], "SessionToken", encode)


class Protocol(backups.Test):
    def test_a_locked_bucket_with_foreign_objects_and_a_private_certificate_authority(self):
        keys = Keys()
        s3 = FaultyS3(self, keys)
        s3.object_lock = lambda key: False
        # Listings have more pages of foreign names than the limit for pages without progress.
        s3.objects |= {f"prefix/report\x01 {i}": b"" for i in range(520)}
        ca_file = self.target / "ca.pem"
        ca_file.write_bytes(Keys().ca.read_bytes())
        self.settings = (*s3.settings, f"backup.s3.ca_file={ca_file}")
        old = self.start_cluster()
        self.expect_error(old.ctl("backup", "create"), 1, "check backup.s3.ca_file")
        ca_file.write_bytes(keys.ca.read_text().encode("utf-16"))
        self.expect_error(old.ctl("backup", "create"), 1, "not UTF-8")
        old.kill()

        # OpenSSL would skip a certificate that follows a blank line and a byte order mark.
        ca_file.write_bytes(Keys().ca.read_bytes() + b"\n\xef\xbb\xbf" + keys.ca.read_bytes())
        values = Values(40, 1000)
        old.start().fill(values)
        backup = old.back_up()
        new = self.start_cluster()
        new.json("restore", backup)
        self.assertEqual(new.mismatched_keys(values), [])


class Credentials(backups.Test):
    def setUp(self):
        super().setUp()
        self.s3 = FaultyS3(self)
        self.s3.secret = "the/secret+key"
        self.token_file = self.target / "token"
        self.token_file.write_text("first+token\n")
        self.endpoint = http.server.HTTPServer(("127.0.0.1", 0), CredentialsHandler)
        self.endpoint.s3, self.endpoint.tokens, self.endpoint.failures = self.s3, [], []
        self.url = f"http://127.0.0.1:{self.endpoint.server_port}/"
        threading.Thread(target=self.endpoint.serve_forever, daemon=True).start()
        self.addCleanup(self.endpoint.server_close)
        self.addCleanup(self.endpoint.shutdown)

    def test_the_secret_key_of_a_file_is_never_sent(self):
        self.s3.credentials.write_text(f"Key ID,Secret key\nkey,{self.s3.secret}\n")
        cluster = self.create_cluster(1, 4, *self.s3.settings).start()
        self.expect_error(cluster.ctl("backup", "create"), 1, "must be an AWS credentials file")
        self.assertEqual(self.s3.last_headers, "")
        self.s3.credentials.write_text(
            f"[default]\naws_access_key_id = key\naws_secret_access_key = {self.s3.secret}\n")
        cluster.back_up()
        self.assertNotIn(self.s3.secret, self.s3.last_headers)

    def check_renewal(self, *settings):
        cluster = self.create_cluster(1, 4, *self.s3.target_settings, *settings).start()
        cluster.back_up()
        self.assertEqual(self.endpoint.tokens, ["first+token"])

        self.token_file.write_text("Basic second")
        self.endpoint.failures = [(503, "")]
        self.s3.session_token = "revoked"
        cluster.json("backup", "verify")
        self.assertEqual(self.endpoint.tokens, ["first+token", "Basic second", "Basic second"])

        for failure, message in (((403, "<Error><Code>Denied</Code></Error>"), "403 Denied"),
                                 ((200, "{}"), "returned no valid credentials")):
            self.endpoint.failures = [failure] * 1000
            self.s3.session_token = "revoked"
            self.expect_error(cluster.ctl("backup", "verify"), 1, message)

    def test_web_identity(self):
        role = "arn:aws:iam::123456789012:role/back+up"
        self.check_renewal(f"backup.s3.web_identity_token_file={self.token_file}",
                           f"backup.s3.role_arn={role}", f"backup.s3.sts_endpoint={self.url}")
        self.assertEqual(self.endpoint.form, {
            "Action": "AssumeRoleWithWebIdentity", "Version": "2011-06-15", "RoleArn": role,
            "RoleSessionName": "norikv-n0", "WebIdentityToken": "Basic second"})

    def test_a_web_identity_token_does_not_pass_through_a_proxy_without_tls(self):
        # The S3 server also serves as the proxy, and rejects the request for credentials.
        variables = {"http_proxy": f"http://127.0.0.1:{self.s3.server_port}",
                     "no_proxy": "127.0.0.1"}
        cluster = self.create_cluster(
            1, 2, *self.s3.target_settings, f"backup.s3.web_identity_token_file={self.token_file}",
            "backup.s3.role_arn=arn",
            f"backup.s3.sts_endpoint=http://localhost:{self.endpoint.server_port}/")
        with unittest.mock.patch.dict(os.environ, variables):
            cluster.start()
        cluster.back_up()
        self.assertEqual(self.endpoint.tokens, ["first+token"])

    def test_container_credentials(self):
        self.check_renewal(f"backup.s3.container_credentials_url={self.url}",
                           f"backup.s3.container_token_file={self.token_file}")

    def test_incomplete_or_ambiguous_sources_are_rejected(self):
        token = f"backup.s3.web_identity_token_file={self.token_file}"
        for settings, message in (
                (self.s3.target_settings, "exactly one of"),
                ((*self.s3.settings, f"backup.s3.container_credentials_url={self.url}"),
                 "exactly one of"),
                ((*self.s3.target_settings, token), "a token and a role"),
                ((*self.s3.target_settings, token, "backup.s3.role_arn=arn"), "and the endpoint")):
            flags = [word for setting in settings for word in ("--set", setting)]
            self.assertIn(message, subprocess.run(
                [harness.program("admin"), "--node-id", "n0", "--data-dir", self.target, *flags,
                 "--print-config"],
                capture_output=True, text=True, check=False).stderr)


if __name__ == "__main__":
    harness.main()
