"""Checks rebalancing, zones, the replacement of dead nodes and decommissioning under load."""

import collections
import subprocess
import time

from support import harness, keys, namespaces, network, placement
from support.cluster import Cluster
from support.watched_copy import WatchedCopy

SHARDS = 256 if harness.LONG else 16


class PlacementTest(placement.Test):
    def create_cluster(self, count, *flags, zones=""):
        self.cluster = Cluster(self, *flags, size=count, shards=SHARDS,
                               network=network.Network(self))
        nodes = list(self.cluster.nodes)
        for node in nodes:
            self.mount_disk(node)
        for node, zone in zip(nodes, zones):
            node.flags += keys.settings(node__zone=zone)
        self.cluster.start(*nodes)
        self.cluster.wait_healthy()
        self.cluster.write_every_shard()
        return nodes

    def mount_disk(self, node):
        """Gives the node its own file system, because placement depends on how full a disk is."""
        namespaces.mount_tmpfs(self, node.data_dir, "8g")

    def add_node(self, seeds=None):
        node = self.cluster.add_node(seeds=seeds)
        self.mount_disk(node)
        return node

    def expect_rejected(self, text, *words):
        result = self.cluster.ctl(*words, "--json")
        self.assertEqual(result.returncode, 1, result)
        self.assertIn(text, result.stderr)


class Scaling(PlacementTest):
    def decommission_keeping_voters(self, node, factor, via):
        """Decommissions a node, and checks that every data shard keeps `factor` voters.

        The cluster view is sampled throughout. It does not identify voters, and a sample can miss
        a brief change, so the configurations in the leaders' debug logs are checked as well."""
        log_lengths = {each: len(each.log()) for each in self.cluster.nodes}
        remaining = self.cluster.nodes[-1]
        samples = []

        def sample():
            view = remaining.page("gateway", "/meta/cluster")
            samples.extend((len(shard["replicas"]), shard["id"]) for shard in view["shards"])
        with harness.repeating(sample):
            self.decommission(node, via=via)
        self.assertGreaterEqual(min(samples), (factor, 0))
        voters = [(change["voters"], change["shard"]) for each, skip in log_lengths.items()
                  for change in each.log_fields("shard membership changed", skip)
                  if change["shard"] < SHARDS]
        self.assertGreaterEqual(min(voters), (factor, 0))

    def test_cluster_grows_to_five_nodes_and_shrinks_to_one(self):
        nodes = self.create_cluster(3, "--log-level", "debug")
        self.expect_rejected("cannot satisfy the replication factor", "decommission", "n0")
        self.expect_rejected("no node with that ID", "decommission", "n9")
        copy = self.enterContext(WatchedCopy(self.cluster, {"prefix": b"key"}))
        with self.cluster.load(writers=1):
            nodes += [self.add_node(), self.add_node()]
            self.cluster.start(*nodes[3:])
            self.wait_balanced()
            for factor in (5, 3):
                self.cluster.json("placement", "set-replication-factor", str(factor))
                self.wait_balanced(factor)

            # n0 runs the active admin process, and also serves the command.
            self.decommission_keeping_voters(nodes[0], 3, via=nodes[0])
            self.wait_balanced()
            self.assertEqual(self.cluster.json("decommission", "n0")["state"], "removed")
            self.expect_rejected("already been removed", "decommission", "n0", "--cancel")
            self.cluster.json("placement", "set-replication-factor", "1", "--yes")
            for node in nodes[1:4]:
                self.decommission_keeping_voters(node, 1, via=nodes[4])
        self.wait_settled(factor=1)
        copy.expect_complete()
        nodes[4].kill()
        nodes[4].start()
        self.cluster.wait_healthy()
        self.cluster.expect_acknowledged_writes()

    @harness.long_only("placement")
    def test_open_watch_survives_moves_of_sole_replicas(self):
        # A replica that starts from a snapshot has no history of earlier changes.
        nodes = self.create_cluster(3, "--replication-factor", "1",
                                    *keys.settings(raft__retained_log_bytes=0))
        for node in nodes:
            node.stop()
        self.cluster.start(*nodes)
        with WatchedCopy(self.cluster, {"prefix": b"key"}) as copy:
            self.decommission(nodes[2])
            with self.cluster.load():
                self.decommission(nodes[1])
            copy.expect_complete()

    def test_ok_to_stop_postpones_moves_even_after_a_later_check_fails(self):
        nodes = self.create_cluster(3, *keys.settings(placement__stop_guard_ms=600000))
        self.cluster.wait_ok_to_stop(nodes[1])
        self.cluster.wait_ok_to_stop(nodes[2])
        self.cluster.json("ok-to-stop", "n9", code=2)
        self.cluster.start(self.add_node())
        self.wait_for_plan(lambda plan: plan["step_count"], "moves to be planned")

        # Each request starts another round of the placement loop.
        for _ in range(10):
            plan = self.cluster.json("placement")
            self.assertEqual((plan["postponed"], plan["nodes"][3]["replica_count"]), (True, 0))

    def test_new_node_is_ready_while_it_receives_replicas(self):
        # Stall the copies by forcing the use of snapshots and throttling them.
        nodes = self.create_cluster(3, *keys.settings(raft__retained_log_bytes=0,
                                                      raft__snapshot_rate_limit_bytes_per_s=1))
        for node in nodes:
            node.stop()
        self.cluster.start(*nodes)
        node = self.add_node().start()
        harness.wait_for(lambda: node.metric("shardhost_replicas"), "the first learner")
        node.kill()
        node.start()
        self.wait_for_plan(lambda plan: plan["step_count"], "the unfinished moves")


class Kills(PlacementTest):
    PHASES = ("growth", "factor 5", "factor 3", "canceled decommission", "decommission", "factor 1",
              "shrink")

    def setUp(self):
        harness.print_replay_command()
        self.kills = collections.Counter()

    def kill_until(self, phase, is_finished):
        self.kills[phase] += len(self.kill_during_moves(is_finished, limit=5))

    def converge_with_kills(self, phase, factor):
        self.kill_until(phase, lambda plan: plan["replication_factor"] == factor and
                        len(plan["nodes"]) == len(self.cluster.nodes) and
                        placement.is_balanced(plan))
        self.expect_converged(factor)

    def change_factor(self, factor):
        self.cluster.json("placement", "set-replication-factor", str(factor), "--yes", "--no-wait")
        self.converge_with_kills(f"factor {factor}", factor)

    def cancel_decommission(self):
        node_id = self.cluster.nodes[-1].node_id
        self.cluster.json("decommission", node_id, "--no-wait")
        self.wait_for_plan(lambda plan: 0 < plan["step_count"] < SHARDS // 2,
                           "part of the decommission")
        self.cluster.json("decommission", node_id, "--cancel")
        self.converge_with_kills("canceled decommission", 3)

    def remove_last_node(self, phase, factor):
        node = self.cluster.nodes[-1]
        self.cluster.json("decommission", node.node_id, "--no-wait")
        self.kill_until(phase, lambda plan: len(plan["nodes"]) < len(self.cluster.nodes))
        self.decommission(node)
        self.expect_converged(factor)

    @harness.long_only("placement")
    def test_moves_converge_while_processes_are_killed(self):
        self.create_cluster(3)
        with self.cluster.load():
            while self.kills.total() < 50 or not all(self.kills[phase] for phase in self.PHASES):
                self.cluster.json("placement", "set-replication-factor", "3", "--no-wait")
                while len(self.cluster.nodes) < 5:
                    self.add_node(seeds=self.cluster.nodes[:1]).start(wait=False)
                self.converge_with_kills("growth", 3)
                self.change_factor(5)
                self.change_factor(3)
                self.cancel_decommission()
                self.remove_last_node("decommission", 3)
                self.change_factor(1)
                while len(self.cluster.nodes) > 1:
                    self.remove_last_node("shrink", 1)
                print(f"kills so far: {dict(self.kills)}", flush=True)
        self.cluster.expect_acknowledged_writes()


class DeadNodes(PlacementTest):
    def test_dead_node_is_replaced_after_a_pause_and_rejoins(self):
        victim = self.create_cluster(4, *keys.settings(placement__dead_after_ms=2000))[3]
        self.wait_settled()
        self.cluster.json("placement", "pause", "--for", "1h")
        self.wait_settled()
        before = self.cluster.replicas()
        victim.kill()
        self.wait_for_plan(lambda plan: "dead_node" in (step["reason"] for step in plan["steps"]),
                           "the node to be considered dead")
        self.cluster.write_every_shard()

        # Each request starts another round of the placement loop.
        for _ in range(5):
            self.assertTrue(all(step["queued"] for step in self.cluster.json("placement")["steps"]))
        harness.wait_for(lambda: self.cluster.replicas() == before, "an unchanged placement")
        self.assertEqual(self.cluster.nodes[0].metric("admin_placement_paused", "gateway"), 1)

        self.cluster.json("placement", "resume")
        self.wait_settled()
        self.cluster.write_every_shard()
        victim.start()
        self.wait_balanced()
        self.cluster.wait_healthy()
        self.cluster.expect_acknowledged_writes()

    def test_dead_node_is_replaced_while_the_admin_processes_keep_restarting(self):
        *survivors, victim = self.create_cluster(4, *keys.settings(placement__dead_after_ms=10000))
        self.wait_settled()
        victim.kill()

        def is_replaced():
            return not any(victim.node_id in nodes for nodes in self.cluster.replicas().values())

        # No admin process runs for as long as placement.dead_after_ms.
        def run_admins_briefly():
            old_pids = [node.pid("admin") for node in survivors]
            for node in survivors:
                node.kill_role("admin")
            harness.wait_for(lambda: all(node.pid("admin") not in (None, pid)
                                         for node, pid in zip(survivors, old_pids)), "restarts")
            time.sleep(4)
            return is_replaced()
        harness.wait_for(run_admins_briefly, "the replicas of the dead node to be replaced")

    def test_zone_with_most_of_the_nodes_is_replaced(self):
        # The timeout is long enough for all failures to be detected before the first node is dead.
        nodes = self.create_cluster(7, *keys.settings(placement__dead_after_ms=8000),
                                    zones="abbcccc")
        self.wait_settled()
        for node in nodes[3:]:
            node.kill()
        self.cluster.wait_replicas_on(*nodes[:3])

    def test_stalled_decommission_is_explained_and_can_be_canceled(self):
        nodes = self.create_cluster(4)
        self.wait_settled()
        nodes[3].kill()
        command = [harness.CTL, "decommission", "n2", "--addr", nodes[0].rpc_address]
        waiting = self.enterContext(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
        self.addCleanup(waiting.kill)
        self.assertRegex(waiting.stderr.readline(), r"^waiting: shard \w+ is blocked")
        self.assertEqual([node["id"] for node in self.cluster.json("nodes", code=None)["nodes"]
                          if node["decommissioning"]], ["n2"])
        table = nodes[0].ctl("nodes").stdout
        self.assertRegex(table, r"\nn2 +\S+ +up,decommissioning ")
        self.expect_rejected("decommission is in progress",
                             "placement", "set-replication-factor", "4")
        self.cluster.json("decommission", "n2", "--cancel")
        self.assertIn("canceled", waiting.stderr.read())
        self.assertEqual(waiting.wait(), 1)
        self.cluster.expect_acknowledged_writes()

    def test_sole_voter_keeps_a_corrupt_log_while_the_replication_factor_rises(self):
        nodes = self.create_cluster(3, "--replication-factor", "1")
        self.cluster.write_every_shard(b"Q" * 500)

        # Without a third node, the new replicas remain learners.
        nodes[1].kill()
        self.cluster.json("placement", "set-replication-factor", "3", "--no-wait")
        harness.wait_for(lambda: nodes[2].metric("shardhost_mismatched_settings"), "the new factor")
        for shard, leader in self.cluster.leaders().items():
            if leader == "n2":
                self.cluster.create(shard)
        nodes[2].kill()
        for path in nodes[2].data_dir.glob("raft/*.log"):
            path.write_bytes(path.read_bytes().replace(b"Q" * 50, b"R" * 50, 1))
        nodes[2].start(wait=False)
        self.assertNotEqual(nodes[2].wait_for_exit(), 0)
        self.assertFalse((nodes[2].data_dir / "lost").exists())


class Zones(PlacementTest):
    def expect_zone_tolerance(self, nodes):
        self.wait_for_plan(lambda plan: all(node["zone"] for node in plan["nodes"]) and
                           not plan["shards_at_zone_risk"], "the replicas to be spread")
        self.wait_settled()
        for first in (0, 2, 4) if harness.LONG else (harness.SEED % 3 * 2,):
            for node in nodes[first:first + 2]:
                node.kill()
            self.cluster.write_every_shard()

            # These commands write to the system shard.
            self.cluster.json("placement", "pause")
            self.cluster.json("placement", "resume")
            self.cluster.expect_acknowledged_writes()
            self.cluster.start(*nodes[first:first + 2])
            self.cluster.wait_healthy()

    def test_new_cluster_tolerates_the_loss_of_a_zone(self):
        self.expect_zone_tolerance(self.create_cluster(6, zones="aabbcc"))

    def test_existing_cluster_converges_after_zones_are_assigned(self):
        nodes = self.create_cluster(6)
        nodes[0].kill()
        nodes[0].flags += keys.settings(node__zone="a")
        self.cluster.start(nodes[0])
        harness.wait_for(lambda: "zones   warning: node.zone is not set on n" in
                         self.cluster.ctl("status").stdout and
                         self.cluster.json("status", code=None)["nodes_without_zone"] == 5,
                         "a warning about the other nodes")
        nodes[0].kill()
        for node, zone in zip(nodes[1:], "abbcc"):
            node.kill()
            node.flags += keys.settings(node__zone=zone)
        self.cluster.start(*nodes)
        self.expect_zone_tolerance(nodes)


if __name__ == "__main__":
    network.main()
