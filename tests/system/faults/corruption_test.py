"""Tests a node that starts with corrupt or missing files. The node must not return incorrect data
or lose writes, and must repair itself automatically.

In each round of random corruption, the node is killed during its repair. Every other round also
restarts a second node."""

import json
import os
import random
import shutil
import subprocess
import time

from support import harness, members

ROUNDS = 50 if harness.LONG else 2


class ThreeNodes(members.Test):
    FLAGS = ("--set", "lsm.memtable_bytes=65536")

    def setUp(self):
        super().setUp()
        self.rng = random.Random(ROUNDS)
        # Write enough data to flush SSTables.
        for i in range(200):
            self.cluster.put(f"long{i}", f"{i}" * 2000)

    def files(self, node, pattern):
        return sorted(path for path in node.data_dir.glob(pattern) if path.stat().st_size > 0)

    def corrupt_and_recover(self, pattern, corrupt, restart_second=False, kill_during_repair=False):
        """Kills a random node, applies `corrupt` to one of its files, and checks the recovery."""
        node = self.rng.choice(self.nodes)
        node.kill()
        path = self.rng.choice(self.files(node, pattern))
        corrupt(path)
        self.cluster.put("meanwhile", f"{path.name} of {node.node_id}")
        if restart_second:
            second_node = next(each for each in self.nodes if each is not node)
            second_node.kill()
            second_node.start(wait=False)
        node.start(wait=False)
        if kill_during_repair:
            time.sleep(self.rng.uniform(0, 2))
            node.kill()
            node.start(wait=False)
        node.wait_ready()
        if restart_second:
            second_node.wait_ready()
        self.expect_placement()
        self.expect_values(node)

    def expect_removed(self):
        """Waits for the data in lost/ to be deleted, which happens once the repair is complete."""
        harness.wait_for(lambda: not any((node.data_dir / "lost").exists() for node in self.nodes),
                         "lost/ to be deleted")

    def flip(self, path):
        harness.flip_random_bit(path, self.rng)

    def test_recovers_from_corrupt_or_missing_table_or_manifest(self):
        for pattern in ("lsm/shard-*/*.sst", "lsm/shard-*/manifest*"):
            for corrupt in (self.flip, os.unlink):
                with self.subTest(pattern=pattern, corrupt=corrupt.__name__):
                    self.corrupt_and_recover(pattern, corrupt)

    def test_corrupt_table_is_replaced_without_client_reads(self):
        node = self.nodes[2]
        harness.wait_for(lambda: node.metric("lsm_sstable_count") > 0, "a table")
        self.assertEqual(node.stop(), 0)
        for table in self.files(node, "lsm/shard-*/*.sst"):
            self.flip(table)
        node.start(wait=False)
        harness.wait_for(lambda: "scrubbing" in node.log_path.read_text("utf-8"),
                         "the corruption to be detected")
        harness.wait_for(lambda: node.metric("shardhost_snapshots_installed_total") > 0, "a repair")
        self.expect_values(node)

    def test_recovers_from_corrupt_or_missing_log(self):
        for corrupt in (self.flip, os.unlink, lambda path: shutil.rmtree(path.parent)):
            with self.subTest(corrupt=corrupt.__name__):
                self.corrupt_and_recover("raft/*.log", corrupt)
        self.expect_removed()

    def test_new_stores_reject_the_logs_of_their_predecessors(self):
        for node in self.nodes:
            self.assertEqual(node.stop(), 0)
        for node in self.nodes:
            (node.data_dir / "raft").rename(node.directory / "unmounted")
            node.start(wait=False)
        for node in self.nodes:
            harness.wait_for(lambda node=node: node.readyz_state() == "joining", "a new store")
        warning = "n0, n1 and n2 have new stores\n        Keep their previous disks"
        harness.wait_for(lambda: warning in self.run_ctl("status")[1],
                         "status to report that the previous stores are needed")
        status, output = self.run_ctl("shards", "--json")
        self.assertEqual((status, [shard["leader"] for shard in json.loads(output)["shards"]]),
                         (1, [""] * members.SHARDS))
        node = self.nodes[0]
        self.assertEqual(node.stop(), 0)
        shutil.rmtree(node.data_dir / "raft")
        (node.directory / "unmounted").rename(node.data_dir / "raft")
        self.assertEqual(node.start(wait=False).wait_for_exit(), 78)
        self.assertRegex(node.log_path.read_text("utf-8"), "belong to different stores.*--salvage")
        subprocess.run([*node.command(), "--salvage"], check=True, stdout=subprocess.DEVNULL)
        node.start(wait=False)
        harness.wait_for(lambda: node.readyz_state() == "joining", "a new store")

    def test_corrupt_last_entry_is_recovered_from_its_only_other_copy(self):
        self.corrupt_last_write(lambda log: log.replace(b"very last", b"very lost"))

    def test_truncated_log_tail_is_recovered_from_its_only_other_copy(self):
        self.corrupt_last_write(lambda log: log[:log.index(b"very last") // 4096 * 4096])

    def corrupt_last_write(self, change):
        other, offline, corrupted = self.nodes
        offline.kill()
        # Write every key to ensure that all elections have finished.
        for i in range(members.KEYS):
            self.cluster.put(f"key{i}", "second")
        self.cluster.put("key0", "the very last value")
        corrupted.kill()
        other.kill()
        newest = self.files(corrupted, "raft/*.log")[-1]
        self.assertIn(b"very last", newest.read_bytes())
        newest.write_bytes(change(newest.read_bytes()))
        offline.start(wait=False)
        corrupted.start(wait=False)
        harness.wait_for(lambda: (corrupted.data_dir / "lost").exists(),
                         "the corruption to be detected")
        other.start()
        corrupted.wait_ready()
        self.expect_values(corrupted)

    def test_recovers_from_corrupt_or_missing_metadata(self):
        def truncate(path):
            os.truncate(path, 5000)
        for corrupt in (truncate, os.unlink):
            with self.subTest(corrupt=corrupt.__name__):
                self.corrupt_and_recover("meta/shardhost/data.mdb", corrupt)
        self.expect_removed()

    def test_status_reports_failure_and_repair(self):
        def wait_for_status(*lines):
            harness.wait_for(lambda: all(line in self.run_ctl("status")[1] for line in lines),
                             f"status to report {lines}")
        wait_for_status("risk    any one node may fail without a loss of quorum")
        node = self.nodes[2]
        node.kill()
        wait_for_status(
            f"in use of {members.SHARDS}, all under-replicated",
            "n2 is not reporting", "all shards are under-replicated",
            "risk    if a node fails now, all shards may become unavailable")
        shutil.rmtree(node.data_dir)
        node.start(wait=False)
        node.wait_ready()
        wait_for_status("health  healthy", "risk    any one node may fail without a loss of quorum")

    @staticmethod
    def wipe(path):
        shutil.rmtree(next(parent for parent in path.parents if parent.name == "data"))

    def test_recovers_from_random_corruption_while_another_node_restarts(self):
        patterns = ("lsm/shard-*/*.sst", "lsm/shard-*/manifest*", "raft/*.log", "raft/*.log",
                    "meta/*/data.mdb")
        for number in range(ROUNDS):
            pattern = self.rng.choice(patterns)
            corrupt = self.rng.choice((self.flip, self.flip, os.unlink, self.wipe))
            with self.subTest(number=number, pattern=pattern, corrupt=corrupt.__name__):
                self.corrupt_and_recover(pattern, corrupt, restart_second=number % 2 == 0,
                                         kill_during_repair=True)


if __name__ == "__main__":
    harness.main()
