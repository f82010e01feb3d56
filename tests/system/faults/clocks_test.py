"""Tests a three-node cluster in which one wall clock is off by more than a day."""

import time
import unittest

from support import harness, keys, network
from support.cluster import Cluster

HOUR_S = 60 * 60

# This exceeds the default retention of idempotency records.
ERROR_S = 25 * HOUR_S
WARNING = "clock differs from a peer's clock; check time synchronization on both nodes"


def shift_clocks(nodes, shifts_s):
    """Sets the offset of each node's wall clock. It takes effect when the node next starts."""
    for node, shift_s in zip(nodes, shifts_s):
        node.shift_clock(shift_s, roles=("shardhost", "admin", "gossip"))


def offset_s(node, peer):
    return node.metric("shardhost_clock_offset_seconds", "gateway", peer=peer.node_id)


class OneWrongClock(unittest.TestCase):
    def setUp(self):
        self.network = network.Network(self)

    def start_cluster(self, shifts_s, *flags):
        """Starts a cluster and waits until every node leads some shards and has measured the clock
        offsets of its peers."""
        cluster = Cluster(self, *flags, shards=6, network=self.network)
        nodes = cluster.nodes
        shift_clocks(nodes, shifts_s)
        cluster.start(*nodes)
        cluster.wait_healthy()
        cluster.wait_leaders_balanced()
        self.wait_for_offsets(nodes, shifts_s)
        return cluster

    @staticmethod
    def wait_for_offsets(nodes, shifts_s):
        harness.wait_for(lambda: all(
            abs(offset_s(node, peer) - (peer_s - node_s)) < 1
            for node, node_s in zip(nodes, shifts_s) for peer, peer_s in zip(nodes, shifts_s)),
            "the clock offsets to be exported")

    @staticmethod
    def put_in_every_shard(cluster, ttl_s):
        """Writes one key with the given TTL to each shard and returns the keys."""
        names = [cluster.new_key(shard) for shard in range(cluster.shards)]
        for key in names:
            harness.wait_for(lambda key=key: cluster.nodes[0].request(
                "PUT", f"{key}?ttl_ms={ttl_s * 1000}", b"owner")[0] == 200, key)
        return names

    def expect_no_early_expiry(self, node, names, earliest_expiry_s):
        """Checks that no key expires before `earliest_expiry_s`, a time on the monotonic clock."""
        for key in names:
            responses = []

            def has_response(key=key, responses=responses):
                responses.append(node.http("gateway", "GET", f"/kv/{key}"))
                return responses[-1].status not in harness.RETRYABLE_STATUSES
            harness.wait_for(has_response, key)
            self.assertEqual(responses[-1].status, 200, key)
            self.assertGreater(int(responses[-1].headers["Norikv-Ttl-Ms"]) / 1000,
                               earliest_expiry_s - time.monotonic() - 1, key)

    def expect_retries_have_no_effect(self, cluster):
        for key, value in list(cluster.acknowledged.items()):
            def has_response(key=key, value=value):
                status, body = cluster.try_create(cluster.running()[0], key, value)
                self.assertIn(status, (200, *harness.RETRYABLE_STATUSES), body)
                return status == 200
            harness.wait_for(has_response, f"the retry for {key}")

    def test_nothing_expires_early_when_all_nodes_restart(self):
        cluster = self.start_cluster((0, 0, -ERROR_S))
        first, second, wrong = nodes = cluster.nodes
        harness.wait_for(lambda: first.log_fields(WARNING), "the warning")
        self.assertEqual({(fields["peer"], fields["peer_is"])
                          for fields in first.log_fields(WARNING)}, {(wrong.node_id, "behind")})
        expiry_s = time.monotonic() + HOUR_S
        names = self.put_in_every_shard(cluster, HOUR_S)
        cluster.write_every_shard()

        # The clock is corrected during the first outage, and jumps ahead during the second.
        for shift_s, starting in ((0, (first, second)), (ERROR_S, (wrong, second))):
            for node in nodes:
                node.kill()
            shift_clocks([wrong], [shift_s])
            for node in starting:
                node.start(wait=False)
            harness.wait_for(lambda: second.is_ready("gateway"), "the gateway")
            self.expect_no_early_expiry(second, names, expiry_s)
            cluster.start(*(node for node in nodes if node not in starting))
            cluster.wait_healthy()
            self.expect_retries_have_no_effect(cluster)

        # Incarnation numbers are derived from the wall clock, so the replacement node starts with
        # lower numbers than its predecessor.
        cluster.wipe(wrong)
        shift_clocks([wrong], [0])
        cluster.start(wrong)
        cluster.wait_healthy()
        self.expect_no_early_expiry(wrong, names, expiry_s)

    def test_an_outage_counts_if_a_majority_of_the_clocks_has_measured_it(self):
        cluster = self.start_cluster((0, 0, 0))
        short = self.put_in_every_shard(cluster, HOUR_S)
        expiry_s = time.monotonic() + HOUR_S
        long = self.put_in_every_shard(cluster, 3 * HOUR_S)
        for node in cluster.nodes:
            self.assertEqual(node.stop(), 0, node.log_tail())

        # Simulate a two-hour outage.
        shift_clocks(cluster.nodes, (2 * HOUR_S, 2 * HOUR_S + ERROR_S, 2 * HOUR_S))
        cluster.start()
        node = cluster.nodes[0]
        harness.wait_for(lambda: all(node.request("GET", key)[0] == 404
                                     for key in short), "the short TTLs to expire")
        self.expect_no_early_expiry(node, long, expiry_s)

    def test_a_backup_and_a_restore_do_not_shorten_a_ttl(self):
        flags = keys.settings(backup__target=harness.make_directory("clocks-backups"))
        cluster = self.start_cluster((0, 0, -ERROR_S), *flags)
        expiry_s = time.monotonic() + HOUR_S
        names = self.put_in_every_shard(cluster, HOUR_S)
        backup = cluster.back_up()
        cluster.kill()

        cluster = self.start_cluster((ERROR_S, 0, 0), *flags)
        cluster.json("restore", backup)
        self.expect_no_early_expiry(cluster.nodes[0], names, expiry_s)


if __name__ == "__main__":
    network.main()
