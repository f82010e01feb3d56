"""Tests `norikvctl top` on three nodes."""

import base64
import concurrent.futures
import itertools
import json
import os
import signal
import subprocess
import unittest

import grpc

from support import clients, harness
from support.cluster import Cluster
from support.keys import Keys

HOT = b"{hot}\xff\x1b[2J"


def key_field(key):
    return {"key_base64": base64.b64encode(key).decode()}


def rate_of(row):
    return row["reads_per_s"] + row["writes_per_s"]


class Top(unittest.TestCase):
    def post(self, node, path, ops):
        response = node.http("gateway", "POST", path, json.dumps({"ops": ops}))
        self.assertEqual(response.status, 200, response.body)

    def send_requests(self, nodes, numbers):
        """Sends 100 operations through each gateway, of which 7 read HOT and 3 write it."""
        def other_key(tag=""):
            return {"key": f"{tag}other{next(numbers)}"}
        for node in nodes:
            node.http("gateway", "GET", "/kv/%7Bhot%7D%FF%1B%5B2J")
            self.post(node, "/batch", [{"get": {**key_field(HOT), "consistency": "stale_ok"}}] * 5
                      + [{"get": other_key()} for _ in range(88)])
            for _ in range(2):
                self.post(node, "/batch", [{"put": key_field(HOT)}])
            for kind in ("get", "put"):
                self.post(node, "/txn", [{kind: other_key("{hot}")}, {kind: key_field(HOT)}])

    def test_finds_a_key_with_a_tenth_of_the_requests(self):
        cluster = Cluster(self)
        cluster.bootstrap()
        large = cluster.new_key(3)
        cluster.put(large, os.urandom(200000).hex())
        numbers = itertools.count()

        def report_with_sampled_keys():
            for _ in range(10):
                self.send_requests(cluster.nodes, numbers)
            report = cluster.json("top", "--limit", "3", code=None)
            return (next(numbers) > 5000 and not report["leaderless_shards"]
                    and report["largest_shards"][0]["id"] == 3 and report)
        report = harness.wait_for(report_with_sampled_keys, "the largest shard")
        hot, *others = report["hot_keys"]
        self.assertEqual(base64.b64decode(hot["key_base64"]), HOT)
        self.assertAlmostEqual(rate_of(hot) / rate_of(report), 0.1, delta=0.05)
        self.assertGreater(hot["reads_per_s"], hot["writes_per_s"])
        self.assertGreater(hot["writes_per_s"], 0)
        self.assertTrue(all(rate_of(key) < rate_of(hot) / 2 for key in others), report)
        self.assertEqual(len(report["busiest_shards"]), 3)
        self.assertEqual(report["busiest_shards"][0]["id"], hot["shard"])
        self.assertIn(report["busiest_shards"][0]["leader"], ("n0", "n1", "n2"))
        self.assertEqual(report["missing_nodes"], [])

        self.send_requests(cluster.nodes, numbers)
        text = cluster.ctl("top", via=cluster.nodes[1]).stdout
        self.assertRegex(text, r"KEY\n\d +n\d +[\d.]+% .* \{hot\}\\xff\\x1b\[2J\n")
        for node in cluster.nodes:
            self.assertNotIn(b"{hot}", node.http("gateway", "GET", "/metrics").body)
            self.assertNotIn("{hot}", json.dumps(node.log()))

    def test_reports_nodes_that_do_not_respond(self):
        cluster = Cluster(self)
        cluster.bootstrap()
        cluster.wait_for_success("top")
        with cluster.nodes[1].paused("shardhost"):
            report = cluster.json("top", code=1)
        self.assertEqual([node["node_id"] for node in report["missing_nodes"]], ["n1"])
        cluster.wait_for_success("top")

        cluster.nodes[1].kill()
        cluster.nodes[2].kill()
        harness.wait_for(lambda: cluster.json("top", code=1)["leaderless_shards"] == 8,
                         "all shards to lose their leaders")
        text = cluster.ctl("top").stdout
        for words in ("load of n1 is not included", "load of n2 is not included",
                      "of 8 shards are unknown"):
            self.assertIn(words, text)

    def test_shows_keys_only_to_administrators(self):
        keys = Keys()
        node = harness.Node(harness.make_directory("users"), "--total-shards", "4",
                            *keys.secret).start()
        self.addCleanup(node.kill)
        keys.user(node, "set", "anonymous", "--admin")
        token_file = keys.directory / "operator.token"
        token_file.write_text(keys.user(node, "add", "operator", "--operator", "--read", ""))
        as_operator = ("--token-file", token_file)
        harness.wait_for(lambda: node.ctl("top", *as_operator).returncode == 0, "the new user")
        self.post(node, "/batch", [{"get": {"key": "popular"}}] * 10)
        self.assertEqual(node.ctl("scan").returncode, 0)
        self.assertIn("popular", keys.ctl(node, "top").stdout)

        def count_denials():
            return node.metric("norikv_rejected_total", "gateway", check="authorization")
        denials = count_denials()
        text = keys.ctl(node, "top", "--no-keys").stdout
        self.assertIn("Busiest shards", text)
        self.assertNotIn("keys", text)
        text = node.ctl("top", *as_operator).stdout
        self.assertIn("keys are not shown", text)
        self.assertNotIn("popular", text)
        load = node.page("gateway", "/meta/load")
        self.assertEqual(load["hot_keys"], [])
        self.assertTrue(all(shard["scans_per_s"] > 0 for shard in load["shards"]))

        with subprocess.Popen([harness.CTL, "top", "--watch", "--json", "--addr",
                               node.rpc_address, *as_operator], stdout=subprocess.PIPE) as top:
            reports = [top.stdout.readline() for _ in range(2)]
            top.kill()
        for report in map(json.loads, reports):
            self.assertIn("busiest_shards", report)
            self.assertNotIn("hot_keys", report)
        self.assertEqual(count_denials(), denials)

    def test_watch_continues_without_keys_when_the_permission_is_revoked(self):
        keys = Keys()
        node = harness.Node(harness.make_directory("revoked"), "--total-shards", "4",
                            *keys.secret).start()
        self.addCleanup(node.kill)
        token_file = keys.directory / "alice.token"
        token_file.write_text(keys.user(node, "add", "alice", "--admin"))
        command = ("top", "--json", "--token-file", token_file)
        harness.wait_for(lambda: "hot_keys" in node.ctl(*command).stdout, "the new user")
        top = self.enterContext(subprocess.Popen(
            [harness.CTL, *command, "--watch", "--addr", node.rpc_address],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT))
        self.addCleanup(top.kill)
        self.assertIn("hot_keys", json.loads(top.stdout.readline()))

        # Pause the command, so that the permission changes between two reports.
        top.send_signal(signal.SIGSTOP)
        keys.user(node, "set", "alice", "--operator", "--no-admin")
        harness.wait_for(lambda: "hot_keys" not in node.ctl(*command).stdout, "the revocation")
        top.send_signal(signal.SIGCONT)
        harness.wait_for(lambda: "hot_keys" not in json.loads(top.stdout.readline()),
                         "a report without keys")


class PreparedResponses(unittest.TestCase):
    """Runs the command against a server that reports one healthy shard."""

    def run_top(self, usage: dict | None, *words: str) -> subprocess.CompletedProcess:
        """If `usage` is None, the server rejects the request for it."""
        messages = clients.stub_module("norikv.v1.admin_pb2")
        load = messages.Load(shards=[{"leader": "n0", "bytes": 1}], usage_available=True)

        def get_usage(_: bytes, context: grpc.ServicerContext) -> bytes:
            if usage is None:
                context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many requests")
            return messages.Usage(**usage).SerializeToString()
        handler = grpc.method_handlers_generic_handler("norikv.v1.Admin", {
            "GetLoad": grpc.unary_unary_rpc_method_handler(lambda *_: load.SerializeToString()),
            "GetUsage": grpc.unary_unary_rpc_method_handler(get_usage)})
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(1), [handler])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        self.addCleanup(server.stop, None)
        return subprocess.run([harness.CTL, "top", "--addr", address, "--timeout", "1s", *words],
                              capture_output=True, text=True, check=False)

    def test_shows_the_shards_if_the_usage_is_rejected(self) -> None:
        run = self.run_top(None)
        self.assertEqual(run.returncode, 1, run.stderr)
        self.assertRegex(run.stdout, "(?s)keyspaces are not shown: .*too many.*Largest shards")

    def test_reports_an_incomplete_ranking(self) -> None:
        run = self.run_top({"missing_nodes": [{"node_id": "n1"}, {"node_id": "n2"}]}, "--json")
        self.assertEqual(run.returncode, 1, run.stderr)
        self.assertIn("does not include n1, n2", json.loads(run.stdout)["keyspaces_warning"])

    def test_does_not_show_a_small_cost_as_zero(self) -> None:
        run = self.run_top({"keyspaces": [{"name": "a", "time_us_per_s": 5}, {"name": "idle"},
                                          {"name": "b", "time_us_per_s": 250_000}]})
        self.assertEqual(run.returncode, 0, run.stderr)
        self.assertRegex(run.stdout, r"KEYSPACE\n0 +n0 +25.0% .* b\n0 +n0 +<0.1% .* a\n\n")


if __name__ == "__main__":
    harness.main()
