"""Checks that repairs and moves respect the disk space of the nodes.

Each node has its own small tmpfs file system."""

import contextlib
import itertools
import os
import shutil
import subprocess
import threading
import time

from support import harness, keys, namespaces, placement, sharding
from support.cluster import Cluster

MIB = 1 << 20


class DiskSpaceTest(placement.Test):
    def create_cluster(self, disks_mib, shards, **settings):
        flags = keys.settings(**{
            "disk__reserve_bytes": 0, "raft__segment_bytes": "4MiB",
            "lsm__write_buffer_total_bytes": "16MiB", "lsm__memtable_bytes": "4MiB", **settings})
        self.cluster = Cluster(self, *flags, size=len(disks_mib), shards=shards)
        for node, mib in zip(self.cluster.nodes, disks_mib):
            namespaces.mount_tmpfs(self, node.data_dir, f"{mib}m")
        nodes = self.cluster.bootstrap()
        self.wait_settled(min(3, len(nodes)))
        return nodes

    def flush(self):
        harness.wait_for(lambda: self.cluster.ctl("flush", "--all").returncode == 0, "a flush")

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


class EqualDisks(DiskSpaceTest):
    """Three equal disks that still accept writes can be repaired without a larger disk.

    Each test fills the disks to a percentage, evenly or with 80% of the data in one shard."""

    SHARDS = 16
    VALUE_BYTES = MIB // 4

    def fill_disks(self, disk_mib, percent, skewed):
        self.disk_mib = disk_mib

        # A compaction needs space for several tables, so they must be smaller than the reserve.
        self.nodes = self.create_cluster([disk_mib] * 3, self.SHARDS, raft__retained_log_bytes=0,
                                         raft__entry_cache_bytes="1MiB", lsm__table_bytes="1MiB",
                                         lsm__memtable_bytes="1MiB")
        tags = sharding.one_key_per_shard(self.SHARDS)
        shards = list(range(self.SHARDS)) + [0] * (4 * self.SHARDS - 5) * skewed
        count = disk_mib * MIB * percent // 100 // self.VALUE_BYTES
        self.keys = [(shard, f"%7B{tags[shard].decode()}%7D{number:05}")
                     for number, shard in zip(range(count), itertools.cycle(shards))]
        self.write(key for _, key in self.keys)
        self.flush()

        # Compactions may use the reserve, whereas the repair must not.
        harness.wait_for(
            lambda: not any(node.metric("lsm_compaction_debt_bytes") for node in self.nodes),
            "the compactions to finish")
        self.cluster.wait_healthy()

    def write(self, names):
        harness.concurrently(lambda key: self.cluster.put(key, os.urandom(self.VALUE_BYTES)),
                             list(names), 4)

    def replace_disk(self, node):
        node.kill()
        subprocess.run(["umount", "--lazy", node.data_dir], check=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={self.disk_mib}m", "nk-test",
                        node.data_dir], check=True)

    def reset_store(self, node):
        node.kill()
        max(node.data_dir.glob("raft/*.log")).unlink()

    def miss_writes(self, node):
        """Overwrites a key of each shard, which exceeds the entry cache of the leaders."""
        node.kill()
        self.write(dict(self.keys).values())

    def check_repair(self, fault):
        node = self.nodes[2]
        self.cluster.wait_ok_to_stop(node)
        fault(node)
        self.cluster.write_every_shard()
        free_bytes = []
        finished = threading.Event()

        def sample_disks():
            while not finished.wait(0.01):
                free_bytes.extend((shutil.disk_usage(each.data_dir).free, each.node_id)
                                  for each in self.nodes)

        logged = [len(each.log()) for each in self.nodes]
        sampler = threading.Thread(target=sample_disks)
        sampler.start()
        try:
            node.start(wait=False)
            self.cluster.wait_healthy()
            self.wait_settled()
            self.cluster.wait_ok_to_stop(self.nodes[0])
        finally:
            finished.set()
            sampler.join()
        self.assertGreater(node.metric("shardhost_snapshots_installed_total"), 0)
        for each, offset in zip(self.nodes, logged):
            self.assertEqual(each.log_fields("disk full; rejecting puts", offset), [])
        reserve_bytes = min(64, self.disk_mib // 8) * MIB
        self.assertGreater(min(free_bytes)[0], reserve_bytes // 2, min(free_bytes))

        # The repaired node is now required for every quorum.
        self.nodes[0].kill()
        self.cluster.write_every_shard()
        self.cluster.expect_acknowledged_writes()


def add_repair_test(cls, disk_mib, percent, skewed, fault, decorate=lambda test: test):
    def test(self):
        self.fill_disks(disk_mib, percent, skewed)
        self.check_repair(getattr(self, fault))
    shape = "one_large_shard" if skewed else "equal_shards"
    setattr(cls, f"test_{fault}_at_{percent}_percent_with_{shape}", decorate(test))


class SmallRepairs(EqualDisks):
    """An eighth of a small disk is reserved, so 83% is nearly the most that accepts writes."""


class RepairMatrix(EqualDisks):
    """A disk must have at least 640 MiB to accept writes when it is 89% full."""


for FAULT in ("replace_disk", "reset_store", "miss_writes"):
    add_repair_test(SmallRepairs, 128, 83 if FAULT == "replace_disk" else 60, True, FAULT)
    for PERCENT, SKEWED in itertools.product((45, 60, 89), (False, True)):
        add_repair_test(RepairMatrix, 768 if PERCENT > 80 else 256, PERCENT, SKEWED, FAULT,
                        harness.long_only("repair-space"))


class Restores(DiskSpaceTest):
    @staticmethod
    def size_mib(node, pattern):
        total = 0
        for path in node.data_dir.glob(pattern):
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_size / MIB
        return total

    def test_a_restore_fills_no_disk_and_can_shrink_a_full_one(self):
        node, = self.create_cluster([64], 4, backup__target=harness.make_directory("backups"))
        self.cluster.write_every_shard()
        small = self.cluster.back_up()
        for _ in range(40):
            self.cluster.create(0, os.urandom(MIB // 2))
        large = self.cluster.back_up()

        def fill_disk(values_mib, free_mib):
            self.flush()

            # Files that the node deletes later would add to the free space.
            harness.wait_for(lambda: self.size_mib(node, "raft/*.log") < 1.5 and
                             not node.metric("lsm_compaction_debt_bytes") and
                             self.size_mib(node, "lsm/shard-0/*.sst") < values_mib + 0.25,
                             "the obsolete log segments and tables to be deleted")
            filler = node.data_dir / "filler"
            filler.unlink(missing_ok=True)
            filler.write_bytes(bytes(shutil.disk_usage(node.data_dir).free - free_mib * MIB))
            harness.wait_for(lambda: abs(node.metric("disk_free_bytes") / MIB - free_mib) < 2,
                             "the disk to be measured")

        fill_disk(20, 5)
        harness.wait_for(lambda: node.log_fields("disk full; rejecting puts"), "a full disk")
        result = self.cluster.ctl("restore", small, "--shards", "0", "--replace", "--yes")
        self.assertEqual(result.returncode, 0, result.stderr)

        fill_disk(0, 16)
        for words in (("--shards", "0", "--replace", "--yes"), ("--prefix", "")):
            result = self.cluster.ctl("restore", large, *words)
            self.assertNotEqual(result.returncode, 0)
            self.assertIn("DISK_FULL", result.stdout + result.stderr)
            self.cluster.write_every_shard()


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
