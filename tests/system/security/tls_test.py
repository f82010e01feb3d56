"""Tests TLS on the gateway's gRPC and HTTP ports, including Python and TypeScript clients, client
certificates and certificate rotation under load.

  NK_CERTIFICATES  Number of certificate rotations. The default is 3; a long run uses 20."""

import collections
import contextlib
import json
import shutil
import socket
import ssl
import subprocess
import threading
import time
import unittest

from support import clients, harness, node_client
from support import http2 as h2
from support.keys import Keys, audit, bearer, rejections, settings, status_of

ROTATIONS = 20 if harness.LONG else 3
NODE_SCRIPT = """
    const kv = new (require("norikv-client").Client)(JSON.parse(process.argv[1]));
    kv.put("shop/a", "v").then(() => "OK", error => error.name).then(console.log)
      .finally(() => kv.close());"""


def put(keys, node, token=None, pair=()):
    """Sends a put over a new gRPC connection and returns the name of the status code."""
    with contextlib.closing(keys.channel(node.rpc_address, token, pair)) as channel:
        return status_of(clients.StubClient(channel).put, key=b"shop/a", value=b"v")


def http_put(keys, node, token=None, pair=()):
    return node.http("gateway", "PUT", "/kv/shop/a", b"v", bearer(token), keys.context(pair)).status


def start(test, keys, name, *flags):
    node = harness.Node(harness.make_directory(name), "--total-shards", "4", *keys.secure_flags,
                        *flags)
    test.addCleanup(node.kill)
    return node.start()


class Certificates(unittest.TestCase):
    def setUp(self):
        self.keys = keys = Keys()
        self.node = start(self, keys, "clients", *settings(tls__client_ca_file=keys.ca))
        self.valid = keys.issue("client", "shop")
        self.as_shop = ("--cert-file", self.valid[0], "--key-file", self.valid[1])
        added = keys.ctl(self.node, "user", "add", "shop", "--certificate", "--read", "shop/",
                         "--write", "shop/", *self.as_shop)
        self.assertEqual((added.returncode, added.stderr), (0, ""))
        harness.wait_for(lambda: put(keys, self.node, pair=self.valid) == "OK", "the user")
        expired = keys.reissue("shop", "expired", int(time.time()) - 60)
        self.invalid = {"is required": (), "has expired": expired,
                        "unknown authority": Keys().issue("client", "shop"),
                        "not valid for client": (keys.directory / "server.pem",
                                                 keys.directory / "server.key")}

    def expect_counted(self, attempt, outcome):
        before = rejections(self.node, "tls")
        self.assertEqual(attempt(), outcome)
        harness.wait_for(lambda: rejections(self.node, "tls") > before,
                         "the rejection to be counted")

    def test_python_and_norikvctl(self):
        keys, node = self.keys, self.node
        self.assertEqual(http_put(keys, node, pair=self.valid), 200)
        for reason, pair in self.invalid.items():
            with self.subTest(reason):
                self.expect_counted(lambda p=pair: put(keys, node, keys.root, p), "UNAVAILABLE")
                self.expect_counted(lambda p=pair: http_put(keys, node, keys.root, p), 401)
                self.assertTrue([line for line in audit(node) if reason in line["reason"]
                                 and line["address"].startswith("127.0.0.1:")], audit(node))
                for path in ("/readyz", "/health/quick", "/metrics"):
                    self.assertEqual(node.http("gateway", "GET", path,
                                               tls=keys.context(pair)).status, 200)
        # These certificates are valid but do not belong to any user.
        for name in ("root", "secret", "nobody"):
            pair = keys.issue("client", name)
            self.assertEqual((put(keys, node, pair=pair), http_put(keys, node, pair=pair)),
                             ("UNAUTHENTICATED", 401))
            self.assertEqual(put(keys, node, keys.root, pair), "OK")
        self.assertEqual(put(keys, node, "wrong", self.valid), "UNAUTHENTICATED")
        status = keys.ctl(node, "status", *self.as_shop, use_secret=False)
        self.assertEqual(status.returncode, 0, status)
        self.assertIn("no user has the certificate of nobody",
                      keys.ctl(node, "get", "a", "--cert-file", pair[0], "--key-file", pair[1],
                               use_secret=False).stderr)
        self.assertIn("does not match --cert-file",
                      keys.ctl(node, "status", *self.as_shop[:3], pair[1]).stderr)
        subprocess.run([harness.program("server"), "--ready", node.data_dir], check=True)

    def test_a_resumed_session_does_not_outlive_its_certificate(self):
        end = int(time.time()) + 10
        context = self.keys.context(self.keys.reissue("shop", "brief", end))
        context.set_alpn_protocols(["h2"])

        def connect(session=None):
            return self.enterContext(context.wrap_socket(
                socket.create_connection(self.node.rpc_address.split(":")),
                server_hostname="127.0.0.1", session=session))

        def responds_to_ping(connection, frames=h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0)):
            with contextlib.suppress(ConnectionError, ssl.SSLError):
                connection.sendall(frames + h2.frame(h2.PING, 0, 0, b"12345678"))
                return any(b"12345678" in data for data in iter(lambda: connection.recv(1000), b""))
            return False
        first = connect()
        self.assertTrue(responds_to_ping(first))
        session = first.session
        self.assertTrue(connect(session).session_reused)
        harness.wait_for(lambda: time.time() > end + 1, "the certificate to expire")

        def resume():
            resumed = connect(session)
            self.assertFalse(resumed.session_reused)
            return responds_to_ping(resumed)
        self.expect_counted(resume, False)
        self.expect_counted(lambda: responds_to_ping(first, b""), False)

    def test_typescript(self):
        def run(node, pair=(), token=None, **tls):
            tls |= dict(zip(("caFile", "certFile", "keyFile"), map(str, (self.keys.ca, *pair))))
            options = {"endpoints": node.rpc_address, "tls": tls}
            if token:
                options["token"] = token
            return subprocess.check_output(
                ["node", "--throw-deprecation", "-e", NODE_SCRIPT, json.dumps(options)],
                cwd=node_client.build(), text=True).strip()
        self.assertEqual(run(self.node, self.valid), "OK")
        for reason in ("is required", "has expired", "unknown authority"):
            self.expect_counted(lambda r=reason: run(self.node, self.invalid[r]), "TlsError")

        self.keys = Keys(names=("127.0.0.1", "::1", "my_host"))
        node = start(self, self.keys, "names")
        for name in self.keys.names:
            self.assertEqual(run(node, token=self.keys.root, serverName=name), "OK", name)
        for name in ("::2", "other_host"):
            self.assertEqual(run(node, token=self.keys.root, serverName=name), "TlsError", name)


class Server(unittest.TestCase):
    def setUp(self):
        self.keys = Keys()
        self.node = start(self, self.keys, self._testMethodName[5:20])

    def presented_certificates(self):
        """Returns the set of certificates presented on the gRPC and HTTP ports."""
        found = set()
        context = self.keys.context()
        context.set_alpn_protocols(["h2"])
        for address in (self.node.rpc_address, self.node.http_address()):
            host, port = address.split(":")
            with context.wrap_socket(socket.create_connection((host, port)),
                                     server_hostname=host) as connection:
                found.add(connection.getpeercert(binary_form=True))
        return found

    def test_expiration_appears_in_the_log_and_in_status(self):
        keys, node = self.keys, self.node
        file = keys.directory / "server.pem"

        def install(end):
            shutil.copy(keys.reissue("server", "next", end, "127.0.0.1")[0], file)

        def status():
            return keys.ctl(node, "status").stdout
        self.assertNotIn("certificate", status())
        install(time.time() + 3.5 * 86400)
        harness.wait_for(lambda: "tls.cert_file is about to expire (days left: 3)" in status(),
                         "status to warn about the certificate")
        self.assertEqual([fields["days_left"]
                          for fields in node.log_fields("a certificate is about to expire")], [3])
        install(time.time() - 60)
        harness.wait_for(lambda: node.log_fields("a certificate has expired"), "the log message")
        keys.issue("server", *keys.names)
        harness.wait_for(lambda: "healthy" in (text := status()) and "certificate" not in text,
                         "the warning to disappear")

    def test_certificates_are_replaced_under_load(self):
        keys, node = self.keys, self.node
        persistent_client = clients.StubClient(keys.root_channel(node.rpc_address))
        self.addCleanup(persistent_client.close)
        outcomes = collections.Counter()
        stopping = threading.Event()

        def repeat(attempt):
            while not stopping.wait(0.005):
                try:
                    outcomes[attempt()] += 1
                except OSError as error:
                    outcomes[repr(error)] += 1
        threads = [threading.Thread(target=repeat, args=(attempt,)) for attempt in (
            lambda: put(keys, node, keys.root), lambda: http_put(keys, node, keys.root),
            lambda: status_of(persistent_client.put, key=b"b", value=b"v"))]
        for thread in threads:
            thread.start()
        self.addCleanup(stopping.set)
        file = keys.directory / "server.pem"
        for _ in range(ROTATIONS):
            keys.issue("server", *keys.names)
            wanted = {ssl.PEM_cert_to_DER_cert(file.read_text("utf-8"))}
            harness.wait_for(lambda w=wanted: self.presented_certificates() == w,
                             "the new certificate")
        # A certificate reports 365 remaining days during the first second after it is issued.
        harness.wait_for(lambda: self.node.metric("tls_certificate_days_left", "gateway") == 364,
                         "the certificate to be one second old")

        # Install a certificate that does not match the private key.
        shutil.copy(Keys().directory / "server.pem", file)
        harness.wait_for(lambda: self.node.metric("tls_files_unusable", "gateway"),
                         "the mismatch to be reported")
        self.assertEqual(self.presented_certificates(), wanted)
        stopping.set()
        for thread in threads:
            thread.join()
        print(f"{ROTATIONS} rotations: {dict(outcomes)}")
        self.assertEqual(set(outcomes), {"OK", 200})
        self.assertEqual(node.stop(), 0)

    def test_plaintext_clients_report_the_documented_errors(self):
        curl = subprocess.run(("curl", "--noproxy", "*", f"http://{self.node.http_address()}/"),
                              capture_output=True, text=True, check=False)
        self.assertEqual((curl.returncode, json.loads(curl.stdout)), (0, {
            "error": "this port requires TLS; use an https:// URL", "code": "INVALID_ARGUMENT"}))
        ctl = subprocess.run((harness.CTL, "get", "a", "--timeout", "2s", "--addr",
                              self.node.rpc_address), capture_output=True, text=True, check=False)
        self.assertIn("the node uses TLS; specify --ca-file", ctl.stderr)

    def test_every_name_in_the_certificate_can_be_used(self):
        keys = Keys(names=("127.0.0.1", "::1", "shop_norikv"))
        node = harness.WildcardNode(harness.make_directory("ipv6"), "--total-shards", "4",
                                    *keys.secure_flags)
        self.addCleanup(node.kill)
        port = node.start().rpc_address.rsplit(":", 1)[1]
        words = ("put", "a", "1", "--addr", f"[::1]:{port}", "--ca-file", keys.ca,
                 "--token-file", keys.root_file)
        for flags in ((), ("--server-name", "shop_norikv")):
            self.assertEqual(harness.ctl("", *words, *flags).stdout, "OK\n", flags)
        status = harness.ctl("", "nodes", *words[3:], "--server-name", "shop_norikv").stdout
        self.assertIn(f":{port}", status)
        self.assertNotIn("shop_norikv", status)
        self.assertIn("Peer name",
                      harness.ctl("", *words, "--server-name", "x", "--timeout", "2s").stderr)
        http_port = node.http_address().rsplit(":", 1)[1]
        for host in ("[::1]", "shop_norikv"):
            subprocess.run(("curl", "-sSf", "--noproxy", "*", "--cacert", keys.ca, "--connect-to",
                            "::127.0.0.1:", f"https://{host}:{http_port}/healthz"),
                           stdout=subprocess.DEVNULL, check=True)

    def test_norikvctl_reports_a_certificate_mismatch_on_the_http_port(self):
        # The server name does not apply to the HTTP port, and the certificate lacks localhost.
        options = ("--addr", self.node.rpc_address.replace("127.0.0.1", "localhost"),
                   "--server-name", "norikv", "--ca-file", self.keys.ca,
                   "--token-file", self.keys.root_file)
        self.assertRegex(harness.ctl("", "status", *options).stdout,
                         r"cannot fetch /health from the node.*\n.*certificate")
        bundle = harness.make_directory("bundle") / "bundle.tar"
        harness.ctl("", "debug-bundle", "--output", bundle, *options)
        for message in (b"HTTP port is unreachable", b"cannot fetch /meta/cluster"):
            self.assertRegex(bundle.read_bytes(), message + b": .*certificate")

    def test_rejects_plaintext_and_old_tls_versions(self):
        for address in (self.node.rpc_address, self.node.http_address()):
            for command in (("curl", "-f", "--noproxy", "*", f"http://{address}/readyz"),
                            ("openssl", "s_client", "-connect", address, "-tls1_1", "-cipher",
                             "DEFAULT@SECLEVEL=0")):
                before = rejections(self.node, "tls")
                self.assertNotEqual(subprocess.run(command, input=b"", capture_output=True,
                                                   check=False).returncode, 0, command)
                harness.wait_for(lambda b=before: rejections(self.node, "tls") > b, "a rejection")


if __name__ == "__main__":
    harness.main()
