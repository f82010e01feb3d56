"""Injects random faults into three nodes under load.

Processes are killed or paused, and nodes are silently partitioned. Most faults affect one node, but
some affect two. The workload and invariants come from support/history.py, and requests are sent to
the gateways round-robin.

The seed that selects the faults is printed. Set NK_SEED to use it again."""

import collections

from support import faults, harness, history, network
from support.cluster import Cluster

FAULTS = 300 if harness.LONG else 20


class Faults(history.HistoryTest):
    def setUp(self):
        self.nodes = Cluster(self, *self.FLAGS, shards=self.SHARDS,
                             network=network.Network(self)).start().nodes
        self.faults = faults.NodeFaults(self, self.nodes)
        self.rng = self.faults.rng

    def test_no_fault_loses_a_write_or_applies_it_twice(self):
        kinds = (self.faults.kill_process, self.faults.kill_process, self.faults.pause_process,
                 self.faults.kill_node, self.faults.stop_node, self.faults.isolate_node,
                 self.faults.cut_one_link, self.faults.kill_two_nodes)
        load = history.Load("ipv4:" + harness.addresses_of(self.nodes))
        outages = collections.defaultdict(list)
        load.start()
        try:
            self.wait_acknowledged(load, 300)
            for number in range(FAULTS):
                self.assertEqual(load.violations, [], f"before fault {number + 1}")
                kind = self.rng.choice(kinds)
                load.longest_gap = 0.0
                role = kind(self.rng.choice(self.nodes))
                before = load.longest_gap
                after = self.wait_acknowledged(load, self.rng.randrange(50, 200))
                name = kind.__name__ + (f" {role}" if role else "")
                outages[name].append(max(before, after))
                for node in self.nodes:
                    node.wait_ready()
        finally:
            load.finish()
        first = self.verify(load)
        for node in self.nodes:
            node.kill()
        for node in self.nodes:
            node.start(wait=False)
        for key, content in self.verify(load).items():
            if content != first[key]:
                # TCP may deliver a delayed request several seconds after a link has healed. A value
                # may therefore still change at this point, but only because of a write whose
                # outcome the client never learned.
                value, version = content
                self.assertIsNone(load.by_key[key][value].version, f"a restart changed {key}")
                self.assertGreater(version, first[key][1], f"a restart reverted {key}")
        self.report(load, outages)


if __name__ == "__main__":
    network.main()
