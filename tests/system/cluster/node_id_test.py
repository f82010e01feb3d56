"""Tests starting a second node with a node_id that is already in use."""

import contextlib
import shutil
import time

from support import harness, members


class SecondNode(members.Test):
    def setUp(self):
        super().setUp()
        self.first = self.nodes[2]
        self.second = harness.Node(harness.make_directory(f"{self._testMethodName}-second"),
                                   *self.first.flags, keep_ports=True)
        self.second.node_id = self.first.node_id
        self.addCleanup(self.second.kill)

    def expect_rejected(self, process, words):
        self.assertEqual(process.wait_for_exit(), 78)
        self.assertEqual(process.log_path.read_text("utf-8").count(words), 1)

    def expect_rejected_during_a_restart(self, process):
        self.assertEqual(self.first.stop(), 0)
        self.expect_rejected(process.start(wait=False), "this data directory was rejected")
        self.first.start()
        self.expect_placement()
        self.expect_values(self.first)

    def test_duplicate_id_is_rejected_unless_it_replaces_a_dead_node(self):
        self.expect_rejected(self.second.start(wait=False), "node_id is already in use")
        self.expect_rejected_during_a_restart(self.second)
        shutil.rmtree(self.second.data_dir)
        self.first.kill()
        self.nodes[2] = self.second.start()
        self.expect_placement()
        self.expect_values(self.second)

    def test_duplicate_id_is_rejected_when_seeds_respond_late(self):
        with contextlib.ExitStack() as stack:
            for node in self.nodes:
                stack.enter_context(node.paused("gossip"))
            self.second.start(wait=False)
            # The node assumes that its ID is unused if its seeds do not respond within one second.
            time.sleep(2.5)
        self.expect_rejected(self.second, "node_id is already in use by a live node")
        self.expect_rejected_during_a_restart(self.second)

    def test_duplicate_id_is_rejected_when_roles_run_separately(self):
        roles = {role: harness.Role(harness.make_directory(f"second-{role}"), role,
                                    *self.first.flags, node_id=self.first.node_id)
                 for role in harness.ROLES}
        for process in roles.values():
            self.addCleanup(process.kill)
            process.start(wait=False)
        for process in roles.values():
            self.assertEqual(process.wait_for_exit(), 78, process.program)
            self.assertIn("node_id", process.log_tail(2))
        self.expect_rejected_during_a_restart(roles["shardhost"])
        self.first.kill()
        for process in roles.values():
            shutil.rmtree(process.data_dir)
            process.start(wait=False)
        for process in roles.values():
            process.wait_ready()
        self.nodes[2] = roles["shardhost"]
        self.expect_placement()
        self.expect_values(roles["gateway"])


if __name__ == "__main__":
    harness.main()
