"""Tests that large values and snapshots do not cause elections on low-bandwidth links.

Only the long run fails on elections and failed requests, because a busy machine can cause both."""

import os
import time
import unittest

from support import harness, network, slow_cluster
from support.cluster import Cluster
from support.slow_cluster import MIB

LOAD_SECONDS = 60
MBIT_PER_S = 20


class LowBandwidth(unittest.TestCase):
    def test_a_large_value_reaches_every_replica_over_a_slow_link(self):
        cluster = Cluster(self, shards=1, network=network.Network(self))
        nodes = cluster.bootstrap()
        network.limit_bandwidth(*nodes, mbit_per_s=10)

        # A busy machine can cause an election, so only LongRun and the simulator's --slow-network
        # mode assert that no election occurs.
        cluster.create(0, os.urandom(MIB))
        commit_index = max(node.metric("raft_commit_index") for node in nodes)
        harness.wait_for(lambda: all(node.metric("raft_commit_index") >= commit_index
                                     for node in nodes), "every replica to have the value")
        cluster.expect_acknowledged_writes()

    def test_leaders_leave_the_only_node_whose_link_is_saturated(self):
        cluster = Cluster(self, shards=6, network=network.Network(self))
        *fast, slow = cluster.bootstrap()
        harness.wait_for(lambda: slow.node_id in cluster.leaders().values(), "balanced leaders")
        network.limit_bandwidth(slow, mbit_per_s=5)
        puts = slow_cluster.Requests(
            lambda number: slow_cluster.put_once(fast[0], f"key{number}", bytes(50_000)), 0.025)
        with puts.running():
            harness.wait_for(lambda: slow.metric("shardhost_leader_penalty") % 1000 >= 500,
                             "the node to detect the saturation")
            harness.wait_for(lambda: slow.metric("raft_leader") == 0,
                             "the leaders to move to other nodes")

    def test_snapshots_transfer_over_a_low_bandwidth_high_latency_link(self):
        cluster = Cluster(self, *slow_cluster.snapshot_flags(1), shards=16,
                          network=network.Network(self))
        *serving, lagging = cluster.bootstrap()
        lagging.kill()
        for _ in range(3):
            cluster.write_every_shard(os.urandom(60_000))
        network.limit_bandwidth(*serving, mbit_per_s=5, queue_ms=2000)
        network.delay(lagging, *serving, round_trip_ms=200)
        lagging.start(wait=False)
        slow_cluster.wait_for_snapshot(lagging)
        cluster.wait_healthy()

        # Stop another node, so that every quorum must include the node that has caught up.
        network.delay(lagging, *serving, round_trip_ms=0)
        network.limit_bandwidth(*serving, mbit_per_s=None)
        cluster.stop(serving[0])
        cluster.write_every_shard()
        cluster.expect_acknowledged_writes()


@harness.long_only("bandwidth")
class LongRun(unittest.TestCase):
    def test_large_puts_and_snapshots_cause_no_election(self):
        setup = slow_cluster.SnapshotUnderLoad(self)
        nodes = setup.cluster.nodes
        setup.start_snapshots(LOAD_SECONDS, MBIT_PER_S)
        elections, received_bytes = harness.elections(nodes), setup.received_bytes()
        started = time.monotonic()
        small, large = slow_cluster.run_mixed_size_load(setup.serving, slow_cluster.put_once,
                                                        LOAD_SECONDS, MBIT_PER_S)
        elections = harness.elections(nodes) - elections
        rate = (setup.received_bytes() - received_bytes) * 8e-6 / (time.monotonic() - started)
        print(f"\nsmall puts: {small}\n1 MiB puts: {large}\nelections: {elections}\n"
              f"snapshots: {rate:.1f} Mbit/s from two nodes, "
              f"{setup.lagging.metric('shardhost_snapshot_chunk_timeouts_total')} chunk timeouts",
              flush=True)
        received_bytes = setup.received_bytes()
        harness.wait_for(lambda: setup.received_bytes() > received_bytes,
                         "the snapshot transfers to outlast the load")
        self.assertEqual((small.errors + large.errors)[:5], [])
        self.assertEqual(elections, 0)
        network.limit_bandwidth(*nodes, mbit_per_s=None)
        setup.cluster.wait_healthy()


if __name__ == "__main__":
    network.main()
