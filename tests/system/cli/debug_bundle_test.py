"""Tests that norikvctl debug-bundle covers every process, and omits secrets and user data."""

import io
import json
import os
import tarfile

from support import harness
from support.keys import Keys, bearer, settings
from support.norikvctl import CliTest, ctl, wait_until_healthy


class DebugBundle(CliTest):
    DOCUMENTS = ("health.json", "metrics.txt", "readyz.txt", "settings.yaml")

    @staticmethod
    def unpack(archive):
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            return {member.name.removeprefix("norikv-debug/"): tar.extractfile(member).read()
                    for member in tar}

    def expected_files(self, processes):
        return {"cluster.json", "errors.txt", "status.json", "targets.json",
                *(f"{process}/{name}" for process in processes for name in self.DOCUMENTS)}

    def test_covers_all_nodes_without_secrets_or_user_data(self):
        keys = Keys()
        s3_file = keys.directory / "s3"
        s3_file.write_text("private-access-key\nprivate-secret-key\n", "utf-8")
        s3_file.chmod(0o600)
        nodes = self.start_cluster(
            *keys.secret, *keys.tls,
            *settings(auth__admin_token_file=keys.root_file,
                      backup__target="s3://bucket/prefix", backup__s3__credentials_file=s3_file,
                      backup__s3__endpoint="https://id:s3-password@127.0.0.1:1",
                      telemetry__otlp__endpoint="https://127.0.0.1/v1/private-path-token"))
        address = nodes[0].rpc_address
        options = ("--ca-file", keys.ca, "--token-file", keys.root_file)
        wait_until_healthy(address, *options)
        self.assertEqual(ctl(address, *options, "put", "private-key", "private-value")[0], 0)
        token = keys.user(nodes[0], "add", "private-user", "--read", "private-prefix")
        harness.wait_for(lambda: nodes[0].http("gateway", "GET", "/settings",
                                               headers=bearer(token)).status == 403,
                         "/settings to deny a user who is not an administrator")

        path = keys.directory / "bundle.tar"
        self.assertEqual(ctl(address, *options, "debug-bundle", "--output", path),
                         (0, f"wrote {path}\n", ""))
        archive = path.read_bytes()
        files = self.unpack(archive)
        self.assertEqual(set(files), self.expected_files(f"n{i}-gateway" for i in range(3)))
        self.assertEqual(len(json.loads(files["status.json"])["nodes"]), 3)
        self.assertIn(b'node_id: "n2"', files["n2-gateway/settings.yaml"])
        self.assertIn(b"raft_commit_ms", files["n2-gateway/metrics.txt"])
        for secret in ("private-", "s3-password", "PRIVATE KEY", token, keys.root,
                       keys.secret_file.read_text("utf-8").strip()):
            self.assertNotIn(secret.encode(), archive)
        self.assertEqual(ctl(address, *options, "debug-bundle", "--output", path),
                         (2, "", f"norikvctl debug-bundle: {path} already exists\n"))

        nodes[2].kill()
        code, archive, error = ctl(address, *options, "debug-bundle", "--output", "-", text=False)
        files = self.unpack(archive)
        self.assertEqual(code, 1)
        self.assertIn("the bundle is incomplete", error)
        self.assertEqual(set(files), self.expected_files(("n0-gateway", "n1-gateway")))
        self.assertIn(b"n2: the node is unreachable", files["errors.txt"])

    def test_covers_roles_that_run_separately(self):
        address = self.start_separate_roles()
        expected = self.expected_files(f"node0-{role}" for role in harness.ROLES)
        harness.wait_for(lambda: set(self.unpack(ctl(address, "debug-bundle", "--output", "-",
                                                     text=False)[1])) == expected,
                         "the bundle to include every role")

    def test_metrics_token_grants_access_to_separate_roles(self):
        keys = Keys()
        token = os.urandom(24).hex()
        token_file = keys.directory / "metrics.token"
        token_file.write_text(token, "utf-8")
        address = self.start_separate_roles(
            *keys.secret, *settings(auth__admin_token_file=keys.root_file,
                                    auth__metrics_token_file=token_file))
        expected = self.expected_files(f"node0-{role}" for role in harness.ROLES)

        def collect(*options):
            code, archive, _ = ctl(address, "debug-bundle", "--token-file", keys.root_file,
                                   "--output", "-", *options, text=False)
            return code, self.unpack(archive) if archive else {}

        def complete_bundle():
            code, files = collect("--metrics-token-file", token_file)
            return files if code == 0 and set(files) == expected else None
        files = harness.wait_for(complete_bundle, "the bundle to include every role")
        self.assertNotIn(token.encode(), b"".join(files.values()))

        # The administrator's token is valid only for the gateway.
        protected = {f"node0-{role}/{name}" for role in harness.ROLES if role != "gateway"
                     for name in ("metrics.txt", "settings.yaml")}
        for options in ((), ("--metrics-token-file", keys.root_file)):
            with self.subTest(options):
                code, files = collect(*options)
                self.assertEqual((code, set(files)), (1, expected - protected))
                self.assertEqual(files["errors.txt"].count(b"HTTP status 401"), len(protected))


if __name__ == "__main__":
    harness.main()
