"""Tests that clusters stay isolated when a node of another cluster takes over the IP address and
ports of a stopped node."""

import unittest

from support import harness, keys, network
from support.cluster import Cluster


class AddressReuse(unittest.TestCase):
    def check_isolation(self, *flags):
        flags = (*keys.settings(bus__port=7500, limits__request_timeout_ms=1000), *flags)
        ours = Cluster(self, *flags, network=network.Network(self))
        # Without this setting, their only node would exit when our nodes probe for its ID.
        theirs = Cluster(self, *flags, *keys.settings(cluster__ignore_former_peers="true"), size=1,
                         network=ours.network)
        *survivors, stopped = ours.bootstrap()

        # Clusters created from the same template also have the same node IDs.
        foreign, = theirs.nodes
        foreign.node_id = stopped.node_id
        foreign.start()

        # Both clusters generate the same keys.
        ours.write_every_shard(b"ours")
        theirs.write_every_shard(b"theirs")
        self.assertEqual(ours.acknowledged.keys(), theirs.acknowledged.keys())

        ours.stop(stopped)
        self.assertEqual(foreign.stop(), 0)
        foreign.move_to(stopped.machine)
        foreign.start()
        harness.wait_for(lambda: foreign.metric("norikv_bus_identity_rejections_total", "gateway",
                                                reason="wrong_cluster"), "a frame to be rejected")

        for node in survivors:
            ours.expect_acknowledged_writes(via=[node])
            for key in ours.acknowledged:
                self.assertEqual(node.request("GET", f"{key}?consistency=stale_ok"),
                                 (200, b"ours"))
        for key in ours.acknowledged:
            harness.wait_for(lambda key=key: survivors[0].request("PUT", key, b"ours")[0] == 200,
                             f"a write of {key}")
        theirs.expect_acknowledged_writes()
        theirs.wait_healthy()
        theirs.wait_replicas_on(foreign)

        # The foreign node must not be mistaken for the stopped node.
        ours.expect_not_healthy()
        self.assertEqual(ours.shards_at_risk(survivors[1]), set(range(ours.shards + 1)))

        # The rejection is logged only once for each pair of identities, even though our nodes keep
        # sending messages.
        rejections = foreign.log_fields("rejected peer: cluster ID mismatch")
        self.assertTrue(rejections)
        for fields in rejections:
            self.assertNotEqual(fields["sender_cluster"], fields["local_cluster"])
            self.assertEqual(rejections.count(fields), 1, fields)

        stopped.move_to(ours.network.machine(4))
        stopped.start()
        ours.wait_healthy()
        ours.expect_acknowledged_writes()

    def test_clusters_without_a_secret_stay_separate(self):
        self.check_isolation()

    def test_clusters_with_the_same_secret_stay_separate(self):
        self.check_isolation(*keys.Keys().secret)


if __name__ == "__main__":
    network.main()
