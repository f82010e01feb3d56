"""Tests that three servers with the same seeds form one cluster, which stores each key on a
majority of nodes and tolerates the failure of any one node."""

import json
import shutil
import unittest

from support import harness
from support.cluster import Cluster

KEYS = 60


class ThreeNodes(unittest.TestCase):
    def setUp(self):
        self.create_cluster()

    def create_cluster(self, *flags, size=3, shards=1024):
        self.cluster = Cluster(self, *flags, size=size, shards=shards)
        self.nodes = self.cluster.nodes

    def expect_values(self, node, value):
        for i in range(KEYS):
            self.assertEqual(node.value_of(f"key{i}"), value.encode(),
                             f"key{i} from {node.node_id}")

    def bootstrapped_clusters(self):
        return [line["fields"]["cluster"] for node in self.nodes for line in node.log()
                if line["message"].startswith("bootstrapped a new cluster")]

    def test_tolerates_the_failure_of_any_one_node(self):
        self.cluster.start()
        self.assertEqual(len(self.bootstrapped_clusters()), 1)
        for i in range(KEYS):
            self.cluster.put(f"key{i}", "first", via=[self.nodes[i % 3]])
        value = "first"
        for dead in self.nodes:
            dead.kill()
            others = [node for node in self.nodes if node is not dead]
            for node in others:
                self.expect_values(node, value)
            value = f"without {dead.node_id}"
            for i in range(KEYS):
                self.cluster.put(f"key{i}", value, via=[others[i % 2]])
            dead.start()
            self.expect_values(dead, value)

    def test_all_nodes_restart_with_new_addresses(self):
        self.cluster.start()
        for i in range(KEYS):
            self.cluster.put(f"key{i}", "first", via=[self.nodes[i % 3]])
        self.cluster.kill()
        for node, other in zip(self.nodes, Cluster(self, shards=self.cluster.shards).nodes):
            node.flags = other.flags
            node.rpc_port, node.http_port, node.step = other.rpc_port, other.http_port, other.step
        self.cluster.start()
        for node in self.nodes:
            self.expect_values(node, "first")
        self.assertEqual(len(self.bootstrapped_clusters()), 1)

    def test_second_of_two_nodes_is_a_learner(self):
        self.create_cluster(size=2)
        self.cluster.start()
        for i in range(KEYS):
            self.cluster.put(f"key{i}", "first", via=[self.nodes[i % 2]])
        view = self.nodes[0].page("gateway", "/meta/cluster")
        roles = {node["id"]: node["role"] for node in view["nodes"]}
        self.assertEqual(roles, {"n0": "leader", "n1": "follower"})
        first, second = self.nodes
        second.kill()
        self.expect_values(first, "first")
        # Also write keys that belong to shards that have not been used yet.
        for i in range(2 * KEYS):
            self.cluster.put(f"key{i}", "second", via=[first])
        second.start()
        self.expect_values(second, "second")

    def test_first_of_two_nodes_becomes_a_voter_again_after_a_repair(self):
        self.create_cluster("--set", "lsm.memtable_bytes=65536", size=2, shards=1)
        first, second = self.nodes
        self.cluster.start()
        for i in range(KEYS):
            self.assertEqual(first.http("gateway", "PUT", f"/kv/key{i}", b"x" * 10000).status, 200)
        self.cluster.put("key0", "second", via=[first])
        self.assertEqual(first.stop(), 0)
        for manifest in first.data_dir.glob("lsm/shard-0/manifest*"):
            manifest.write_bytes(b"broken" * 300)
        first.start()
        self.assertGreater(first.metric("shardhost_snapshots_installed_total"), 0)
        harness.wait_for(lambda: first.metric("raft_leader") == 2, "the node to be a voter again")
        second.kill()
        self.assertEqual(first.value_of("key0"), b"second")

    def test_an_empty_node_is_not_ready_while_no_shard_has_a_leader(self):
        self.cluster.start()
        self.cluster.put("key", "first", via=[self.nodes[0]])
        self.cluster.kill()
        shutil.rmtree(self.nodes[2].data_dir)
        for node in self.nodes[1:]:
            node.start(wait=False)
        harness.wait_for(lambda: self.nodes[2].readyz_state() == "joining",
                         "/readyz to report the reason")
        self.nodes[0].start()
        self.nodes[2].wait_ready()

    def test_a_node_that_lost_its_disk_gets_its_replicas_back(self):
        """The node must not become ready before its replicas are restored, because stopping another
        node would leave its shards without a quorum."""
        self.cluster.start()
        for i in range(KEYS):
            self.cluster.put(f"key{i}", "first", via=[self.nodes[i % 3]])
        # Wipe a majority of the nodes, one at a time.
        for empty, other in zip(self.nodes, self.nodes[1:]):
            empty.kill()
            shutil.rmtree(empty.data_dir)
            empty.start(wait=False)
            empty.wait_ready()
            other.kill()
            self.expect_values(empty, "first")
            for i in range(KEYS):
                self.cluster.put(f"new{i}", empty.node_id, via=[empty])
        self.nodes[2].start()
        for node in self.nodes:
            self.expect_values(node, "first")
            harness.wait_healthy(node)
        self.assertEqual(len(self.bootstrapped_clusters()), 1)

    def has_grown(self, node):
        """Returns whether every shard has three voters and the leaders are evenly distributed."""
        shards = node.page("gateway", "/meta/cluster")["shards"]
        leads = dict.fromkeys((each.node_id for each in self.nodes), 0)
        for shard in shards:
            for replica in shard["replicas"]:
                leads[replica["node_id"]] += replica["leader"]
        return (all(len(shard["replicas"]) == 3 for shard in shards)
                and max(leads.values()) - min(leads.values()) <= 1
                and all(each.ctl("ok-to-stop", each.node_id).returncode == 0
                        for each in self.nodes))

    def test_single_node_cluster_grows_to_three_nodes(self):
        """Adds two nodes to a single-node cluster that already contains data."""
        first, *others = self.nodes
        first.flags = ()
        first.start()
        for i in range(KEYS):
            self.cluster.put(f"key{i}", "first", via=[first])
        harness.start_all(*others)
        harness.wait_for(lambda: self.has_grown(others[0]), "all shards to have three voters")
        first.kill()
        for node in others:
            self.expect_values(node, "first")
        for i in range(KEYS):
            self.cluster.put(f"key{i}", "second", via=[others[i % 2]])
        self.assertEqual(len(self.bootstrapped_clusters()), 1)

    def test_joining_nodes_are_ready_only_when_the_first_node_can_fail(self):
        first, *others = self.nodes
        first.flags = ()
        first.start()
        # Use many shards, because only a few are up-replicated at a time.
        for i in range(5 * KEYS):
            self.cluster.put(f"key{i}", "first", via=[first])
        for node in others:
            node.start(wait=False)
        harness.wait_for(lambda: others[0].readyz_state() == "catching-up",
                         "/readyz to report the reason")
        for node in others:
            node.wait_ready()
        first.kill()
        for i in range(5 * KEYS):
            self.assertEqual(others[0].value_of(f"key{i}"), b"first")


class SeparateClusters(unittest.TestCase):
    """Tests nodes that belong to different clusters or have not joined a cluster yet."""

    def node(self, name, *flags):
        node = harness.Node(harness.make_directory(f"{self._testMethodName}-{name}"), *flags,
                            keep_ports=True)
        node.node_id = name
        self.addCleanup(node.kill)
        return node

    def seeds_of(self, *nodes):
        return ("--seed-nodes", harness.addresses_of(nodes))

    def test_nodes_of_different_clusters_reject_each_other(self):
        one, other = self.node("n1"), self.node("n2")
        for node in (one, other):
            node.start()
            self.assertEqual(node.http("gateway", "PUT", "/kv/key", node.node_id).status, 200)
        other.kill()
        other.flags = self.seeds_of(one, other)
        other.start()
        for node in (one, other):
            harness.wait_for(lambda n=node: any("cluster ID mismatch" in line["message"]
                                                for line in n.log()),
                             f"{node.node_id} to reject the other node")
            self.assertEqual(node.http("gateway", "GET", "/kv/key").body, node.node_id.encode())
            self.assertEqual(len(json.loads(node.http("gateway", "GET", "/meta/cluster").body)
                                 ["nodes"]), 1)

    def test_waiting_node_reports_the_missing_seed(self):
        """The first node lists both nodes as seeds, while the second node lists only itself."""
        node, later = self.node("n1"), self.node("n2")
        node.flags, later.flags = self.seeds_of(node, later), self.seeds_of(later)
        node.start(wait=False)
        harness.wait_for(lambda: f"missing: {later.endpoint} (no response)" in node.readyz(),
                         "/readyz to name the missing seed")
        later.start()
        node.wait_ready()
        self.assertEqual(later.http("gateway", "PUT", "/kv/key", "value").status, 200)
        self.assertEqual(node.http("gateway", "GET", "/kv/key").body, b"value")

    def test_rejects_a_node_with_a_different_shard_count(self):
        one = self.node("n1", "--total-shards", "16").start()
        other = self.node("n0", "--total-shards", "32", *self.seeds_of(one))
        other.start(wait=False)
        harness.wait_for(lambda: "the cluster has 16 shards, but 32 are configured"
                         in other.log_path.read_text(encoding="utf-8"),
                         "the rejection to be logged")
        other.kill()
        self.assertEqual(one.http("gateway", "PUT", "/kv/key", "value").status, 200)
        other.flags = ("--total-shards", "16", *self.seeds_of(one))
        other.start()
        one.assert_running()


if __name__ == "__main__":
    harness.main()
