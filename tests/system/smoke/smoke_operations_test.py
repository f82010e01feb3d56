"""Performs each main operation of a cluster once, and checks that no acknowledged write is lost."""

import unittest

from support import harness, keys
from support.cluster import Cluster


class Operations(unittest.TestCase):
    def start_cluster(self, *flags):
        cluster = Cluster(self, *flags, shards=4)
        cluster.bootstrap()
        cluster.write_every_shard()
        return cluster

    def test_failover_and_restart_after_a_crash(self):
        cluster = self.start_cluster()
        leader = harness.wait_for(lambda: cluster.leaders().get(0), "a leader")
        next(node for node in cluster.nodes if node.node_id == leader).kill()
        cluster.write_every_shard()
        cluster.expect_not_healthy()
        cluster.kill()
        cluster.start().wait_healthy()
        cluster.expect_acknowledged_writes()

    def test_add_a_node_and_decommission_another(self):
        cluster = self.start_cluster()
        *remaining, retired = cluster.nodes
        added = cluster.add_node()
        cluster.start()
        cluster.wait_for_success("decommission", retired.node_id)
        cluster.wait_replicas_on(*remaining, added)
        cluster.expect_acknowledged_writes(via=[added])

    def test_restore_a_backup_into_another_cluster(self):
        target = keys.settings(backup__target=harness.make_directory("backups"))
        source = self.start_cluster(*target)
        backup = source.back_up()
        source.destroy()
        restored = Cluster(self, *target, size=1, shards=4).start()
        restored.json("restore", backup)
        restored.acknowledged = source.acknowledged
        restored.expect_acknowledged_writes()
        self.assertEqual(restored.nodes[0].stop(), 0)

    def test_recover_from_the_loss_of_a_majority(self):
        cluster = self.start_cluster()
        survivor, first, second = cluster.nodes
        # With one node stopped, these writes prove that the survivor has all earlier writes.
        cluster.stop(first)
        cluster.write_every_shard()
        second.kill()
        cluster.wait_for_success("recover", "--lost", "n1,n2", "--confirm")
        cluster.write_every_shard()
        cluster.expect_acknowledged_writes(via=[survivor])


if __name__ == "__main__":
    harness.main()
