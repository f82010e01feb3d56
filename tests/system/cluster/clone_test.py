"""Tests nodes that are cloned or whose data directory is restored from an earlier copy."""

import contextlib
import shutil

from support import harness, members

EXIT_CONFIGURATION = 78


class Copies(members.Test):
    def setUp(self):
        super().setUp()
        self.victim = self.nodes[-1]

    def snapshot(self, node, name):
        """Returns a crash-consistent copy of the node's data directory."""
        copy = harness.make_directory(f"{self._testMethodName}-{name}") / "data"
        with contextlib.ExitStack() as stack:
            if node.process is not None:
                for role in harness.ROLES:
                    stack.enter_context(node.paused(role))
            shutil.copytree(node.data_dir, copy, ignore=shutil.ignore_patterns("run"))
        return copy

    @staticmethod
    def restore(node, copy):
        shutil.rmtree(node.data_dir)
        shutil.copytree(copy, node.data_dir)

    def overwrite_values(self, value):
        for key in list(self.cluster.acknowledged):
            self.cluster.put(key, value)

    def expect_in_quorum(self, node):
        """Checks that `node` counts toward the quorum by writing while another node is stopped."""
        other = self.nodes[1]
        self.assertEqual(other.stop(), 0)
        self.overwrite_values("needs the victim")
        self.expect_values(node)
        other.start()

    def expect_fenced(self, node):
        harness.wait_for(lambda: node.readyz_state() == "store-fenced", "the store to be fenced")
        self.assertIn(b"empty data directory", node.http("shardhost", "GET", "/readyz").body)
        self.assertEqual(node.metric("shardhost_store_fenced"), 1)
        harness.wait_for(lambda: "store fenced" in node.log_path.read_text("utf-8"), "the log line")


class Clones(Copies):
    def make_clone(self):
        clone = harness.Node(self.snapshot(self.victim, "clone").parent, *self.victim.flags,
                             keep_ports=True)
        clone.node_id = self.victim.node_id
        self.addCleanup(clone.kill)
        return clone

    def expect_original_unaffected(self):
        self.assertEqual(self.victim.metric("shardhost_store_fenced"), 0)
        self.expect_in_quorum(self.victim)
        self.assertEqual(self.victim.stop(), 0)
        self.victim.start()
        self.expect_in_quorum(self.victim)

    def test_restarting_clone_does_not_displace_the_original(self):
        clone = self.make_clone()
        for _ in range(5):
            self.assertEqual(clone.start(wait=False).wait_for_exit(), EXIT_CONFIGURATION)
        self.expect_original_unaffected()

    def test_clone_that_gossip_does_not_reject_exits_and_stays_rejected(self):
        clone = self.make_clone()
        with contextlib.ExitStack() as stack:
            for node in self.nodes:
                stack.enter_context(node.paused("gossip"))
            self.assertEqual(clone.start(wait=False).wait_for_exit(), EXIT_CONFIGURATION)
        self.assertIn("is a copy of a running node", clone.log_path.read_text("utf-8"))
        self.assertTrue(any("another process with the same store ID is alive"
                            in node.log_path.read_text("utf-8") for node in self.nodes[:2]))
        self.assertGreater(sum(node.metric("norikv_frames_dropped_total", reason="unadmitted")
                               for node in self.nodes[:2]), 0)

        self.assertEqual(self.victim.stop(), 0)
        self.assertEqual(clone.start(wait=False).wait_for_exit(), EXIT_CONFIGURATION)
        self.victim.start()
        self.expect_original_unaffected()


class Rollbacks(Copies):
    def test_snapshot_of_a_running_node_is_fenced_until_the_node_is_wiped(self):
        copy = self.snapshot(self.victim, "snapshot")
        self.expect_in_quorum(self.victim)
        self.victim.kill()
        self.restore(self.victim, copy)
        self.expect_fenced(self.victim.start(wait=False))
        self.expect_values(self.victim)
        harness.wait_for(lambda: "empty data directory" in self.run_ctl("status")[1],
                         "norikvctl status to report the remedy")
        self.assertEqual(self.run_ctl("status")[0], 1)
        self.assertNotIn("no working link", self.run_ctl("status")[1])
        self.assertNotEqual(self.run_ctl("ok-to-stop", self.nodes[1].node_id)[0], 0)

        # The store must remain fenced and keep its files even if no peer is running to report that
        # its data was rolled back.
        for node in self.nodes:
            self.assertEqual(node.stop(), 0)
        self.expect_fenced(self.victim.start(wait=False))
        self.assertFalse((self.victim.data_dir / "lost").exists())
        for path in (copy / "raft").glob("*.log"):
            self.assertTrue((self.victim.data_dir / "raft" / path.name).exists())

        self.assertEqual(self.victim.stop(), 0)
        shutil.rmtree(self.victim.data_dir)
        harness.start_all(*self.nodes)
        self.expect_placement()
        self.expect_values(self.victim)

    def test_copy_of_a_stopped_node_is_fenced_after_its_incarnation_has_caught_up(self):
        self.assertEqual(self.victim.stop(), 0)
        copy = self.snapshot(self.victim, "snapshot")
        self.victim.start()
        for node in reversed(self.nodes):
            self.assertEqual(node.stop(), 0)
        self.restore(self.victim, copy)
        for _ in range(3):
            self.victim.start(wait=False)
            harness.wait_for(lambda: self.victim.readyz_state() not in (None, "starting"),
                             "the shardhost to start")
            self.assertEqual(self.victim.stop(), 0)
        for node in self.nodes:
            node.start(wait=False)
        self.expect_fenced(self.victim)
        self.expect_values(self.nodes[0])

    def test_all_nodes_can_be_restored_from_copies_taken_while_all_were_stopped(self):
        for node in self.nodes:
            self.assertEqual(node.stop(), 0)
        copies = [self.snapshot(node, node.node_id) for node in self.nodes]
        for node in self.nodes:
            node.start(wait=False)
        self.cluster.put("after-the-copies", "lost")
        del self.cluster.acknowledged["after-the-copies"]
        for node in self.nodes:
            node.kill()
        for node, copy in zip(self.nodes, copies):
            self.restore(node, copy)
            node.start(wait=False)
        for node in self.nodes:
            node.wait_ready()
        self.expect_values(self.victim)
        self.expect_in_quorum(self.victim)


class OnlyVoter(Copies):
    COUNT = 2

    def test_fenced_voter_leads_no_shard_and_may_not_be_wiped(self):
        voter, learner = self.nodes
        self.assertEqual(voter.stop(), 0)
        copy = self.snapshot(voter, "snapshot")
        voter.start()
        self.overwrite_values("after the snapshot")
        self.assertEqual(voter.stop(), 0)
        self.restore(voter, copy)
        self.expect_fenced(voter.start(wait=False))
        self.cluster.default_via = self.nodes.index(learner)
        harness.wait_for(lambda: not self.cluster.leaders(), "the view to list no leaders")
        self.assertEqual(self.run_ctl("shards")[0], 1)
        self.assertEqual(self.run_ctl("ok-to-stop", voter.node_id)[0], 1)


if __name__ == "__main__":
    harness.main()
