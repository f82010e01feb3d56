"""Tests that health, readiness, leader placement and log events reflect the actual state of
replication."""

import os
import unittest

from support import harness, keys, network
from support.cluster import Cluster


class NetworkFaults(unittest.TestCase):
    def test_a_node_that_receives_only_small_packets_does_not_count_as_a_replica(self):
        cluster = Cluster(self, *keys.settings(limits__request_timeout_ms=1000),
                          network=network.Network(self))
        *others, impaired = cluster.bootstrap()
        network.drop_large_packets(impaired, *others)
        cluster.write_every_shard(os.urandom(3000), via=others)

        # The impaired node does not have these writes, so it is unsafe to stop either of the other
        # nodes.
        for node in others:
            self.assertLessEqual(set(range(cluster.shards)), cluster.shards_at_risk(node))
            cluster.expect_not_healthy(via=node)
        harness.wait_for(lambda: impaired.readyz_state() == "cannot-replicate",
                         "the node to become unready")
        cluster.wait_ok_to_stop(impaired)
        for node in others:
            self.assertTrue(node.is_ready("shardhost") and node.is_ready("gateway"), node.node_id)
        cluster.write_every_shard(os.urandom(3000), via=others)
        cluster.expect_acknowledged_writes(via=others)

        network.pass_large_packets(*cluster.nodes)
        cluster.wait_healthy()
        cluster.stop(others[0])
        cluster.write_every_shard(os.urandom(3000))
        cluster.expect_acknowledged_writes()

    def test_leaders_are_rebalanced_after_a_network_fault(self):
        cluster = Cluster(self, shards=60, network=network.Network(self))
        middle, *ends = cluster.bootstrap()
        cluster.wait_leaders_balanced()

        # Isolate each of the two outer nodes in turn. The link between them stays down throughout.
        network.cut(*ends)
        for node in ends:
            network.cut(node, middle)

            def replaced(node=node):
                leaders = cluster.leaders(via=middle)
                return len(leaders) == cluster.shards and node.node_id not in leaders.values()
            harness.wait_for(replaced, f"other nodes to take over from {node.node_id}")
            network.heal(node, middle)
        network.heal(*ends)
        cluster.wait_healthy()

        # To prevent leader flapping, a link counts as degraded for 30 seconds after a fault.
        cluster.wait_leaders_balanced()


class LogEvents(unittest.TestCase):
    def test_a_node_failure_and_the_recovery_are_logged_once_as_summaries(self):
        cluster = Cluster(self, shards=300, network=network.Network(self))
        *survivors, failed = cluster.bootstrap()
        cluster.wait_leaders_balanced()
        cluster.wait_ok_to_stop(failed)
        all_shards = cluster.shards + 1
        lines_before = {node: len(node.log()) for node in survivors}

        def events(node, message):
            return node.log_fields(message, skip_lines=lines_before[node])

        def wait_for_event(message):
            for node in survivors:
                harness.wait_for(lambda node=node: events(node, message), f"the event '{message}'")

        def leaders_in_last_summaries():
            return sum(summary["leading"] for node in survivors
                       for summary in events(node, "shard leaders changed")[-1:])

        failed.kill()
        wait_for_event("redundancy lost")
        harness.wait_for(lambda: leaders_in_last_summaries() == all_shards,
                         "the new leaders to be logged")
        failed.start()
        wait_for_event("redundancy restored")
        cluster.wait_leaders_balanced()

        for node in survivors:
            self.assertEqual([event["nodes"] for event in events(node, "redundancy lost")], ["n2"])
            self.assertEqual([event["shards"] for event in events(node, "redundancy restored")],
                             [all_shards])

            # About 100 shards changed leaders twice, but these changes must not be logged per
            # shard.
            lines = node.log()[lines_before[node]:]
            self.assertEqual([line for line in lines if "shard" in line["fields"]], [])
            self.assertLess(len(lines), 50, lines)


if __name__ == "__main__":
    network.main()
