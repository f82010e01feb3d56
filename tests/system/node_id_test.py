"""A second node is started with the node_id of another one."""

import contextlib
import shutil
import time

import harness
import members


class SecondNode(members.Cluster):
    def setUp(self):
        super().setUp()
        self.first = self.nodes[2]
        self.second = harness.Node(harness.make_directory(f"{self._testMethodName}-second"),
                                   *self.first.flags, keep_ports=True)
        self.second.node_id = self.first.node_id
        self.addCleanup(self.second.kill)

    def expect_refused(self, process, words):
        self.assertEqual(process.wait_ended(), 78)
        self.assertEqual(process.log_path.read_text("utf-8").count(words), 1)

    def expect_refused_during_a_restart(self, process):
        self.assertEqual(self.first.stop(), 0)
        self.expect_refused(process.start(wait=False), "this data directory was refused")
        self.first.start()
        self.expect_only_members()
        self.expect_values(self.first)

    def test_it_is_refused_until_it_replaces_a_dead_node(self):
        self.expect_refused(self.second.start(wait=False), "node_id is already in use")
        self.expect_refused_during_a_restart(self.second)
        shutil.rmtree(self.second.data_dir)
        self.first.kill()
        self.nodes[2] = self.second.start()
        self.expect_only_members()
        self.expect_values(self.second)

    def test_it_is_refused_if_its_seeds_answer_late(self):
        with contextlib.ExitStack() as stack:
            for node in self.nodes:
                stack.enter_context(node.frozen("gossip"))
            self.second.start(wait=False)
            time.sleep(2.5)  # it takes the name after a second without an answer
        self.expect_refused(self.second, "node_id is already in use by a live node")
        self.expect_refused_during_a_restart(self.second)

    def test_the_same_with_a_container_for_each_role(self):
        roles = {role: harness.Role(harness.make_directory(f"second-{role}"), role,
                                    *self.first.flags, node_id=self.first.node_id)
                 for role in harness.ROLES}
        for process in roles.values():
            self.addCleanup(process.kill)
            process.start(wait=False)
        for process in roles.values():
            self.assertEqual(process.wait_ended(), 78, process.program)
            self.assertIn("node_id", process.log_tail(2))
        self.expect_refused_during_a_restart(roles["shardhost"])
        self.first.kill()
        for process in roles.values():
            shutil.rmtree(process.data_dir)
            process.start(wait=False)
        for process in roles.values():
            process.wait_ready()
        self.nodes[2] = roles["shardhost"]
        self.expect_only_members()
        self.expect_values(roles["gateway"])


if __name__ == "__main__":
    harness.main()
