"""Tests behavior on a full disk. Space used by deleted, expired and overwritten values must be
reclaimed automatically, including after a restart, and a read-only node must be able to restart.

The disks are small tmpfs file systems, so the tests require root."""

import contextlib
import os
import sys
import unittest

import grpc

from support import clients, harness, namespaces

VALUE = os.urandom(100000)
FLAGS = ("--set", "disk.reserve_bytes=16MiB", "--set", "raft.segment_bytes=8MiB")

# The exit status and the first line of `norikvctl status`. The exit status alone does not identify
# a full disk, because every other degraded condition also causes status 1.
HEALTHY_STATUS = (0, "health  healthy")
DISK_FULL_STATUS = (1, "health  degraded: disk-full")


class FullDisk(unittest.TestCase):
    def start(self, size, *flags):
        directory = harness.make_directory(self.id().rsplit(".", 1)[-1])
        namespaces.mount_tmpfs(self, directory / "data", size)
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
        status = self.call("PUT", key, VALUE)
        return None if status == 429 else status

    def expect_free_space(self):
        harness.wait_for(lambda: self.call("PUT", "x", VALUE) == 200, "a put to succeed", 60)

    def test_deletes_free_space(self):
        self.start("96m", *FLAGS)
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
        node = self.start("64m", "--set", "disk.reserve_bytes=0")
        for i in range(self.fill()):
            self.assertEqual(self.call("DELETE", f"k{i}"), 200)
        self.expect_free_space()
        self.fill()
        self.assertEqual(node.stop(), 0)

    def test_half_of_one_large_shard_is_deleted(self):
        """Compactions must rewrite the remaining half, which is larger than the free space."""
        self.start("96m", "--total-shards", "1", *FLAGS)
        self.put_all(range(700))
        for i in range(0, 700, 2):
            self.assertEqual(self.call("DELETE", f"k{i}"), 200)
        self.put_all(range(0, 600, 2))

    def put_all(self, numbers):
        """Writes the keys, retrying each put until enough space has been reclaimed."""
        for i in numbers:
            harness.wait_for(lambda i=i: self.call("PUT", f"k{i}", VALUE) == 200,
                             f"a put of k{i} to succeed", 60)

    def test_puts_are_accepted_until_live_data_fills_the_disk(self):
        """The 128 MiB log segments must release their space before the disk counts as full."""
        self.start("200m", "--set", "disk.reserve_bytes=40MiB")
        self.assertGreater(self.fill() * len(VALUE), 0.9 * (160 << 20))

    def test_expiry_frees_space(self):
        self.start("96m", *FLAGS)
        # Write at most twice the disk size, because expiry may free space as fast as it is used.
        self.fill("?ttl_ms=3000", 2000)
        self.expect_free_space()

    def test_overwrites_free_space(self):
        """Writes twice the disk size to ten keys."""
        self.start("64m", "--total-shards", "1", *FLAGS)
        self.put_all(i % 10 for i in range(1300))

    def test_read_only_node_restarts(self):
        node = self.start("64m", "--set", "disk.reserve_bytes=0")
        self.assertEqual(self.call("PUT", "k", b"value"), 200)
        other = node.data_dir / "other"
        for _ in range(3):
            self.fill_remaining_space(other)
            self.assertEqual(node.stop(), 0)
            self.fill_remaining_space(other)
            node.start()
            self.assertEqual(node.http("gateway", "GET", "/kv/k").body, b"value")

    def test_puts_are_rejected_while_gets_and_deletes_succeed(self):
        node = self.start("64m", "--set", "disk.reserve_bytes=16MiB")
        with clients.channel(node.rpc_address) as channel:
            client = clients.StubClient(channel)
            client.put(key=b"a", value=b"1")
            client.put(key=b"b", value=b"1")
            other = node.data_dir / "other"
            other.write_bytes(bytes(50 << 20))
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
        node = self.start("64m", "--set", "disk.reserve_bytes=16MiB")
        other = node.data_dir / "other"
        self.fill_remaining_space(other)
        self.wait_for_status(node, DISK_FULL_STATUS)
        self.assertRegex(node.ctl("status").stdout, r"space   the disk of \S+ is full")
        response = node.http("gateway", "PUT", "/kv/k", b"value")
        self.assertEqual(response.status, 507)
        self.assertRegex(response.body, rb"DISK_FULL: \d+ bytes are free, the reserve is 16777216")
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

    @staticmethod
    def fill_remaining_space(path):
        with contextlib.suppress(OSError), open(path, "ab", buffering=0) as file:
            while file.write(bytes(4096)) > 0:
                pass


if __name__ == "__main__":
    namespaces.main()
