"""A base class for tests that inspect replica placement."""

import json
import unittest

from support import harness
from support.cluster import Cluster

KEYS = 60
SHARDS = 8


class Test(unittest.TestCase):
    """Starts a cluster of COUNT nodes for each test case, and writes KEYS keys to it."""

    COUNT = 3
    FLAGS = ()

    def setUp(self):
        self.cluster = Cluster(self, *self.FLAGS, size=self.COUNT, shards=SHARDS).start()
        self.nodes = self.cluster.nodes
        self.by_id = {node.node_id: node for node in self.nodes}
        for i in range(KEYS):
            self.cluster.put(f"key{i}", "first")
        replicas = min(self.COUNT, 3)
        harness.wait_for(
            lambda: list(map(len, self.cluster.replicas().values())) == [replicas] * SHARDS,
            f"all shards to have {replicas} replicas")
        if self.COUNT > replicas:
            # The tests move replicas by hand, and rebalancing would undo those moves.
            self.cluster.wait_for_success("placement", "plan", "--wait")
            self.cluster.wait_for_success("placement", "pause")

    def expect_values(self, node):
        self.cluster.expect_acknowledged_writes(via=[node])

    def run_ctl(self, *words):
        """Returns the exit status and the combined output of norikvctl."""
        result = self.cluster.ctl(*words)
        return result.returncode, result.stdout + result.stderr

    def pick_source_and_target(self, shard, leads=False):
        """Returns the IDs of two nodes. The first is a follower of the shard, or its leader if
        `leads` is set. The second has no replica of the shard."""
        leader = harness.wait_for(lambda: self.cluster.leaders().get(shard), "a leader")
        replicas = self.cluster.replicas()[shard]
        return (next(node for node in replicas if (node == leader) == leads),
                next(node for node in self.by_id if node not in replicas))

    def expect_placement(self):
        """Waits until each node hosts exactly the replicas that the Raft groups assign to it and
        has no table files for any other shard."""
        def converged():
            members = self.cluster.replicas()
            for node in self.nodes:
                health = json.loads(node.http("shardhost", "GET", "/health").body)
                hosted = {shard["id"] for shard in health["shards"]}
                assigned = {shard for shard, nodes in members.items() if node.node_id in nodes}
                tables = {int(path.name.split("-")[1])
                          for path in (node.data_dir / "lsm").glob("shard-*")} - {SHARDS}
                if hosted != assigned or not tables <= assigned:
                    return False
            return all(len(nodes) == 3 for nodes in members.values())
        harness.wait_for(converged, "each node to host exactly its assigned replicas")
