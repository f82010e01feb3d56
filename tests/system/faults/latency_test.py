"""Tests clusters with a secret and default timeouts at round-trip times of up to 500 ms.

The default run only checks correctness, because a busy machine can cause elections and timeouts.
The long run fails on any election or timeout."""

import itertools
import os
import time
import unittest

from support import harness, keys, network, slow_cluster
from support.cluster import Cluster

LOAD_SECONDS = 120
CONFIRMED_LEVELS = ("lease", "linearizable")


def start_cluster(case, shards, round_trip_ms, one_distant=False):
    """Bootstraps a cluster with the given latency and returns it once it is healthy. If
    `one_distant` is set, only the links of the last node are delayed."""
    cluster = Cluster(case, *keys.Keys().secret, shards=shards, network=network.Network(case))
    *near, distant = nodes = cluster.nodes
    if one_distant:
        network.delay(distant, *near, round_trip_ms=round_trip_ms)
    elif round_trip_ms > 0:
        network.delay_all(nodes, round_trip_ms)
    cluster.start(*nodes)
    harness.wait_healthy(*nodes)
    return cluster


def get_once(node, key, level, expected):
    """Sends one get. Returns None or a description of the error. A wrong value fails the test."""
    status, body = node.request("GET", f"{key}?consistency={level}")
    assert status in harness.RETRYABLE_STATUSES or (status, body) == (200, expected), (status, body)
    return None if status == 200 else f"{level} get through {node.node_id}: {status} {body}"


def disconnect_a_leader(cluster):
    """Silently disconnects whichever of the first two nodes leads more shards, so that the last
    node is needed for a quorum. Returns the shards that it led and the remaining nodes."""
    leaders = cluster.leaders()
    victim = max(cluster.nodes[:2], key=lambda node: list(leaders.values()).count(node.node_id))
    victim.machine.set_connected(False)
    return ([shard for shard, leader in leaders.items() if leader == victim.node_id],
            [node for node in cluster.nodes if node is not victim])


class DistantNodes(unittest.TestCase):
    def expect_service(self, cluster, nodes):
        """Writes to every shard through every node, and reads each value through the next node."""
        def write_and_read(job):
            shard, number = job
            key = cluster.create(shard, via=[nodes[number]])
            for level in CONFIRMED_LEVELS:
                harness.wait_for(lambda level=level: get_once(
                    nodes[number - 1], key, level, cluster.acknowledged[key]) is None, "a get")
        harness.concurrently(write_and_read,
                             itertools.product(range(cluster.shards), range(len(nodes))))

    def check_service_and_failover(self, cluster):
        self.expect_service(cluster, cluster.nodes)
        self.expect_service(cluster, disconnect_a_leader(cluster)[1])

    def test_three_distant_nodes_bootstrap_serve_and_fail_over(self):
        cluster = start_cluster(self, 3, 500)

        # The value crosses a high-latency link twice, because the gateway is not on the leader's
        # node.
        leader = cluster.leaders().get(0)
        gateway = next(node for node in cluster.nodes if node.node_id != leader)
        key = cluster.create(0, os.urandom(slow_cluster.MIB), via=[gateway])
        self.assertEqual(gateway.value_of(key), cluster.acknowledged[key])
        self.check_service_and_failover(cluster)

    def test_a_distant_node_joins_and_replaces_a_near_one_in_the_quorum(self):
        self.check_service_and_failover(start_cluster(self, 3, 300, one_distant=True))


@harness.long_only("latency")
class LongRun(unittest.TestCase):
    def serve_load(self, cluster):
        """Returns the puts, the gets and the number of elections."""
        nodes = cluster.nodes
        written = harness.concurrently(cluster.create, range(0, cluster.shards, 32))

        def get(number):
            key = written[number // 6 % len(written)]
            return get_once(nodes[number % 3], key, CONFIRMED_LEVELS[number % 2],
                            cluster.acknowledged[key])
        puts = slow_cluster.Requests(
            lambda number: slow_cluster.put_once(nodes[number % 3], f"load{number}", bytes(256)),
            0.025)
        gets = slow_cluster.Requests(get, 0.025)
        before = harness.elections(nodes)
        with puts.running(), gets.running():
            time.sleep(LOAD_SECONDS)
        return puts, gets, harness.elections(nodes) - before

    def measure_failover_s(self, cluster):
        """Disconnects a node, and returns the time until a sample of the shards that it led accept
        writes again."""
        sample_keys = {shard: cluster.new_key(shard) for shard in range(0, cluster.shards, 32)}
        shards, survivors = disconnect_a_leader(cluster)
        started = time.monotonic()
        affected = [key for shard, key in sample_keys.items() if shard in shards]
        self.assertTrue(affected)
        harness.concurrently(lambda key: harness.wait_for(
            lambda: cluster.try_create(survivors[0], key, b"value")[0] == 200, "the failover"),
            affected, len(affected))
        return time.monotonic() - started

    def check(self, round_trip_ms, one_distant=False):
        started = time.monotonic()
        cluster = start_cluster(self, 1024, round_trip_ms, one_distant)
        print(f"\nround trip {round_trip_ms} ms{' to one node' if one_distant else ''}: healthy "
              f"after {time.monotonic() - started:.1f} s", flush=True)
        slow_cluster.wait_for_stable_leaders(cluster.nodes)
        puts, gets, elections = self.serve_load(cluster)
        print(f"  puts: {puts}\n  gets: {gets}\n  elections: {elections}", flush=True)
        failover_s = self.measure_failover_s(cluster)
        limit_s = 1 + 10 * round_trip_ms / 1000 if round_trip_ms else 0.7
        print(f"  failover: {failover_s:.2f} s (limit {limit_s:.1f} s)", flush=True)
        self.assertEqual((puts.errors + gets.errors)[:5], [])
        self.assertEqual(elections, 0)
        self.assertLess(failover_s, limit_s)

    def test_no_delay(self):
        self.check(0)

    def test_50_ms(self):
        self.check(50)

    def test_150_ms(self):
        self.check(150)

    def test_300_ms(self):
        self.check(300)

    def test_500_ms(self):
        self.check(500)

    def test_one_distant_node(self):
        self.check(500, one_distant=True)


if __name__ == "__main__":
    network.main()
