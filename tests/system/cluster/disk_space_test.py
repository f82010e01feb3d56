"""Checks that repairs and moves respect the disk space of the nodes.

Each node has its own small tmpfs file system."""

import itertools
import os
import shutil
import time

from support import harness, keys, namespaces, placement, sharding
from support.cluster import Cluster

MIB = 1 << 20


class DiskSpaceTest(placement.Test):
    def create_cluster(self, disks_mib, shards):
        flags = keys.settings(disk__reserve_bytes=0, raft__segment_bytes="4MiB",
                              lsm__write_buffer_total_bytes="16MiB", lsm__memtable_bytes="4MiB")
        self.cluster = Cluster(self, *flags, size=len(disks_mib), shards=shards)
        for node, mib in zip(self.cluster.nodes, disks_mib):
            namespaces.mount_tmpfs(self, node.data_dir, f"{mib}m")
        nodes = self.cluster.bootstrap()
        self.wait_settled()
        return nodes

    def wait_for_status(self, text):
        harness.wait_for(lambda: text in self.cluster.ctl("status").stdout,
                         f"the status to contain {text!r}")


class BlockedRepair(DiskSpaceTest):
    def test_a_repair_that_does_not_fit_is_blocked_until_a_node_is_added(self):
        *survivors, failed = self.create_cluster([64] * 4, shards=16)
        self.wait_for_status("space   the replicas of any one node would fit")
        for shard in list(range(16)) * 14:
            self.cluster.create(shard, os.urandom(MIB // 4))
        self.wait_for_status("too little disk space to repair the loss of a node")
        self.assertGreater(max(node.metric("admin_placement_capacity_shortfall_bytes", "admin")
                               for node in self.cluster.nodes), 0)

        self.wait_settled()
        self.cluster.stop(failed)
        self.cluster.remove(failed)
        self.wait_for_plan(lambda plan: not plan["step_count"] and
                           [each["reason"] for each in plan["blocked_counts"]] == ["no_space"],
                           "the repair to stop")
        self.wait_for_status("have too little disk space\n        Add a node")
        self.cluster.write_every_shard()

        # A node that restarts must not wait for the blocked repair before it becomes ready.
        self.assertEqual(survivors[0].stop(), 0)
        self.cluster.start(survivors[0])

        added = self.cluster.add_node(seeds=survivors)
        namespaces.mount_tmpfs(self, added.data_dir, "256m")
        self.cluster.start(added)
        self.wait_settled()
        self.cluster.wait_healthy()
        self.cluster.expect_acknowledged_writes()


class UnequalDisks(DiskSpaceTest):
    @harness.long_only("unequal-disks")
    def test_the_cluster_accepts_writes_until_it_is_70_percent_full(self):
        disks_mib = [256, 256, 256, 128, 128]
        nodes = self.create_cluster(disks_mib, shards=64)

        # Four shards receive ten times as much data as each of the others. The values are
        # incompressible, and only they count toward the 70%. cluster.put fails on DISK_FULL.
        tags = sharding.one_key_per_shard(64)
        large = self.rng.sample(sorted(tags), 4)
        shards = sorted(tags) + large * 9
        self.rng.shuffle(shards)
        value_bytes = 64 << 10
        count = int(0.7 * sum(disks_mib) * MIB / 3 / value_bytes) + 1
        for number, shard in zip(range(count), itertools.cycle(shards)):
            self.cluster.put(f"%7B{tags[shard].decode()}%7D{number}", os.urandom(value_bytes))

            # Even the smallest real disk takes longer to fill than a replica takes to move.
            time.sleep(0.005)
        sizes = sorted(shard["bytes"] for shard in self.cluster.json("shards")["shards"])
        self.assertGreater(sizes[-4], 8 * sizes[len(sizes) // 2])

        # The plan must stay empty for several of the planner's idle intervals.
        plan = self.wait_settled()
        moves = sum(node.metric("shardhost_replica_moves_total") for node in nodes)
        for _ in range(15):
            time.sleep(1)
            self.assertTrue(placement.is_idle(plan := self.cluster.json("placement", "plan")), plan)
        self.assertEqual(sum(node.metric("shardhost_replica_moves_total") for node in nodes), moves)
        usage = [shutil.disk_usage(node.data_dir) for node in nodes]
        print(f"{moves:.0f} moves; disk usage:",
              *(f"{each.used / each.total:.0%}" for each in usage))
        self.assertFalse(any(node["above_watermark"] for node in plan["nodes"]), plan)
        self.cluster.wait_healthy()
        self.cluster.expect_acknowledged_writes()


if __name__ == "__main__":
    namespaces.main()
