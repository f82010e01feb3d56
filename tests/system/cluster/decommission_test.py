"""Tests transferring leadership away from a node and permanently removing a node from the
cluster."""

import re
import shutil

from support import harness, members


class LeaderDraining(members.Test):
    def led_by(self, node_id):
        return {shard for shard, leader in self.cluster.leaders().items() if leader == node_id}

    def state_of(self, node_id):
        nodes = self.cluster.json("nodes", code=None)["nodes"]
        return next(node for node in nodes if node["id"] == node_id)

    def test_drained_node_leads_no_shards_until_reenabled_or_restarted(self):
        harness.wait_for(lambda: self.led_by("n1"), "n1 to lead a shard")
        for undo in (lambda: self.assertEqual(self.run_ctl("transfer", "--to", "n1"), (0, "OK\n")),
                     lambda: (self.by_id["n1"].stop(), self.by_id["n1"].start())):
            code, out = self.run_ctl("transfer", "--from", "n1")
            self.assertEqual(code, 0, out)
            self.assertRegex(out, r"\An1 transferred .* \d shards and no longer leads any\n\Z")
            harness.wait_for(lambda: not self.led_by("n1"), "the view to be updated")
            harness.wait_for(lambda: "operator" in self.state_of("n1").get("degraded_reason", ""),
                             "norikvctl nodes to report the drain")
            # Leader balancing runs once per second.
            self.cluster.put("key0", "meanwhile")
            self.assertEqual(self.run_ctl("transfer", "--from", "n1", "--json")[0], 0)
            self.assertEqual(self.led_by("n1"), set())
            undo()
            harness.wait_for(lambda: self.led_by("n1"), "n1 to lead again")
        for node in self.nodes:
            self.expect_values(node)

    def test_invalid_transfers_are_rejected(self):
        for words, code, message in ((("--from", "n7"), 1, "unknown node: n7"),
                                     (("--from", "n1", "--to", "n2"), 2, "mutually exclusive"),
                                     (("1", "--from", "n1"), 2, "expected a shard ID")):
            self.assertEqual(self.run_ctl("transfer", *words)[0], code)
            self.assertIn(message, self.run_ctl("transfer", *words)[1])


class NodeRemoval(members.Test):
    COUNT = 4

    def request_removal(self, node_id):
        """Runs `norikvctl remove`, retrying while a killed node is still considered alive."""
        def try_remove():
            code, out = self.run_ctl("remove", node_id)
            return (code, out) if "is running" not in out else None
        return harness.wait_for(try_remove, f"{node_id} to be dead")

    def remove(self, node_id):
        code, out = self.request_removal(node_id)
        self.assertEqual(code, 0, out)
        self.assertIn(f"{node_id} was removed", out)

    def expect_fully_removed(self, node_id, replicas=3):
        """Checks that the remaining nodes are fully replicated and no longer report the node."""
        others = [node for node in self.nodes if node.node_id != node_id]

        def fully_replicated():
            return all(node_id not in nodes and len(nodes) == replicas
                       for nodes in self.cluster.replicas().values())
        harness.wait_for(fully_replicated, "the replicas to be replaced")
        if replicas < 3:
            self.cluster.wait_too_few_nodes()
            self.assertEqual(others[0].metric("cluster_missing_nodes", role="gateway"), 1)
            advice = re.search(r"norikvctl (placement .*)", self.run_ctl("status")[1])[1]
            self.assertIn(f"placement set-replication-factor {replicas} --cluster ", advice)
            self.cluster.json(*advice.split(), "--yes")
        harness.wait_for(lambda: self.run_ctl("status")[0] == 0, "the cluster to be healthy")
        for words in (("status",), ("nodes",), ("shards",)):
            harness.wait_for(lambda words=words: f"{node_id} " not in self.run_ctl(*words)[1],
                             f"{words[0]} to stop listing {node_id}")
        for node in others:
            def is_absent(node=node):
                pages = [node.http(role, "GET", path).body.decode() for role, path in (
                    ("gateway", "/meta/targets"), ("gossip", "/meta/cluster"))]
                metrics = node.http("shardhost", "GET", "/metrics").body.decode()
                return (not any(f'"{node_id}"' in page for page in pages) and
                        "\nshardhost_peers_missing 0\n" in metrics)
            harness.wait_for(is_absent, f"{node.node_id} to stop listing {node_id}")
            self.expect_values(node)

    def test_dead_node_is_replaced_and_cannot_rejoin(self):
        code, out = self.run_ctl("remove", "n1")
        self.assertEqual(code, 1)
        self.assertRegex(out, r"n1 is running and has replicas of \d shards; stop it")
        self.assertIn("unknown node: n7", self.run_ctl("remove", "n7")[1])
        dead = self.by_id["n1"]
        dead.kill()
        self.remove("n1")
        self.expect_fully_removed("n1")
        dead.start(wait=False)
        self.assertEqual(dead.wait_for_exit(), 78)
        self.assertIn("this node was removed from the cluster", dead.log_tail(40))
        self.expect_fully_removed("n1")
        shutil.rmtree(dead.data_dir)
        dead.data_dir.mkdir()
        dead.start()
        harness.wait_for(lambda: "n1 " in self.run_ctl("nodes")[1], "the node to rejoin")

    def test_rejects_removal_that_would_lose_the_quorum(self):
        self.by_id["n1"].kill()

        def is_needed_only_by_data_shards(node):
            shards = self.cluster.shards_at_risk(node)
            return shards and self.cluster.shards not in shards
        others = [node for node in self.nodes if node.node_id != "n1"]
        needed = harness.wait_for(
            lambda: next(filter(is_needed_only_by_data_shards, others), None),
            "a node that the system shard does not need")
        harness.wait_for(lambda: re.search(r"(?m)^n1 .* down", self.run_ctl("nodes")[1]),
                         "n1 to be down")
        # Every shard keeps its leader, and the request arrives before the leases have expired.
        self.cluster.wait_for_success("transfer", "--from", needed.node_id)
        needed.kill()
        code, out = self.request_removal("n1")
        self.assertEqual(code, 1)
        self.assertRegex(out, r"\d shards have no majority without n1 \(first: shard \d")

    def test_live_node_without_replicas_exits_when_removed(self):
        for shard, nodes in self.cluster.replicas().items():
            if "n3" in nodes:
                other = next(node for node in self.by_id if node not in nodes)
                self.assertEqual(self.run_ctl("move", str(shard), "n3", other), (0, "OK\n"))
        check_members = ("placement", "plan", "--only-nodes", "n0,n1,n2,n30")
        code, out = self.run_ctl(*check_members)
        self.assertEqual((code, re.findall(r"(\w+) is still a member", out)), (1, ["n3"]))
        self.remove("n3")
        self.assertEqual(self.by_id["n3"].wait_for_exit(), 78)
        self.expect_fully_removed("n3")
        harness.wait_for(lambda: self.run_ctl(*check_members)[0] == 0, "n3 to leave the plan")


class ThreeNodes(NodeRemoval):
    """Tests removal when no spare node can take over the replicas."""

    COUNT = 3

    def test_dead_node_is_replaced_and_cannot_rejoin(self):
        self.by_id["n1"].kill()
        self.remove("n1")
        self.expect_fully_removed("n1", replicas=2)

    def test_rejects_removal_that_would_lose_the_quorum(self):
        """The system shard has had no leader since the last restart."""
        node = self.by_id["n0"]
        for other in ("n1", "n2"):
            self.by_id[other].kill()
        node.kill()
        node.start(wait=False)

        def try_remove():
            code, out = self.run_ctl("remove", "n1")
            return (code, out) if code != 2 and "is running" not in out else None
        code, out = harness.wait_for(try_remove, "a definite response")
        self.assertEqual(code, 1, out)
        self.assertRegex(out, "system shard has no leader.*norikvctl recover")

    test_live_node_without_replicas_exits_when_removed = None


class TwoNodes(NodeRemoval):
    """With two nodes, only one replica of each shard votes, and all voters are on the same node."""

    COUNT = 2

    def test_dead_node_is_replaced_and_cannot_rejoin(self):
        leaders = set(self.cluster.leaders().values())
        self.assertEqual(len(leaders), 1)
        other = next(node for node in self.by_id if node not in leaders)
        self.by_id[other].kill()
        self.remove(other)
        self.expect_fully_removed(other, replicas=1)

    test_rejects_removal_that_would_lose_the_quorum = None
    test_live_node_without_replicas_exits_when_removed = None


if __name__ == "__main__":
    harness.main()
