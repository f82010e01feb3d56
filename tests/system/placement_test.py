"""Checks rebalancing, zones, the replacement of dead nodes and decommissioning under load."""

import contextlib
import random
import subprocess
import threading
import unittest

from support import harness, keys, members, network, operated_cluster

SHARDS = 256 if harness.LONG else 16


class PlacementTest(unittest.TestCase):
    def create_cluster(self, count, *flags, zones=""):
        self.cluster = operated_cluster.Cluster(self, *flags, shards=SHARDS)
        nodes = [self.add_node(number, range(count)) for number in range(count)]
        for node, zone in zip(nodes, zones):
            node.flags += keys.settings(node__zone=zone)
        self.cluster.start(*nodes)
        self.cluster.wait_healthy()
        self.cluster.write_every_shard()
        return nodes

    def add_node(self, number, seeds=range(3)):
        """Gives the node its own file system, because placement depends on how full a disk is."""
        node = self.cluster.add_node(number, seeds=seeds)
        node.data_dir.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8g", "nk-test", node.data_dir],
                       check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", node.data_dir], check=True)
        return node

    def ctl(self, *words, status=0, via=None):
        actual, output = self.cluster.ctl(*words, via=via)
        self.assertEqual(actual, status, self.cluster.last_command)
        return output

    def expect_rejected(self, text, *words):
        self.ctl(*words, status=1)
        self.assertIn(text, self.cluster.last_command.stderr)

    def wait_for_plan(self, condition, description):
        def matching_plan():
            plan = self.ctl("placement", "plan", "--all")
            return condition(plan) and plan
        return harness.wait_for(matching_plan, description)

    def wait_settled(self, factor=3):
        """Waits until the plan is empty, and the running nodes hold `factor` copies of each shard
        and no orphaned replica. Returns the plan."""
        running = self.cluster.running()

        def is_settled(plan):
            planned = {node["node_id"]: node["replica_count"] for node in plan["nodes"]
                       if node["replica_count"] or not node["down"]}
            if plan["step_count"] or plan["blocked_count"]:
                return False
            stored = {node.node_id: node.metric("shardhost_replicas") for node in running}
            return (stored == planned and
                    list(map(len, self.cluster.replicas().values())) == [factor] * SHARDS)
        return self.wait_for_plan(is_settled, "the placement to settle")

    def wait_balanced(self, factor=3):
        def is_balanced():
            counts = [node["replica_count"] for node in self.wait_settled(factor)["nodes"]]
            return max(counts) - min(counts) <= max(2, min(counts) // 20)
        harness.wait_for(is_balanced, "the replica counts to be balanced")

    def decommission(self, node, via=None):
        self.assertEqual(self.ctl("decommission", node.node_id, via=via)["state"], "removed")
        self.cluster.nodes.remove(node)
        node.wait_for_exit()


class Scaling(PlacementTest):
    def test_cluster_grows_to_five_nodes_and_shrinks_to_one(self):
        nodes = self.create_cluster(3)
        self.expect_rejected("cannot satisfy the replication factor", "decommission", "n0")
        self.expect_rejected("no node with that ID", "decommission", "n9")
        with self.cluster.load(writers=1):
            nodes += [self.add_node(3), self.add_node(4)]
            self.cluster.start(*nodes[3:])
            self.wait_balanced()
            for factor in (5, 3):
                self.ctl("placement", "set-replication-factor", str(factor))
                self.wait_balanced(factor)

            # n0 runs the active admin process, and also serves the command.
            self.decommission(nodes[0], via=nodes[0])
            self.wait_balanced()
            self.assertEqual(self.ctl("decommission", "n0")["state"], "removed")
            self.expect_rejected("already been removed", "decommission", "n0", "--cancel")
            self.ctl("placement", "set-replication-factor", "1", "--yes")
            for node in nodes[1:4]:
                self.decommission(node, via=nodes[4])
        self.wait_settled(factor=1)
        nodes[4].kill()
        nodes[4].start()
        self.cluster.wait_healthy()
        self.cluster.expect_acknowledged_writes()

    def test_ok_to_stop_postpones_moves_even_after_a_later_check_fails(self):
        nodes = self.create_cluster(3, *keys.settings(placement__stop_guard_ms=600000))
        self.cluster.wait_ok_to_stop(nodes[1])
        self.cluster.wait_ok_to_stop(nodes[2])
        self.ctl("ok-to-stop", "n9", status=2)
        self.cluster.start(self.add_node(3))
        self.wait_for_plan(lambda plan: plan["step_count"], "moves to be planned")

        # Each request starts another round of the placement loop.
        for _ in range(10):
            plan = self.ctl("placement")
            self.assertEqual((plan["postponed"], plan["nodes"][3]["replica_count"]), (True, 0))

    def test_new_node_is_ready_while_it_receives_replicas(self):
        # Stall the copies by forcing the use of snapshots and throttling them.
        nodes = self.create_cluster(3, *keys.settings(raft__retained_log_bytes=0,
                                                      raft__snapshot_rate_limit_bytes_per_s=1))
        for node in nodes:
            node.stop()
        self.cluster.start(*nodes)
        node = self.add_node(3).start()
        harness.wait_for(lambda: node.metric("shardhost_replicas"), "the first learner")
        node.kill()
        node.start()
        self.wait_for_plan(lambda plan: plan["step_count"], "the unfinished moves")

    @contextlib.contextmanager
    def killing_processes(self, nodes, kills):
        """Kills shardhosts and admin processes at random times, and appends them to `kills`."""
        stopping = threading.Event()
        rng = random.Random(harness.SEED + len(kills))

        def kill_repeatedly():
            while not stopping.wait(rng.uniform(0.5, 2.5)):
                # The first node runs the active admin process.
                node, role = rng.choice([(nodes[0], "admin"),
                                         *((node, "shardhost") for node in nodes)])
                node.kill_role(role)
                kills.append(role)
        thread = threading.Thread(target=kill_repeatedly)
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join()

    @harness.long_only("placement")
    def test_moves_converge_while_processes_are_killed(self):
        nodes = self.create_cluster(5)
        kills = []
        with self.cluster.load():
            while len(kills) < 50:
                with self.killing_processes(nodes, kills):
                    for factor in (5, 3):
                        self.ctl("placement", "set-replication-factor", str(factor))
                    self.ctl("decommission", "n4", "--no-wait")
                    self.wait_for_plan(lambda plan: plan["step_count"] < SHARDS // 3,
                                       "part of the decommission")
                    self.ctl("decommission", "n4", "--cancel")
                    self.ctl("placement", "plan", "--wait")
                self.cluster.wait_healthy()
                self.wait_balanced()
        self.cluster.expect_acknowledged_writes()


class DeadNodes(PlacementTest):
    def test_dead_node_is_replaced_after_a_pause_and_rejoins(self):
        victim = self.create_cluster(4, *keys.settings(placement__dead_after_ms=2000))[3]
        self.wait_settled()
        self.ctl("placement", "pause", "--for", "1h")
        self.wait_settled()
        before = self.cluster.replicas()
        victim.kill()
        self.wait_for_plan(lambda plan: "dead_node" in (step["reason"] for step in plan["steps"]),
                           "the node to be considered dead")
        self.cluster.write_every_shard()

        # Each request starts another round of the placement loop.
        for _ in range(5):
            self.assertTrue(all(step["queued"] for step in self.ctl("placement")["steps"]))
        harness.wait_for(lambda: self.cluster.replicas() == before, "an unchanged placement")
        self.assertEqual(operated_cluster.metric(self.cluster.nodes[0], "admin_placement_paused"),
                         1)

        self.ctl("placement", "resume")
        self.wait_settled()
        self.cluster.write_every_shard()
        victim.start()
        self.wait_balanced()
        self.cluster.wait_healthy()
        self.cluster.expect_acknowledged_writes()

    def test_stalled_decommission_is_explained_and_can_be_canceled(self):
        nodes = self.create_cluster(4)
        self.wait_settled()
        nodes[3].kill()
        command = [members.CTL, "decommission", "n2", "--addr", nodes[0].rpc_address]
        waiting = self.enterContext(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
        self.addCleanup(waiting.kill)
        self.assertRegex(waiting.stderr.readline(), r"^waiting: shard \w+ is blocked")
        self.expect_rejected("decommission is in progress",
                             "placement", "set-replication-factor", "4")
        self.ctl("decommission", "n2", "--cancel")
        self.assertIn("canceled", waiting.stderr.read())
        self.assertEqual(waiting.wait(), 1)
        self.cluster.expect_acknowledged_writes()

    def test_sole_voter_keeps_a_corrupt_log_while_the_replication_factor_rises(self):
        nodes = self.create_cluster(3, "--replication-factor", "1")
        self.cluster.write_every_shard(b"Q" * 500)

        # Without a third node, the new replicas remain learners.
        nodes[1].kill()
        self.ctl("placement", "set-replication-factor", "3", "--no-wait")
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
            self.ctl("placement", "pause")
            self.ctl("placement", "resume")
            self.cluster.expect_acknowledged_writes()
            self.cluster.start(*nodes[first:first + 2])
            self.cluster.wait_healthy()

    def test_new_cluster_tolerates_the_loss_of_a_zone(self):
        self.expect_zone_tolerance(self.create_cluster(6, zones="aabbcc"))

    def test_existing_cluster_converges_after_zones_are_assigned(self):
        nodes = self.create_cluster(6)
        for node, zone in zip(nodes, "aabbcc"):
            node.kill()
            node.flags += keys.settings(node__zone=zone)
        self.cluster.start(*nodes)
        self.expect_zone_tolerance(nodes)


if __name__ == "__main__":
    network.main()
