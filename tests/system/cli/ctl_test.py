"""Tests the output and exit status of norikvctl against a single node and a cluster, and its
retries after transient failures."""

import base64
import json
import os
import socket
import subprocess
import threading
import unittest

from support import cluster, harness

# This timeout only guards against hangs.
LONG_TIMEOUT = ("--timeout", "60s")


def run(address, *words, stdin=b""):
    """Runs norikvctl and returns its exit status, stdout and stderr (at most one line)."""
    environment = {**os.environ, "NORIKV_ADDR": address}
    done = subprocess.run([harness.CTL, *words], input=stdin, capture_output=True, check=False,
                          timeout=harness.TIMEOUT_S, env=environment)
    assert done.stderr.count(b"\n") == (0 if done.stderr == b"" else 1), done.stderr
    return done.returncode, done.stdout, done.stderr.decode().removesuffix("\n")


class Commands(harness.NodeTest):
    def ctl(self, *words, stdin=b""):
        return run(self.node.rpc_address, words[0], *LONG_TIMEOUT, *words[1:], stdin=stdin)

    def json(self, *words):
        code, out, error = self.ctl(words[0], "--json", *words[1:])
        self.assertEqual((code, error), (0, ""))
        return json.loads(out)

    def test_put_get_delete(self):
        self.assertEqual(self.ctl("put", "a", "one"), (0, b"OK\n", ""))
        self.assertEqual(self.ctl("get", "a"), (0, b"one", ""))
        self.assertEqual(self.ctl("delete", "a"), (0, b"1\n", ""))
        self.assertEqual(self.ctl("delete", "a"), (0, b"0\n", ""))
        self.assertEqual(self.ctl("get", "a"), (1, b"", "norikvctl get: no such key"))

    def test_keys_and_values_are_binary_safe(self):
        value = bytes(range(256)) * 100 + b"\n"
        key = base64.b64encode(bytes([0, 255, 10, 45])).decode()
        self.assertEqual(self.ctl("put", "--key-base64", key, stdin=value)[0], 0)
        self.assertEqual(self.ctl("get", "--key-base64", key), (0, value, ""))
        encoded = self.json("get", "--key-base64", key)["value_base64"]
        self.assertEqual(base64.b64decode(encoded), value)
        for size in range(4):
            name = base64.b64encode(b"k" * (size + 1)).decode()
            self.assertEqual(self.ctl("put", "--key-base64", name, "x" * size)[0], 0)
            self.assertEqual(self.ctl("get", "k" * (size + 1)), (0, b"x" * size, ""))
        self.assertEqual(self.ctl("put", "--", "-k", "--json")[0], 0)
        self.assertEqual(self.ctl("get", "--", "-k"), (0, b"--json", ""))

    def test_the_value_is_limited_to_1_mib(self):
        self.assertEqual(self.ctl("put", "large", stdin=b"v" * (1 << 20))[0], 0)
        self.assertEqual(len(self.ctl("get", "large")[1]), 1 << 20)
        code, _, error = self.ctl("put", "large", stdin=b"v" * ((1 << 20) + 1))
        self.assertEqual((code, error), (2, "norikvctl put: the value is longer than 1 MiB"))

    def test_conditional_write_failures_exit_with_1(self):
        version = self.json("put", "--if-version", "none", "c", "1")["version"]
        self.assertEqual(self.json("get", "c")["version"], version)
        code, _, error = self.ctl("put", "--if-version", "none", "c", "2")
        self.assertEqual(code, 1)
        self.assertIn("key exists", error)
        self.assertEqual(self.ctl("put", "--if-version", version, "c", "2")[0], 0)
        for words in (("put", "--if-version", version, "c", "3"),
                      ("delete", "--if-version", version, "c")):
            code, _, error = self.ctl(*words)
            self.assertEqual(code, 1)
            self.assertIn("version mismatch", error)
        self.assertEqual(self.ctl("get", "c"), (0, b"2", ""))

    def test_a_key_with_a_ttl_expires(self):
        self.assertEqual(self.ctl("put", "--ttl", "1ms", "t", "x")[0], 0)
        harness.wait_for(lambda: self.ctl("get", "t")[0] == 1, "the key to expire")
        self.assertEqual(self.ctl("put", "--ttl=2h", "t", "x")[0], 0)
        remaining_ms = self.json("get", "t")["ttl_ms"]
        self.assertGreater(remaining_ms, 3600 * 1000)
        self.assertLessEqual(remaining_ms, 2 * 3600 * 1000)
        self.assertEqual(self.ctl("put", "t", "x")[0], 0)
        self.assertNotIn("ttl_ms", self.json("get", "t"))

    def test_consistency(self):
        self.assertEqual(self.ctl("put", "s", "x")[0], 0)
        for word in ("lease", "linearizable", "stale_ok"):
            self.assertEqual(self.ctl("get", "--consistency", word, "s"), (0, b"x", ""))
        self.assertEqual(self.ctl("get", "--consistency", "none", "s")[0], 2)

    def test_usage_errors_print_one_line_and_exit_with_2(self):
        for words in (("put",), ("put", "a", "b", "c"), ("delete", "a", "b"), ("get",),
                      ("put", "", "x"), ("put", "--ttl", "5", "a", "b"),
                      ("put", "--ttl", "0s", "a", "b"),
                      ("put", "--ttl", "99999999999999999999s", "a", "b"),
                      ("put", "--if-version", "1", "a", "b"), ("put", "a", "-b"), ("get", "-x"),
                      ("get", "--json=1", "a"), ("get", "--key-base64", "a"),
                      ("get", "--key-base64", "a==="), ("get", "--key-base64", "=a=="),
                      ("get", "--addr", "localhost", "a"), ("get", "a", "--addr"),
                      ("status", "now"), ("status", "--nonsense"), ("shards", "--by", "leader"),
                      ("transfer", "5"), ("transfer", "x", "node0"), ("transfer", "-1", "node0"),
                      ("transfer", "99999", "node0")):
            with self.subTest(words):
                code, out, error = run(self.node.rpc_address, *words)
                self.assertEqual((code, out), (2, b""))
                self.assertRegex(error, r"\Anorikvctl [a-z]+: .+")

    def test_status(self):
        for i in range(20):
            self.assertEqual(self.ctl("put", f"status-{i}", "x")[0], 0)

        def counted():
            status = self.json("status")
            ready = status["keys_estimated"] >= 20 and status["health"] == "healthy"
            return status if ready else None
        status = harness.wait_for(counted, "the keys to be counted")
        node = status["nodes"][0]
        self.assertGreater(node.pop("sync_us"), 0)
        # The node may be degraded if the machine is busy.
        self.assertIsInstance(node.pop("degraded_reason"), str)
        self.assertEqual(node.pop("corrupt_shards"), "")
        self.assertGreater(node.pop("disk_free_bytes"), 0)
        self.assertLessEqual(set(node.pop("conditions")), {"disk-slow", "event-loop-slow"})
        self.assertEqual(status["nodes"],
                         [{"id": "node0", "addr": self.node.rpc_address, "role": "leader",
                           "state": "up", "lag_entries": 0,
                           "reporting": True, "replicas_following": 1025,
                           "replicas_not_following": 0, "shards_at_risk": 1025, "links_down": 0,
                           "previous_store_needed": False}])
        self.assertEqual(status["shards"]["total"], 1024)
        self.assertEqual(status["shards"]["without_leader"], 0)
        self.assertGreater(status["shards"]["in_use"], 0)
        self.assertGreater(status["data_bytes"], 0)
        code, out, _ = self.ctl("status")
        self.assertEqual(code, 0)
        self.assertRegex(out.decode(), r"\Ahealth  healthy\nversion [\d.]+\n"
                                       r"node    node0  \S+  up  sync [\d.]+ ms(: .+)?\n"
                                       r"shards  \d+ in use of 1024\n"
                                       r"risk    if a node fails now, all shards may "
                                       r"become unavailable; every shard has only one replica\n"
                                       r"keys    about \d+\n"
                                       r"bytes   [\d.]+ \w+\n\Z")

    def test_status_watch_prints_repeatedly(self):
        with subprocess.Popen([harness.CTL, "status", "--watch", "--addr", self.node.rpc_address],
                              stdout=subprocess.PIPE) as process:
            for _ in range(2):
                while process.stdout.readline() != b"health  healthy\n":
                    self.assertIsNone(process.poll())
            process.terminate()


class Cluster(unittest.TestCase):
    """Tests three nodes with a single shard, so that leader balancing does not interfere."""

    @classmethod
    def setUpClass(cls):
        cls.nodes = cluster.Cluster(cls, shards=1).start().nodes
        for i in range(20):
            assert run(cls.nodes[i % 3].rpc_address, "put", *LONG_TIMEOUT, f"key{i}", "x")[0] == 0

    def ctl(self, *words):
        return run(self.nodes[0].rpc_address, *words, *LONG_TIMEOUT)

    def shard(self):
        """Waits until the shard has a leader and a replica on every node, and returns the shard."""
        def fully_replicated():
            code, out, _ = self.ctl("shards", "--json")
            shard = json.loads(out)["shards"][0]
            return shard if code == 0 and len(shard["replicas"]) == 3 else None
        return harness.wait_for(fully_replicated, "all replicas")

    def test_nodes_and_shards(self):
        shard = self.shard()
        self.assertEqual((shard["id"], sorted(shard["replicas"])), (0, ["n0", "n1", "n2"]))
        nodes = json.loads(self.ctl("nodes", "--json")[1])["nodes"]
        self.assertEqual([(each["id"], each["addr"], each["replicas"]) for each in nodes],
                         [(node.node_id, node.rpc_address, 1) for node in self.nodes])
        self.assertEqual(sum(each["leads"] for each in nodes), 1)
        node_columns = "NODE ADDRESS STATE LEADERS REPLICAS SYNC DEGRADED"
        for words, headers, rows in ((("nodes",), node_columns, 3),
                                     (("shards",), "SHARD HEALTH SIZE LEADER REPLICAS", 1),
                                     (("shards", "--by", "node"), "NODE LEADS FOLLOWS", 3)):
            code, out, error = self.ctl(*words)
            lines = out.decode().splitlines()
            self.assertEqual((code, lines[0].split(), len(lines) - 1, error),
                             (0, headers.split(), rows, ""))

    def test_transfer(self):
        """Repeats each transfer until the view shows the requested leader, because a busy machine
        can cause an election at any time."""
        self.shard()

        def leads(node_id):
            self.assertEqual(self.ctl("transfer", "0", node_id), (0, b"OK\n", ""))
            nodes = json.loads(self.ctl("shards", "--by", "node", "--json")[1])["nodes"]
            return nodes == [{"id": node.node_id,
                              "leads": [0] if node.node_id == node_id else [],
                              "follows": [] if node.node_id == node_id else [0]}
                             for node in self.nodes]
        for node_id in ("n0", "n1", "n2", "n2"):
            harness.wait_for(lambda node_id=node_id: leads(node_id),
                             f"the view to show that {node_id} leads")
        code, out, error = self.ctl("transfer", "0", "n7")
        self.assertEqual((code, out), (1, b""))
        self.assertIn("unknown node: n7", error)

    def test_status(self):
        harness.wait_for(lambda: self.ctl("status")[0] == 0, "the cluster to be healthy")
        status = self.ctl("status")[1].decode()
        for node in self.nodes:
            self.assertRegex(status, rf"(?m)^node    {node.node_id}  {node.rpc_address}  ")


class Failures(unittest.TestCase):
    @staticmethod
    def run_until_an_attempt_fails(address, *words):
        """Runs norikvctl with increasing timeouts until it reports the result of a full attempt.

        norikvctl retries until the timeout and then reports the last error. On a busy machine, a
        short timeout can expire during an attempt, which leaves the outcome unknown."""
        for timeout in ("100ms", "1s", "10s", "60s"):
            result = run(address, *words, "--timeout", timeout)
            if "no response from" not in result[2] and "been applied" not in result[2]:
                break
        return result

    def test_connection_refused(self):
        # The socket is bound but not listening, so connections are refused.
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{unused.getsockname()[1]}"
            for command in (("get", "a"), ("put", "a", "b"), ("delete", "a"), ("status",)):
                code, out, error = self.run_until_an_attempt_fails(address, *command)
                self.assertEqual((code, out), (2, b""))
                self.assertEqual(error, f"norikvctl {command[0]}: cannot connect to {address}: "
                                        "Connection refused (use --addr to select another node)")

    def test_unresponsive_node_times_out(self):
        with socket.socket() as silent:
            silent.bind(("127.0.0.1", 0))
            silent.listen()
            address = f"127.0.0.1:{silent.getsockname()[1]}"
            code, _, error = run(address, "put", "a", "b", "--timeout", "200ms")
            self.assertEqual(code, 2)
            self.assertIn(f"no response from {address} within 200 ms", error)

    def test_puts_are_applied_once_across_gateway_crashes(self):
        """Each put is create-only, so it would be rejected if it were applied a second time."""
        node = harness.Node(harness.make_directory("killed"), keep_ports=True).start()
        address = node.rpc_address
        stop = threading.Event()
        codes = []

        def write():
            while not stop.is_set():
                codes.append(run(address, "put", "--if-version", "none",
                                 f"k{len(codes)}", "x", *LONG_TIMEOUT))
        writer = threading.Thread(target=write)
        writer.start()
        for _ in range(5):
            done = len(codes)
            node.kill_role("gateway")
            harness.wait_for(lambda done=done: len(codes) > done + 3, "puts to resume")
        stop.set()
        writer.join()
        self.assertEqual({code for code in codes}, {(0, b"OK\n", "")})
        self.assertEqual(node.stop(), 0)


if __name__ == "__main__":
    harness.main()
