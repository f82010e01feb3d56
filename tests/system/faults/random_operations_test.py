"""Simulates an operator who replaces, adds and restarts nodes at random, under load and during
partial partitions. The operator waits only for `norikvctl ok-to-stop`. No acknowledged write may be
lost, and the cluster must be healthy and have balanced leaders at the end.

The seed is printed. Set NK_SEED to repeat the same operations and partitions, although their timing
will differ."""

import itertools
import random
import shutil
import time
import unittest

from support import harness, keys, network
from support.cluster import Cluster

STEPS = 30 if harness.LONG else 5
SHARDS = 60
NODES_MIN, NODES_MAX = 3, 5

# How long the operator tries a command during a partition before repairing the network.
PARTITION_TOLERANCE_S = 3


class RandomOperations(unittest.TestCase):
    def setUp(self):
        harness.print_replay_command()
        self.random = random.Random(harness.SEED)
        self.cluster = Cluster(
            self, *keys.settings(limits__request_timeout_ms=1000), size=NODES_MIN, shards=SHARDS,
            network=network.Network(self))
        self.cluster.bootstrap()
        self.cut_links = []

    def heal(self):
        while self.cut_links:
            network.heal(*self.cut_links.pop())

    def change_partition(self):
        """Heals the current partition and cuts up to two randomly chosen links."""
        self.heal()
        links = list(itertools.combinations(self.cluster.nodes, 2))
        for link in self.random.sample(links, self.random.choice((0, 1, 1, 2))):
            self.cut(*link)

    def cut(self, node, other):
        print(f"  cut the link between {node.node_id} and {other.node_id}", flush=True)
        network.cut(node, other)
        self.cut_links.append((node, other))

    def run_until_accepted(self, *words):
        """Retries a command through random running nodes until it succeeds. The partition is healed
        only if the cluster keeps rejecting the command."""
        deadline = time.monotonic() + PARTITION_TOLERANCE_S

        def accepted():
            if self.cut_links and time.monotonic() > deadline:
                print(f"  repair the network, because {words[0]} is rejected", flush=True)
                self.heal()
            node = random.choice(self.cluster.running())
            return self.cluster.ctl(*words, via=node).returncode == 0
        harness.wait_for(accepted, " ".join(words))

    def restart(self, node):
        self.run_until_accepted("ok-to-stop", node.node_id)
        self.assertEqual(node.stop(), 0, node.log_tail())
        self.start(node)

    def replace_disk(self, node):
        self.run_until_accepted("ok-to-stop", node.node_id)
        node.kill()
        shutil.rmtree(node.data_dir)
        self.start(node)

    def add_node(self, unreachable):
        """The new node may start without a link to one of the others."""
        node = self.cluster.add_node()
        if self.random.random() < 0.5:
            self.cut(node, unreachable)
        self.start(node)

    def replace_node(self, node):
        self.add_node(self.random.choice(self.cluster.nodes))
        self.remove_node(node)

    def remove_node(self, node):
        self.run_until_accepted("ok-to-stop", node.node_id)
        node.kill()
        self.run_until_accepted("remove", node.node_id)
        self.cluster.nodes.remove(node)

    def start(self, node):
        """Starts the node with the other nodes as its seeds, and does not wait for it."""
        seeds = [other for other in self.cluster.nodes if other is not node]
        node.flags = (*self.cluster.seed_flags(seeds), *self.cluster.flags)
        node.start(wait=False)

    def test_no_acknowledged_write_is_lost(self):
        cluster = self.cluster
        with cluster.load():
            for step in range(1, STEPS + 1):
                operations = [self.restart, self.replace_disk, self.replace_disk, self.replace_node]
                if len(cluster.nodes) < NODES_MAX:
                    operations.append(self.add_node)
                if len(cluster.nodes) > NODES_MIN:
                    operations.append(self.remove_node)
                operation, node = self.random.choice(operations), self.random.choice(cluster.nodes)
                print(f"step {step}: {operation.__name__} {node.node_id}", flush=True)
                self.change_partition()
                operation(node)
            self.heal()
            cluster.wait_healthy()

            # Shrink the cluster to three nodes, so that every node must have a replica of every
            # shard. With more nodes, leader balance would depend on replica rebalancing, which each
            # ok-to-stop request postpones for placement.stop_guard_ms (one minute by default).
            while len(cluster.nodes) > NODES_MIN:
                self.remove_node(self.random.choice(cluster.nodes))
        cluster.wait_healthy()
        cluster.wait_replicas_on(*cluster.nodes)
        cluster.wait_leaders_balanced()
        cluster.expect_acknowledged_writes()


if __name__ == "__main__":
    network.main()
