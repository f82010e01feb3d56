"""Tests norikvctl status, nodes, shards, transfer, flush and compact."""

import json
import re
import subprocess
import unittest

from support import clients, harness
from support.cluster import Cluster
from support.keys import Keys
from support.norikvctl import (LONG_TIMEOUT, CliTest, CtlBytesTest, ctl, ctl_bytes, ctl_json,
                               wait_until_healthy)


class SingleNodeStatus(CtlBytesTest):
    def test_status(self):
        for i in range(20):
            self.assertEqual(self.ctl("put", f"status-{i}", "x")[0], 0)

        def counted():
            status = self.json("status")
            ready = status["health"] == "healthy" and status["keys_estimated"] >= 20
            return status if ready else None
        status = harness.wait_for(counted, "the keys to be counted")
        node = status["nodes"][0]
        self.assertGreater(node.pop("sync_us"), 0)
        # The node may be degraded if the machine is busy.
        self.assertIsInstance(node.pop("degraded_reason"), str)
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
        self.assertRegex(out.decode(), r"\Ahealth  healthy\ncluster \w{16}\nversion [\d.]+\n"
                                       r"node    node0  \S+  up  sync [\d.]+ ms(: .+)?\n"
                                       r"shards  \d+ in use of 1024\n"
                                       r"(leaders node0 is degraded: .+\n.+\n.+\n)?"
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

    def test_lists_problems_without_an_admin_process_and_without_a_quorum(self):
        cluster = Cluster(self, size=3, shards=4)
        nodes = cluster.bootstrap()

        def wait_for_problem(code, node_ids):
            def find():
                problems = cluster.json("status", via=nodes[0], code=None)["problems"]
                return next((each for each in problems
                             if each["code"] == code and each["nodes"] == node_ids), None)
            return harness.wait_for(find, f"the problem {code}")

        with nodes[0].paused("admin"), nodes[1].paused("admin"), nodes[2].paused("admin"):
            wait_for_problem("ADMIN_UNAVAILABLE", [])
        nodes[2].kill()
        self.assertEqual([(each["action"], each["only_if_lost"])
                          for each in wait_for_problem("NODE_DOWN", ["n2"])["remedies"]][0],
                         ("START_NODES", False))
        nodes[1].kill()
        outage = wait_for_problem("SHARDS_UNAVAILABLE", ["n1", "n2"])
        self.assertEqual(outage["remedies"][1]["command"][:-1],
                         ["norikvctl", "recover", "--lost", "n1,n2", "--cluster"])
        self.assertTrue(outage["remedies"][1]["only_if_lost"])
        harness.wait_for(lambda: wait_for_problem("SHARDS_UNAVAILABLE", ["n1", "n2"])["shards"]
                         == [0, 1, 2, 3, 4], "every shard to be listed")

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


class NodesAndShards(unittest.TestCase):
    """Tests three nodes with a single shard, so that leader balancing does not interfere."""

    @classmethod
    def setUpClass(cls):
        cls.nodes = Cluster(cls, shards=1).start().nodes
        for i in range(20):
            address = cls.nodes[i % 3].rpc_address
            assert ctl_bytes(address, "put", *LONG_TIMEOUT, f"key{i}", "x")[0] == 0

    def ctl(self, *words):
        return ctl_bytes(self.nodes[0].rpc_address, *words, *LONG_TIMEOUT)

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

    def test_unknown_fields_of_a_request_are_not_stored(self):
        marker = b"value of an unknown field"
        with clients.channel(self.node.rpc_address) as channel:
            # Field 1 selects shard 0, and field 15 is unknown.
            clients.StubClient(channel).raw("/norikv.v1.Admin/CompactShards",
                                            b"\x08\x00\x7a%c%b" % (len(marker), marker))
        for segment in (self.node.data_dir / "raft").glob("*.log"):
            self.assertFalse(marker in segment.read_bytes(), segment)

    def test_releasing_the_cluster_version_requires_confirmation(self):
        def run(*words):
            return subprocess.run([harness.CTL, *words, "--addr", self.node.rpc_address, "--json"],
                                  stdin=subprocess.DEVNULL, capture_output=True, text=True)
        run("cluster-version", "hold").check_returncode()
        harness.wait_for(lambda: json.loads(run("status").stdout)["version_held"], "the hold")
        result = run("cluster-version", "release")
        self.assertEqual((result.returncode, result.stdout), (2, ""))
        self.assertIn("--yes", result.stderr)
        self.assertFalse(json.loads(run("cluster-version", "release", "--yes").stdout).get("held"))

    def test_rejects_invalid_shards(self):
        for words in (("flush",), ("flush", "x"), ("compact", "0", "--all"), ("compact", "2")):
            with self.subTest(words):
                code, output, error = self.ctl(*words)
                self.assertEqual((code, output), (2, ""))
                self.assertIn("shard", error)


if __name__ == "__main__":
    harness.main()
