"""Tests moving replicas between nodes with norikvctl, including when a node crashes during a
move."""

import random
import subprocess
import time

from support import harness, members, norikvctl

# The number of moves during which a random node is killed.
MOVES = 50 if harness.LONG else 3


class FourNodes(members.Test):
    COUNT = 4

    def test_moves_a_replica_to_another_node_and_back(self):
        for leads in (False, True):
            origin, target = self.pick_source_and_target(1, leads)
            for source, to in ((origin, target), (target, origin)):
                self.assertEqual(self.run_ctl("move", "1", source, to), (0, "OK\n"))
                self.expect_placement()
                self.assertIn(to, self.cluster.replicas()[1])
                self.assertNotIn(source, self.cluster.replicas()[1])
        for node in self.nodes:
            self.expect_values(node)

    def test_transfers_leadership_to_a_node_without_a_replica(self):
        _, target = self.pick_source_and_target(1)
        self.assertEqual(self.run_ctl("transfer", "1", target), (0, "OK\n"))
        self.expect_placement()
        self.assertIn(target, self.cluster.replicas()[1])

    def test_rejects_invalid_moves(self):
        origin, target = self.pick_source_and_target(1)
        other = next(node for node in self.cluster.replicas()[1] if node != origin)
        for words, message in (((origin, other), "already has a replica of the shard"),
                               ((target, target), "source node has no replica"),
                               ((origin, "n9"), "unknown node: n9")):
            code, out = self.run_ctl("move", "1", *words)
            self.assertEqual(code, 1, out)
            self.assertIn(message, out)

    def test_node_crash_during_a_move_loses_no_data(self):
        rng = random.Random(MOVES)
        for number in range(MOVES):
            shard = rng.randrange(members.SHARDS)
            origin, target = self.pick_source_and_target(shard, leads=rng.random() < 0.5)
            moving = norikvctl.start(self, self.nodes[0].endpoint, "move", str(shard), origin,
                                     target, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
            self.cluster.put(f"key{number % members.KEYS}", f"value{number}")
            time.sleep(rng.random() * 0.3)
            dead = rng.choice(self.nodes)
            dead.kill()
            self.cluster.put(f"key{number % members.KEYS}", f"again{number}")
            dead.start()
            moving.communicate(timeout=harness.TIMEOUT_S)
            self.expect_placement()
        for node in self.nodes:
            self.expect_values(node)


if __name__ == "__main__":
    harness.main()
