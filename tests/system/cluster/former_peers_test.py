"""Tests nodes that start without their data and bootstrap a second cluster, because they have no
seeds or because their seeds are empty as well."""

import contextlib
import shutil
import unittest

from support import harness, keys
from support.cluster import Cluster

EXIT_CONFIG = 78
OVERRIDE = ("--set", "cluster.ignore_former_peers=true")
WARNING = "n0 has no seeds"


class FormerPeers(unittest.TestCase):
    def grow(self, *flags):
        """Grows a single node to three. The other two then have only each other as seeds, so they
        know the first node only from their saved state."""
        self.cluster = Cluster(self, *flags, size=1, shards=2)
        self.first, = self.cluster.bootstrap()
        self.cluster.put("key", "value")
        self.others = [self.cluster.add_node(), self.cluster.add_node()]
        self.cluster.start().wait_ok_to_stop(self.first)
        for node in self.others:
            node.flags = (*self.cluster.seed_flags(self.others), *self.cluster.flags)

    def start_first_without_its_volume(self):
        """Stops all nodes, and lets the first node bootstrap another cluster."""
        for node in self.cluster.nodes:
            self.assertEqual(node.stop(), 0)
        self.volume = self.first.data_dir.rename(self.first.directory / "volume")
        self.assertEqual(self.first.start().request("PUT", "stray", "write")[0], 200)

    def expect_exit(self):
        self.assertEqual(self.first.wait_for_exit(), EXIT_CONFIG)
        self.assertRegex(self.first.log_tail(100),
                         "another cluster expects a member .* cluster.ignore_former_peers")

    def expect_first_to_survive_probes(self, rejections):
        """Waits until `rejections` has counted the packets of several protocol periods."""
        before = rejections()
        harness.wait_for(lambda: rejections() >= before + 8, "the former peers' probes")
        self.assertEqual(self.first.value_of("stray"), b"write")
        self.first.assert_running()

    def foreign_packets(self):
        return self.first.metric("norikv_bus_identity_rejections_total", "gossip",
                                 reason="wrong_cluster")

    def test_missing_seeds_are_reported_until_they_are_set(self):
        self.grow()
        harness.wait_for(lambda: WARNING in self.others[0].ctl("status").stdout, "the warning")
        self.cluster.wait_healthy()
        self.cluster.stop(self.first)

        # A node that expects only itself does not wait for its seeds.
        seeded = (*self.first.flags, *self.cluster.seed_flags(self.others))
        self.first.flags = (*seeded, *keys.settings(cluster__bootstrap_expect=1))
        self.cluster.start().wait_healthy()
        harness.wait_for(lambda: WARNING in self.first.ctl("status").stdout, "the warning")

        self.cluster.stop(self.first)
        self.first.flags = seeded
        self.cluster.start().wait_healthy()
        self.assertNotIn("no seeds", self.first.ctl("status").stdout)

    def test_node_exits_until_its_volume_is_mounted(self):
        self.grow()
        self.start_first_without_its_volume()
        self.assertNotIn("no seeds", self.first.ctl("status").stdout)
        harness.start_all(*self.others)
        self.expect_exit()

        # A service manager restarts the node, possibly while the peers are down.
        for node in self.others:
            node.kill()
        self.first.log_path.unlink()
        self.first.start(wait=False)
        self.expect_exit()

        shutil.rmtree(self.first.data_dir)
        self.volume.rename(self.first.data_dir)
        self.cluster.start().wait_healthy()
        self.assertEqual(self.first.value_of("key"), b"value")

    def test_node_exits_when_peers_that_kept_running_reach_it_again(self):
        self.grow()
        self.first.kill()
        for node in self.others:
            harness.wait_for(lambda node=node: node.log_fields("gossip peer failed"), "the failure")
        shutil.rmtree(self.first.data_dir)
        with contextlib.ExitStack() as stack:
            for node in self.others:
                stack.enter_context(node.paused("gossip"))
            self.assertEqual(self.first.start().request("GET", "key")[0], 404)
        self.expect_exit()

    def test_node_with_the_secret_exits_and_the_override_serves_its_data(self):
        self.grow(*keys.Keys().secret)
        self.start_first_without_its_volume()
        harness.start_all(*self.others)
        self.expect_exit()
        self.first.flags += OVERRIDE
        self.first.start()
        self.expect_first_to_survive_probes(self.foreign_packets)

        for node in self.cluster.nodes:
            node.kill()
        self.first.flags = self.cluster.flags
        self.assertEqual(self.first.start().value_of("stray"), b"write")

    def test_node_with_another_id_keeps_serving(self):
        self.grow()
        self.first.node_id = "unrelated"
        self.start_first_without_its_volume()
        harness.start_all(*self.others)
        self.expect_first_to_survive_probes(self.foreign_packets)

    def test_peers_without_its_secret_cannot_stop_a_node(self):
        self.grow()
        self.first.flags += keys.Keys().secret
        self.start_first_without_its_volume()
        harness.start_all(*self.others)
        self.expect_first_to_survive_probes(
            lambda: self.first.metric("norikv_rejected_total", "gossip"))


class EmptySeeds(unittest.TestCase):
    def setUp(self):
        """Lets both seeds of a three-node cluster bootstrap a second cluster without their volumes,
        while the third node is down."""
        self.cluster = Cluster(self, size=2, shards=2)
        self.seeds = self.cluster.bootstrap()
        self.third = self.cluster.add_node()
        self.cluster.start().wait_ok_to_stop(self.seeds[0])
        self.cluster.put("key", "value")
        for node in self.cluster.nodes:
            self.assertEqual(node.stop(), 0)
        for node in self.seeds:
            node.data_dir.rename(node.directory / "volume")
        harness.start_all(*self.seeds)
        self.assertEqual(self.seeds[0].request("GET", "key")[0], 404)

    def mount_volume(self, node):
        shutil.rmtree(node.data_dir)
        (node.directory / "volume").rename(node.data_dir)

    def test_seeds_exit_until_their_volumes_are_mounted(self):
        self.third.start(wait=False)
        for node in self.seeds:
            self.assertEqual(node.wait_for_exit(), EXIT_CONFIG)
            self.assertIn("another cluster expects a member", node.log_tail(100))
            self.mount_volume(node)
        self.cluster.start().wait_healthy()
        self.assertEqual(self.seeds[0].value_of("key"), b"value")

    def test_second_cluster_cannot_stop_the_original_cluster(self):
        remounted, empty = self.seeds
        self.assertEqual(remounted.stop(), 0)
        self.mount_volume(remounted)
        empty.kill()
        empty.flags += OVERRIDE
        empty.start(wait=False)
        harness.start_all(remounted, self.third)

        def rejections():
            return remounted.metric("norikv_bus_identity_rejections_total", "gossip",
                                    reason="wrong_cluster")

        before = rejections()
        harness.wait_for(lambda: rejections() >= before + 8, "the second cluster's probes")
        for node in remounted, self.third:
            self.assertEqual(node.value_of("key"), b"value")


if __name__ == "__main__":
    harness.main()
