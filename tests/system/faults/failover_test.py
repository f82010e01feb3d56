"""Tests leader failover on three nodes with one shard. Clients of the surviving gateways must see a
delay but no errors. The tests send each request once, so all retries come from the gateway."""

import json
import unittest

from support import harness
from support.cluster import Cluster

CONFIRMED = ("lease", "linearizable", "strong")
ANY_REPLICA = ("bounded_staleness", "stale_ok", "eventual")


class Failover(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(cls, "--set", "limits.request_timeout_ms=15000", shards=1)
        cls.nodes = cls.cluster.nodes
        cls.number = 0

    def setUp(self):
        """Restarts any stopped nodes and waits until every node has a voting replica."""
        self.cluster.start()
        for node in self.nodes:
            node.wait_ready()
        harness.wait_for(lambda: self.put(self.nodes[0]) == 200, "the shard to be served")
        for node in self.nodes:
            harness.wait_for(lambda node=node: self.has_full_view(node),
                             f"{node.node_id} to see all nodes")

    def has_full_view(self, node):
        view = node.page("gateway", "/meta/cluster")
        return (len(view["nodes"]) == 3 and len(view["shards"]) == 1 and
                all(each["role"] in ("leader", "follower") for each in view["nodes"]) and
                all(len(shard["replicas"]) == 3 and
                    sum(replica.get("leader", False) for replica in shard["replicas"]) == 1
                    for shard in view["shards"]))

    def leader(self):
        """Returns the leader's node and the other two nodes. Waits for a leader, because a node
        that an earlier test slowed down may be transferring leadership."""
        name = harness.wait_for(lambda: self.cluster.leaders().get(0), "a leader")
        return (next(node for node in self.nodes if node.node_id == name),
                [node for node in self.nodes if node.node_id != name])

    def put(self, node, key="key"):
        """Sends one put with an idempotency key and returns the HTTP status."""
        type(self).number += 1
        return node.http("gateway", "PUT", f"/kv/{key}", str(self.number),
                         {"Idempotency-Key": f"write-{self.number}"}).status

    def get(self, node, level, key="key"):
        response = node.http("gateway", "GET", f"/kv/{key}?consistency={level}")
        return response.status, response.body.decode()

    def expect_service(self, nodes):
        """Checks that each gateway accepts a write and that all of the gateways can read it."""
        for node in nodes:
            self.assertEqual(self.put(node), 200, node.node_id)
            for reader in nodes:
                for level in CONFIRMED:
                    self.assertEqual(self.get(reader, level), (200, str(self.number)), level)

    def test_every_gateway_serves_every_level(self):
        self.expect_service(self.nodes)
        for node in self.nodes:
            for level in ANY_REPLICA:
                harness.wait_for(lambda node=node, level=level:
                                 self.get(node, level) == (200, str(self.number)),
                                 f"{node.node_id} to have the value, {level}")

    def test_fails_over_when_the_leaders_node_is_killed(self):
        leader, others = self.leader()
        leader.kill()
        self.expect_service(others)

    def test_fails_over_when_the_leaders_shardhost_hangs(self):
        leader, _ = self.leader()
        with leader.paused("shardhost"):
            self.expect_service(self.nodes)
        self.expect_service(self.nodes)

    def test_gossip_is_not_needed(self):
        leader, others = self.leader()
        for node in others:
            node.kill_role("gossip")
        with others[0].paused("admin"):
            leader.kill()
            self.expect_service(others)

    def test_health_degrades_with_each_node_failure_and_recovers(self):
        def wait_for_health(code, status, reason):
            def matches():
                response = self.nodes[0].http("gateway", "GET", "/health")
                page = json.loads(response.body)
                return (response.status, page["status"], page["reason"]) == (code, status, reason)
            harness.wait_for(matches, f"the cluster to be {status}")
        wait_for_health(200, "healthy", "")
        self.nodes[2].kill()
        wait_for_health(200, "degraded", "node-down")
        self.assertEqual(self.nodes[0].readyz("gateway"), "ok\n")
        self.nodes[1].kill()
        wait_for_health(503, "unhealthy", "no-leaders")
        harness.wait_for(lambda: self.nodes[0].readyz("gateway") == "isolated\n",
                         "the gateway to fail its readiness check")
        self.nodes[1].start(wait=False)
        wait_for_health(200, "degraded", "node-down")
        harness.wait_for(lambda: self.nodes[0].is_ready("gateway"), "the gateway to be ready")
        self.nodes[2].start(wait=False)
        wait_for_health(200, "healthy", "")

    def test_without_a_quorum_stale_reads_succeed_and_writes_fail(self):
        leader, others = self.leader()
        harness.wait_for(lambda: self.get(others[0], "stale_ok") == (200, str(self.number)),
                         "the follower to have the value")
        value = str(self.number)
        leader.kill()
        others[1].kill()
        for level in ("stale_ok", "eventual"):
            self.assertEqual(self.get(others[0], level), (200, value))

        def is_rejected():
            response = others[0].http("gateway", "PUT", "/kv/key", "lost")
            self.assertIn(response.status, (503, 504))
            # Other errors occur while the leader is still considered alive.
            return b"QUORUM_UNAVAILABLE" in response.body
        harness.wait_for(is_rejected, "the put to be rejected")


if __name__ == "__main__":
    harness.main()
