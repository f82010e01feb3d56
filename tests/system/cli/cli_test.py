"""Tests the command line of norikvctl, its failover between nodes, and its diagnostic and
maintenance commands. ctl_test.py covers the remaining commands."""

import base64
import concurrent.futures
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
import unittest

import grpc

from support import harness, namespaces
from support.cluster import Cluster
from support.keys import Keys, bearer, settings
from support.norikvctl import LONG_TIMEOUT, SHARDS, CliTest, ctl, ctl_json


def wait_until_healthy(addresses, *options):
    harness.wait_for(lambda: ctl(addresses, "status", *options)[0] == 0, "a healthy cluster")


class CommandLine(unittest.TestCase):
    """Tests the behavior that does not require a node."""

    def test_version(self):
        version = subprocess.check_output([harness.program("server"), "--version"], text=True)
        version = version.split()[1]
        for word in ("version", "--version"):
            self.assertEqual(ctl("", word), (0, f"norikvctl {version}\n", ""))
        self.assertEqual(ctl_json("", "version"), {"version": version})

    def test_suggests_corrections_for_typos(self):
        for words, message in (
                (("stauts",), "norikvctl: unknown command: stauts; did you mean status?"),
                (("node",), "norikvctl: unknown command: node; did you mean nodes?"),
                (("oper",), "norikvctl: unknown command: oper; did you mean operations?"),
                (("xyzzy",), "norikvctl: unknown command: xyzzy; see norikvctl --help"),
                (("backup", "craete"),
                 "norikvctl backup: unknown subcommand: craete; did you mean create?"),
                (("backup", "schedule", "paus", "x"),
                 "norikvctl backup schedule: unknown subcommand: paus; did you mean pause?"),
                (("user", "lst"), "norikvctl user: unknown subcommand: lst; did you mean list?"),
                (("--adr=x", "get"), "norikvctl: unknown option: --adr; did you mean --addr?"),
                (("put", "--tttl", "1s"),
                 "norikvctl put: unknown option: --tttl; did you mean --ttl?")):
            with self.subTest(words):
                self.assertEqual(ctl("", *words), (2, "", message + "\n"))

    def test_help_lists_valid_options_and_ends_with_examples(self):
        commands = re.findall(r"(?m)^  ([a-z-]+)", ctl("", "--help")[1].split("\n\n")[1])
        self.assertIn("put", commands)
        commands.remove("help")
        for words in ((), ("backup", "schedule"), *((command,) for command in commands)):
            with self.subTest(words):
                code, text, _ = ctl("", "help", *words)
                self.assertEqual(code, 0)
                self.assertEqual(ctl("", *words, "--help")[1], text)
                self.assertRegex(text, r"\n\nExamples:\n(  norikvctl .+\n)+\Z")
                self.assertLessEqual(max(map(len, text.splitlines())), 100)
                if words == ("backup",):
                    # The options of this command depend on its subcommand.
                    continue
                for option in re.findall(r"(?m)^  (--[a-z0-9-]+)", text):
                    self.assertNotIn("unknown option", ctl("", *words, "--help", option)[2])

    def test_bash_completion(self):
        script = ('source "$0"; COMP_WORDS=(norikvctl "$@"); COMP_CWORD=$#; _norikvctl; '
                  'echo "${COMPREPLY[@]}"')
        for line, expected in (("de", "delete del decommission debug-bundle"),
                               ("--addr db1 : 7447 --json fl", "flush"),
                               ("put --t", "--timeout --tls --token-file --ttl"),
                               ("get --consistency l", "lease linearizable"),
                               ("backup schedule p", "pause"),
                               ("status --ca-file norikvctl.", "norikvctl.bash"),
                               ("inspect log norikvctl.", "norikvctl.bash")):
            with self.subTest(line):
                output = subprocess.check_output(
                    ["bash", "-c", script, "./norikvctl.bash", *line.split()], text=True,
                    cwd=harness.SOURCE / "deploy/completion")
                self.assertEqual(output, expected + "\n")

    def test_rejects_an_invalid_address_in_the_list(self):
        self.assertEqual(ctl("127.0.0.1:1,db2", "get", "a"),
                         (2, "", 'norikvctl get: invalid address "db2"; expected HOST:PORT\n'))


class SingleNode(harness.NodeTest):
    flags = SHARDS

    def ctl(self, *words, **options):
        return ctl(self.node.rpc_address, *words, **options)

    def json(self, *words):
        return ctl_json(self.node.rpc_address, *words)

    def test_global_options_may_precede_the_command(self):
        address = ("--addr", self.node.rpc_address)
        self.assertEqual(ctl("invalid", *address, "put", "global", "x"), (0, "OK\n", ""))
        self.assertEqual(ctl_json("invalid", *address, "get", "global")["value"], "x")
        self.assertEqual(ctl("", "--addr", "invalid", "get", *address, "global"), (0, "x", ""))
        self.assertEqual(ctl_json("invalid", "backup", *address, "list")["backups"], [])

    def test_del_is_an_alias_for_delete(self):
        self.ctl("put", "alias", "x")
        self.assertEqual(self.ctl("del", "alias"), (0, "1\n", ""))
        self.assertEqual(self.ctl("get", "alias")[0], 1)

    def test_every_printed_version_is_accepted_as_a_condition(self):
        def from_mismatch():
            return re.search(r"found (\S+)", self.ctl("put", "--if-version=9.1", "v", "x")[2])[1]
        sources = (lambda: self.json("put", "v", "x")["version"],
                   lambda: self.json("get", "v")["version"],
                   lambda: self.node.http("gateway", "GET", "/kv/v").headers["ETag"],
                   from_mismatch)
        for source in sources:
            version = source()
            self.assertEqual(self.ctl("put", "--if-version", version, "v", "x"), (0, "OK\n", ""))
            self.assertEqual(self.ctl("put", "--if-version", version, "v", "x")[0], 1)
        deleted = self.json("del", "--if-version", self.json("get", "v")["version"], "v")
        self.assertTrue(deleted["tombstoned"])
        self.assertRegex(deleted["version"], r"\A\d+\.\d+\Z")

    def test_json_uses_text_only_for_valid_utf8(self):
        for text in ("", "plain", "世界 🍙", 'quote " backslash \\ newline \n nul \0'):
            self.ctl("put", "text", stdin=text.encode())
            result = self.json("get", "text")
            self.assertEqual((result["value"], "value_base64" in result), (text, False))
        for value in (b"\xff", b"\xc0\x80", b"\xed\xa0\x80", "世".encode()[:-1]):
            self.ctl("put", "binary", stdin=value)
            result = self.json("get", "binary")
            self.assertEqual((base64.b64decode(result["value_base64"]), "value" in result),
                             (value, False))

    def test_errors_name_the_unknown_node(self):
        for words in (("transfer", "0", "n7"), ("transfer", "--from", "n7"),
                      ("move", "0", "node0", "n7"), ("move", "0", "n7", "node0"), ("remove", "n7")):
            with self.subTest(words):
                self.assertEqual(self.ctl(*words), (1, "", f"norikvctl {words[0]}: unknown node: "
                                                           "n7; the cluster's nodes are node0\n"))
        self.assertIn("n7", self.ctl("ok-to-stop", "n7")[2])

    def test_error_identifies_an_http_port(self):
        self.assertIn("this is an HTTP port",
                      ctl(self.node.http_address(), "get", "a", "--timeout", "2s")[2])


class Failover(CliTest):
    def test_commands_work_while_the_first_node_is_down_or_hung(self):
        nodes = self.start_cluster()
        addresses = harness.addresses_of(nodes)
        wait_until_healthy(addresses)
        with nodes[0].paused("gateway"):
            self.assertEqual(ctl(addresses, "put", "--if-version", "none", "a", "1"),
                             (0, "OK\n", ""))
        nodes[0].kill()
        self.assertEqual(ctl(addresses, "put", "b", "2"), (0, "OK\n", ""))
        self.assertEqual(ctl("", "get", "a", "--addr", addresses), (0, "1", ""))
        self.assertEqual(ctl(addresses, "operations")[0], 0)

        def states():
            return [line.split()[2] for line in ctl(addresses, "nodes")[1].splitlines()]
        harness.wait_for(lambda: states() == ["STATE", "down", "up", "up"], "n0 to be down")
        harness.wait_for(lambda: re.findall(r"(?m)^node    (\S+)  \S+  (\w+)",
                                            ctl(addresses, "status")[1]) ==
                         [("n0", "down"), ("n1", "up"), ("n2", "up")], "status to show the states")
        self.assertEqual(ctl_json(addresses, "nodes")["nodes"][0]["state"], "down")

    def start_failing_gateway(self, code):
        """Starts a gRPC server that fails the first call with `code` and denies all further calls.
        Returns a list that contains its address twice, and the list of received requests."""
        requests = []

        def fail(request, context):
            requests.append(request)
            context.abort(code if len(requests) == 1 else grpc.StatusCode.PERMISSION_DENIED, "no")

        class Handler(grpc.GenericRpcHandler):
            def service(self, handler_call_details):
                return grpc.unary_unary_rpc_method_handler(fail)
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(1), handlers=[Handler()])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        self.addCleanup(server.stop, None)
        return f"{address},{address}", requests

    def test_unknown_outcome_is_reported_and_only_idempotent_requests_are_resent(self):
        for code, put_attempts in ((grpc.StatusCode.UNAVAILABLE, 2), (grpc.StatusCode.CANCELLED, 2),
                                   (grpc.StatusCode.INTERNAL, 1)):
            with self.subTest(code):
                addresses, requests = self.start_failing_gateway(code)
                self.assertIn("the write may still have been applied",
                              ctl(addresses, "put", "a", "b")[2])
                # Identical requests have the same idempotency key.
                self.assertEqual(requests, requests[:1] * put_attempts)

                addresses, requests = self.start_failing_gateway(code)
                self.assertIn("the request may still have been executed",
                              ctl(addresses, "user", "remove", "app")[2])
                self.assertEqual(len(requests), 1)

    def test_error_lists_every_address(self):
        first, second = self.unused_address(), self.unused_address(listen=True)
        code, _, error = ctl(f"{first},{second}", "put", "a", "b", "--timeout", "3s")
        self.assertEqual(code, 2)
        self.assertRegex(error, rf"\Anorikvctl put: .*{first}.*; no response from {second} .*\n\Z")


class Status(CliTest):
    def test_counts_each_key_once(self):
        addresses = harness.addresses_of(self.start_cluster())
        self.expect_size(addresses)

    def test_reports_the_size_if_roles_run_separately(self):
        self.expect_size(self.start_separate_roles())

    def expect_size(self, addresses):
        wait_until_healthy(addresses)
        for i in range(10):
            self.assertEqual(ctl(addresses, "put", f"key{i}", "x" * 1000)[0], 0)

        def is_counted():
            status = ctl_json(addresses, "status")
            return status.get("keys_estimated") == 10 and status["data_bytes"] >= 10000
        harness.wait_for(is_counted, "the keys to be counted")
        harness.wait_for(lambda: re.search(r"\nkeys    about 10\nbytes   [\d.]+ .iB\n",
                                           ctl(addresses, "status")[1]), "the size to be printed")

    def test_explains_a_cluster_that_has_not_bootstrapped(self):
        for name, flags in (("insecure", ()), ("secured", Keys().secret)):
            with self.subTest(name):
                first, second = Cluster(self, *flags, size=2, shards=4).nodes
                first.start(wait=False)

                def explained(first=first, second=second):
                    result = ctl(first.endpoint, "status", "--timeout", "2s")
                    return ("not-bootstrapped" in result[1] and
                            f"seeds: {second.endpoint}" in result[1] and result)
                code, output, _ = harness.wait_for(explained, "status to name the missing seed")
                self.assertEqual(code, 1)
                self.assertRegex(output, r"\Ahealth  \w+: not-bootstrapped\n +The cluster has not")
                self.assertNotIn("no-users", output)


class Credentials(unittest.TestCase):
    def test_ca_file_replaces_the_system_cas_for_http(self):
        keys, other = Keys(), Keys()
        node = harness.Node(harness.make_directory("system-cas"), *SHARDS, *keys.secure_flags)
        impostor = harness.Node(harness.make_directory("impostor"), *SHARDS, *other.secure_flags)
        for process in (node, impostor):
            self.addCleanup(process.kill)
            process.start()
        system_cas = harness.make_directory("certs")
        shutil.copy(other.ca, system_cas)
        subprocess.run(["openssl", "rehash", system_cas], check=True)

        def health_from(process):
            output = subprocess.run(
                [*namespaces.bind_mount(system_cas, "/etc/ssl/certs"), harness.CTL,
                 *LONG_TIMEOUT, "status", "--json", "--addr", node.rpc_address,
                 "--http", process.http_address(),
                 "--ca-file", keys.ca, "--token-file", keys.root_file],
                stdout=subprocess.PIPE, check=False, timeout=harness.TIMEOUT_S).stdout
            return json.loads(output)["health"]
        self.assertNotEqual(health_from(node), "unknown")
        self.assertEqual(health_from(impostor), "unknown")


class Maintenance(harness.NodeTest):
    flags = ("--total-shards", "2")

    def ctl(self, *words):
        return ctl(self.node.rpc_address, *words)

    def table_entries(self):
        """Returns the records in the tables of the data shards, as printed by inspect."""
        tables = [path for shard in (0, 1)
                  for path in (self.node.data_dir / f"lsm/shard-{shard}").glob("*.sst")]
        return self.ctl("inspect", "sst", "--entries", *tables)[1] if tables else ""

    def test_flush_writes_tables_and_compact_drops_deleted_keys(self):
        for key in ("retained", "deleted"):
            self.assertEqual(self.ctl("put", key, "x")[0], 0)
        self.assertNotIn("retained", self.table_entries())
        code, output, _ = self.ctl("flush", "0", "1")
        self.assertEqual((code, len(output.splitlines())), (0, 2))
        self.assertIn('deleted"', self.table_entries())
        version = re.search(r'retained".* version=(\S+)', self.table_entries())[1]
        self.assertEqual(ctl_json(self.node.rpc_address, "get", "retained")["version"], version)

        self.assertEqual(self.ctl("del", "deleted")[0], 0)
        code, output, _ = self.ctl("compact", "--all", "--json")
        self.assertEqual(code, 0)
        self.assertEqual([(operation["kind"], operation["state"])
                          for operation in map(json.loads, output.splitlines())],
                         [("compact", "done")] * 2)

        def is_compacted():
            entries = self.table_entries()
            return 'retained"' in entries and 'deleted"' not in entries
        harness.wait_for(is_compacted, "the obsolete tables to be deleted")

    def test_rejects_invalid_shards(self):
        for words in (("flush",), ("flush", "x"), ("compact", "0", "--all"), ("compact", "2")):
            with self.subTest(words):
                code, output, error = self.ctl(*words)
                self.assertEqual((code, output), (2, ""))
                self.assertIn("shard", error)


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
    namespaces.main()
