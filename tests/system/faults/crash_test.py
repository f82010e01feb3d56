"""Repeatedly kills random processes, or all processes at once, with SIGKILL under load.

The workload and its invariants are described in support/history.py.

The seed that selects the victims and the timing is printed. Set NK_SEED to use it again.

The interval between kills is measured in acknowledged writes rather than in time."""

import collections
import random

from support import harness, history

KILLS = 200 if harness.LONG else 8
VICTIMS = ("gateway", "shardhost", "shardhost", "gossip", "admin", "server", "all")


class Crash(history.HistoryTest):
    def setUp(self):
        harness.print_replay_command()
        self.rng = random.Random(harness.SEED)
        self.node = harness.Node(harness.make_directory("node"), *self.FLAGS,
                                 "--total-shards", str(self.SHARDS), keep_ports=True)
        self.addCleanup(self.node.kill)
        self.node.start()

    def kill_one(self):
        """Kills a random victim, restarts the node if its supervisor died, and returns the
        victim."""
        victim = self.rng.choice(VICTIMS)
        if victim == "all":
            self.node.kill()
        elif victim == "server":
            self.node.kill_launcher()
        else:
            harness.wait_for(lambda: self.node.kill_role(victim), f"{victim} to run")
        if self.node.process is None:
            self.node.start(wait=False)
        return victim

    def test_kills_lose_nothing_and_apply_nothing_twice(self):
        load = history.Load(self.node.rpc_address)
        outages = collections.defaultdict(list)
        load.start()
        try:
            self.wait_acknowledged(load, 300)
            for number in range(KILLS):
                self.assertEqual(load.violations, [], f"before kill {number + 1}")
                self.assertIsNone(self.node.process.poll(), self.node.log_tail())
                victim = self.kill_one()
                outages[victim].append(
                    self.wait_acknowledged(load, self.rng.randrange(50, 400)))
        finally:
            load.finish()
        self.node.wait_ready()
        first = self.verify(load)
        self.node.kill()
        self.node.start()
        self.assertEqual(self.verify(load), first, "the data changed after a restart")
        self.report(load, outages)


if __name__ == "__main__":
    harness.main()
