"""Three norikv-server with the same seeds are one store: each key is on a majority of their disks,
and any of them may die."""

import contextlib
import json
import shutil
import unittest

import harness

KEYS = 60


class ThreeNodes(unittest.TestCase):
    def setUp(self):
        self.nodes = harness.make_cluster(self._testMethodName, 3)
        self.addCleanup(self.end)

    def end(self):
        for node in self.nodes:
            node.kill()

    def start_all(self):
        for node in self.nodes:
            node.start(wait=False)
        for node in self.nodes:
            node.wait_ready()

    def put(self, node, key, value):
        """Until the node's gateway has a leader for it."""
        def answered():
            answer = node.http("gateway", "PUT", f"/kv/{key}", value,
                               {"Idempotency-Key": f"{key}-{value}"})
            return answer.status == 200
        harness.wait_for(answered, f"{node.node_id} to take {key}")

    def expect_values(self, node, value):
        for i in range(KEYS):
            self.assertEqual(node.value_of(f"key{i}"), value.encode(),
                             f"key{i} from {node.node_id}")

    def founders(self):
        return [line["fields"]["cluster"] for node in self.nodes for line in node.log()
                if line["message"].startswith("founded a new cluster")]

    def test_any_one_may_die(self):
        self.start_all()
        self.assertEqual(len(self.founders()), 1)
        for i in range(KEYS):
            self.put(self.nodes[i % 3], f"key{i}", "first")
        value = "first"
        for dead in self.nodes:
            dead.kill()
            others = [node for node in self.nodes if node is not dead]
            for node in others:
                self.expect_values(node, value)
            value = f"without {dead.node_id}"
            for i in range(KEYS):
                self.put(others[i % 2], f"key{i}", value)
            dead.start()
            self.expect_values(dead, value)

    def test_all_restart_at_other_addresses(self):
        self.start_all()
        for i in range(KEYS):
            self.put(self.nodes[i % 3], f"key{i}", "first")
        self.end()
        for node, other in zip(self.nodes, harness.make_cluster("moved", 3)):
            node.flags = other.flags
            node.rpc_port, node.http_port, node.step = other.rpc_port, other.http_port, other.step
        self.start_all()
        for node in self.nodes:
            self.expect_values(node, "first")
        self.assertEqual(len(self.founders()), 1)

    def test_of_two_nodes_one_has_a_copy_and_no_vote(self):
        self.nodes = harness.make_cluster("two", 2)
        self.start_all()
        for i in range(KEYS):
            self.put(self.nodes[i % 2], f"key{i}", "first")
        roles = {node["id"]: node["role"] for node in self.view(self.nodes[0])["nodes"]}
        self.assertEqual(roles, {"n0": "leader", "n1": "follower"})
        first, second = self.nodes
        second.kill()
        self.expect_values(first, "first")
        for i in range(2 * KEYS):  # shards that are new, too
            self.put(first, f"key{i}", "second")
        second.start()
        self.expect_values(second, "second")

    def test_of_two_nodes_the_first_one_gets_its_vote_back_after_a_repair(self):
        self.nodes = harness.make_cluster("vote", 2, "--total-shards", "1",
                                          "--set", "lsm.memtable_bytes=65536")
        first, second = self.nodes
        self.start_all()
        for i in range(KEYS):
            self.assertEqual(first.http("gateway", "PUT", f"/kv/key{i}", b"x" * 10000).status, 200)
        self.put(first, "key0", "second")
        self.assertEqual(first.stop(), 0)
        for manifest in first.data_dir.glob("lsm/shard-0/manifest*"):
            manifest.write_bytes(b"damage" * 300)
        first.start()
        self.assertGreater(first.metric("shardhost_snapshots_installed_total"), 0)
        harness.wait_for(lambda: first.metric("raft_leader") == 2, "the vote to return")
        second.kill()
        self.assertEqual(first.value_of("key0"), b"second")

    def test_an_empty_node_is_not_ready_while_no_shard_has_a_leader(self):
        self.start_all()
        self.put(self.nodes[0], "key", "first")
        self.end()
        shutil.rmtree(self.nodes[2].data_dir)
        for node in self.nodes[1:]:
            node.start(wait=False)
        harness.wait_for(lambda: self.nodes[2].obstacle() == "joining", "/readyz to say why")
        self.nodes[0].start()
        self.nodes[2].wait_ready()

    def view(self, node):
        return json.loads(node.http("gateway", "GET", "/meta/cluster").body)

    def test_a_node_that_lost_its_disk_gets_its_replicas_back(self):
        """Until then its shards have two replicas of three, so no other node may be stopped."""
        self.start_all()
        for i in range(KEYS):
            self.put(self.nodes[i % 3], f"key{i}", "first")
        for empty in self.nodes[:2]:  # a majority, one after the other
            empty.kill()
            shutil.rmtree(empty.data_dir)
            empty.start(wait=False)
            empty.wait_ready()
            self.assertEqual(self.degraded(empty), 0)
        for node in self.nodes:
            self.expect_values(node, "first")
        self.assertEqual(len(self.founders()), 1)

    @staticmethod
    def degraded(node):
        health = json.loads(node.http("gateway", "GET", "/health").body)
        return sum(shard["status"] == "degraded" for shard in health["shards"])

    def has_grown(self, node):
        """Each shard has three voters, and each node leads about a third."""
        shards = self.view(node)["shards"]
        leads = dict.fromkeys((each.node_id for each in self.nodes), 0)
        for shard in shards:
            for replica in shard["replicas"]:
                leads[replica["node_id"]] += replica["leader"]
        return (all(len(shard["replicas"]) == 3 for shard in shards)
                and max(leads.values()) - min(leads.values()) <= 1
                and all(harness.ok_to_stop(each) for each in self.nodes))

    def test_a_single_node_grows(self):
        """It has data before the others join it."""
        first, *others = self.nodes
        first.flags = ()
        first.start()
        for i in range(KEYS):
            self.put(first, f"key{i}", "first")
        for node in others:
            node.start(wait=False)
        for node in others:
            node.wait_ready()
        harness.wait_for(lambda: self.has_grown(others[0]), "all shards to have three voters")
        first.kill()
        for node in others:
            self.expect_values(node, "first")
        for i in range(KEYS):
            self.put(others[i % 2], f"key{i}", "second")
        self.assertEqual(len(self.founders()), 1)

    def test_nodes_that_join_are_ready_when_the_first_one_may_die(self):
        first, *others = self.nodes
        first.flags = ()
        first.start()
        for i in range(5 * KEYS):  # shards grow a few at a time
            self.put(first, f"key{i}", "first")
        for node in others:
            node.start(wait=False)
        harness.wait_for(lambda: others[0].obstacle() == "catching-up", "/readyz to say why")
        for node in others:
            node.wait_ready()
        first.kill()
        for i in range(5 * KEYS):
            self.assertEqual(others[0].value_of(f"key{i}"), b"first")


class Strangers(unittest.TestCase):
    """Nodes that are no cluster, or not one yet."""

    def node(self, name, *flags):
        node = harness.Node(harness.make_directory(f"{self._testMethodName}-{name}"), *flags,
                            keep_ports=True)
        node.node_id = name
        self.addCleanup(node.kill)
        return node

    def seeds_of(self, *nodes):
        return ("--seed-nodes", ",".join(f"127.0.0.1:{node.rpc_port}" for node in nodes))

    def test_two_clusters_that_meet_refuse_each_other(self):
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
                             f"{node.node_id} to notice the other one")
            self.assertEqual(node.http("gateway", "GET", "/kv/key").body, node.node_id.encode())
            self.assertEqual(len(json.loads(node.http("gateway", "GET", "/meta/cluster").body)
                                 ["nodes"]), 1)

    def test_a_node_that_waits_says_for_whom(self):
        """Its seeds name another one, and those of the other one itself alone."""
        node, later = self.node("n1"), self.node("n2")
        node.flags, later.flags = self.seeds_of(node, later), self.seeds_of(later)
        node.start(wait=False)
        def answer():
            with contextlib.suppress(OSError, KeyError, ValueError):
                return node.http("shardhost", "GET", "/readyz").body.decode()
            return ""
        harness.wait_for(lambda: f"missing: 127.0.0.1:{later.rpc_port} (no response)" in answer(),
                         "/readyz to name the missing seed")
        later.start()
        node.wait_ready()
        self.assertEqual(later.http("gateway", "PUT", "/kv/key", "value").status, 200)
        self.assertEqual(node.http("gateway", "GET", "/kv/key").body, b"value")

    def test_a_node_with_another_number_of_shards_is_refused(self):
        one = self.node("n1", "--total-shards", "16").start()
        other = self.node("n0", "--total-shards", "32", *self.seeds_of(one))
        other.start(wait=False)
        harness.wait_for(lambda: "the cluster has 16 shards, the configuration says 32"
                         in other.log_path.read_text(encoding="utf-8"), "the refusal")
        other.kill()
        self.assertEqual(one.http("gateway", "PUT", "/kv/key", "value").status, 200)
        other.flags = ("--total-shards", "16", *self.seeds_of(one))
        other.start()
        one.must_run()


if __name__ == "__main__":
    harness.main()
