"""Checks that a large secured cluster in three zones loses no write during a zone failure, a
rolling restart and a restart of all nodes.

Every node is a seed. NK_NODES and NK_SHARDS change the size of the cluster."""

import os
import time

from support import harness, keys, placement
from support.cluster import Cluster

NODES = int(os.environ.get("NK_NODES", 18))
SHARDS = int(os.environ.get("NK_SHARDS", 256))
ZONES = "abc"


@harness.long_only("many-nodes")
class ManyNodes(placement.Test):
    def setUp(self):
        self.started = time.monotonic()
        self.cluster = Cluster(self, size=NODES, shards=SHARDS, credentials=keys.Keys())
        self.nodes = list(self.cluster.nodes)
        for number, node in enumerate(self.nodes):
            node.flags += keys.settings(node__zone=ZONES[number % len(ZONES)])
        self.cluster.bootstrap()
        self.wait_for_plan(lambda plan: not plan["shards_at_zone_risk"], "the replicas to spread")
        self.wait_settled()
        self.report("bootstrap")

    def report(self, phase):
        print(f"{phase} finished after {time.monotonic() - self.started:.0f} s, with "
              f"{len(self.cluster.acknowledged)} acknowledged writes", flush=True)

    def load(self, *nodes):
        """Writes through the given nodes until the `with` block exits."""
        return self.cluster.load(writers=2, interval_s=0.1, via=nodes)

    def fail_zone(self):
        zone = self.nodes[2::len(ZONES)]
        survivors = [node for node in self.nodes if node not in zone]
        with self.load(*survivors):
            for node in zone:
                node.kill()
            self.cluster.write_every_shard()
            self.cluster.expect_not_healthy()
            self.cluster.start(*zone).wait_healthy()

    def restart_one_at_a_time(self):
        half = len(self.nodes) // 2
        for restarted, others in ((self.nodes[:half], self.nodes[half:]),
                                  (self.nodes[half:], self.nodes[:half])):
            with self.load(*others):
                for node in restarted:
                    self.cluster.stop(node)
                    self.cluster.start(node)
        self.cluster.wait_healthy()

    def restart_all(self):
        for node in self.nodes:
            node.kill()
        self.cluster.start().wait_healthy()

    def test_no_write_is_lost(self):
        if NODES > 12:
            status = self.cluster.ctl("status").stdout
            self.assertIn(f" of {NODES} are up and not degraded", status)
        self.fail_zone()
        self.report("the zone failure")
        self.restart_one_at_a_time()
        self.report("the rolling restart")
        self.restart_all()
        self.report("the restart of all nodes")
        self.cluster.expect_acknowledged_writes()
        self.report("the verification")


if __name__ == "__main__":
    harness.main()
