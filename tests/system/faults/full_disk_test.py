"""Tests behavior on a full disk. Space used by deleted, expired and overwritten values must be
reclaimed automatically, including after a restart, and a read-only node must be able to restart.

The disks are small tmpfs file systems. A long test repeats every case on ext4, XFS and btrfs, which
requires root."""

import os
import sys
import unittest

import grpc

from support import clients, disks, harness, namespaces

# The exit status and the first line of `norikvctl status`. The exit status alone does not identify
# a full disk, because every other degraded condition also causes status 1.
HEALTHY_STATUS = (0, "health  healthy")
DISK_FULL_STATUS = (1, "health  degraded: disk-full")


class FullDisk(unittest.TestCase):
    # The sizes of the disk, the reserve, the log segments and the values are multiplied by this.
    SCALE = 1

    def mount(self, directory, mib):
        namespaces.mount_tmpfs(self, directory, f"{mib}m")

    def start(self, disk_mib, *flags, reserve_mib=16, segment_mib=None):
        directory = harness.make_directory(self.id().split(".", 1)[-1])
        self.mount(directory / "data", disk_mib * self.SCALE)
        self.value = os.urandom(100000 * self.SCALE)
        flags += ("--set", f"disk.reserve_bytes={reserve_mib * self.SCALE}MiB")
        if segment_mib is not None:
            flags += ("--set", f"raft.segment_bytes={segment_mib * self.SCALE}MiB")
        self.node = harness.Node(directory, *flags)
        self.addCleanup(self.node.kill)
        return self.node.start()

    def call(self, method, key, body=None):
        return self.node.http("gateway", method, f"/kv/{key}", body).status

    def fill(self, query="", count_max=sys.maxsize):
        """Writes until the disk is full and returns the number of accepted puts."""
        count = 0
        while count < count_max:
            status = harness.wait_for(lambda: self.put_unless_overloaded(f"k{count}{query}"),
                                      "the node to stop throttling puts", 30)
            if status != 200:
                self.assertEqual(status, 507)
                return count
            count += 1
        return count

    def put_unless_overloaded(self, key):
        status = self.call("PUT", key, self.value)
        return None if status == 429 else status

    def expect_free_space(self):
        harness.wait_for(lambda: self.call("PUT", "x", self.value) == 200, "a put to succeed", 60)

    def test_deletes_free_space(self):
        self.start(96, segment_mib=8)
        for restart in (False, True):
            for i in range(self.fill()):
                # A delete is accepted although its idempotency record takes space.
                response = self.node.http("gateway", "DELETE", f"/kv/k{i}", None,
                                          {"Idempotency-Key": f"{restart}/{i}"})
                self.assertEqual(response.status, 200)
            if restart:
                self.assertEqual(self.node.stop(), 0)
                self.node.start()
            self.expect_free_space()

    def test_deletes_free_space_without_a_reserve(self):
        node = self.start(64, reserve_mib=0)
        for i in range(self.fill()):
            self.assertEqual(self.call("DELETE", f"k{i}"), 200)
        self.expect_free_space()
        self.fill()
        self.assertEqual(node.stop(), 0)

    def test_half_of_one_large_shard_is_deleted(self):
        """Compactions must rewrite the remaining half, which is larger than the free space."""
        self.start(96, "--total-shards", "1", segment_mib=8)
        self.put_all(range(700))
        for i in range(0, 700, 2):
            self.assertEqual(self.call("DELETE", f"k{i}"), 200)
        self.put_all(range(0, 600, 2))

    def put_all(self, numbers):
        """Writes the keys, retrying each put until enough space has been reclaimed."""
        for i in numbers:
            harness.wait_for(lambda i=i: self.call("PUT", f"k{i}", self.value) == 200,
                             f"a put of k{i} to succeed", 60)

    def test_puts_are_accepted_until_live_data_fills_the_disk(self):
        """The 128 MiB log segments must release their space before the disk counts as full."""
        self.start(200, reserve_mib=40)
        self.assertGreater(self.fill() * len(self.value), 0.9 * (160 << 20) * self.SCALE)

    def test_expiry_frees_space(self):
        self.start(96, segment_mib=8)
        # Write at most twice the disk size, because expiry may free space as fast as it is used.
        self.fill("?ttl_ms=3000", 2000)
        self.expect_free_space()

    def test_overwrites_free_space(self):
        """Writes twice the disk size to ten keys."""
        self.start(64, "--total-shards", "1", segment_mib=8)
        self.put_all(i % 10 for i in range(1300))

    def test_read_only_node_restarts(self):
        node = self.start(64, reserve_mib=0)
        self.assertEqual(self.call("PUT", "k", b"value"), 200)
        other = node.data_dir / "other"
        for _ in range(3):
            disks.fill(other)
            self.assertEqual(node.stop(), 0)
            disks.fill(other)
            node.start()
            self.assertEqual(node.http("gateway", "GET", "/kv/k").body, b"value")

    def test_puts_are_rejected_while_gets_and_deletes_succeed(self):
        node = self.start(64)
        with clients.channel(node.rpc_address) as channel:
            client = clients.StubClient(channel)
            client.put(key=b"a", value=b"1")
            client.put(key=b"b", value=b"1")
            other = node.data_dir / "other"
            other.write_bytes(bytes((50 << 20) * self.SCALE))
            # btrfs counts a write as used space only after it has reached the disk.
            disks.sync(node.data_dir)
            self.wait_for_status(node, DISK_FULL_STATUS)
            with self.assertRaises(grpc.RpcError) as rejected:
                client.put(key=b"a", value=b"2")
            self.assertEqual(rejected.exception.code(), grpc.StatusCode.RESOURCE_EXHAUSTED)
            self.assertTrue(rejected.exception.details().startswith("DISK_FULL"))
            self.assertEqual(client.get(key=b"a").value, b"1")
            self.assertTrue(client.delete(key=b"b").tombstoned)
            other.unlink()
            self.wait_for_status(node, HEALTHY_STATUS)
            client.put(key=b"a", value=b"3")
            self.assertEqual(client.get(key=b"a").value, b"3")

    def test_status_and_errors_report_the_full_disk(self):
        node = self.start(64)
        other = node.data_dir / "other"
        disks.fill(other)
        self.wait_for_status(node, DISK_FULL_STATUS)
        self.assertRegex(node.ctl("status").stdout, r"space   the disk of \S+ is full")
        response = node.http("gateway", "PUT", "/kv/k", b"value")
        self.assertEqual(response.status, 507)
        self.assertRegex(response.body, rb"DISK_FULL: \d+ bytes are free, the reserve is %d\b"
                         % ((16 << 20) * self.SCALE))
        lock = node.ctl("lock", "--wait", "2s", "--timeout", "1s", "free", "--", "true")
        self.assertEqual(lock.returncode, 123, lock.stderr)
        self.assertIn("DISK_FULL", lock.stderr)
        other.unlink()
        self.wait_for_status(node, HEALTHY_STATUS)

    def wait_for_status(self, node, expected):
        harness.wait_for(lambda: self.status(node) == expected, f"the status {expected}")

    @staticmethod
    def status(node):
        done = node.ctl("status")
        return done.returncode, done.stdout.partition("\n")[0]


@harness.long_only("full-disks")
class Ext4(FullDisk):
    KIND = "ext4"

    # The smallest XFS has 300 MiB, and a node reserves at least an eighth of a small disk.
    SCALE = 3

    def mount(self, directory, mib):
        disks.mount_with_free_space(self, directory, self.KIND, mib)


class Xfs(Ext4):
    KIND = "xfs"


class Btrfs(Ext4):
    KIND = "btrfs"


if __name__ == "__main__":
    namespaces.main()
