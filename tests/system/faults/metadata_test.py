"""Tests how each process handles a corrupt byte in meta/<role>/data.mdb. The unit tests in
tests/unit/meta_lmdb cover corruption in the other parts of the file."""

import struct
import unittest

from support import harness, members


def flip(node, role, field):
    """Flips a bit in the given field of the role's database and returns the path of the file. The
    offsets are documented in common/meta_lmdb/FORMAT.md."""
    path = node.data_dir / "meta" / role / "data.mdb"
    data = bytearray(path.read_bytes())
    page, = struct.unpack_from("<I", data, 40)
    older, newer = sorted((0, page), key=lambda at: struct.unpack_from("<Q", data, at + 144))
    root = page * struct.unpack_from("<Q", data, newer + 128)[0]
    data[{"version": 20, "transaction": older + 145, "node offset": root + 17}[field]] ^= 0x40
    path.write_bytes(data)
    return path


class ThreeNodes(members.Test):
    def expect_repair(self, node, field):
        node.kill()
        paths = [flip(node, role, field) for role in ("gossip", "shardhost", "admin")]
        node.start()
        for path in paths:
            path.with_name("corrupt.mdb").unlink()
        self.expect_placement()
        self.expect_values(node)

    def test_node_recovers_from_corrupt_metadata(self):
        for field in ("node offset", "version", "transaction"):
            self.expect_repair(self.nodes[2], field)

    def test_recovery_does_not_depend_on_configured_seeds_or_replication_factor(self):
        node = self.nodes[0]
        node.kill()
        node.flags = ("--total-shards", str(members.SHARDS),
                      "--set", "cluster.replication_factor=1")
        node.start()
        harness.wait_for((node.data_dir / "replaceable").exists,
                         "the node to record that it has peers")
        self.expect_repair(node, "version")


class OneNode(unittest.TestCase):
    def setUp(self):
        self.node = harness.Node(harness.make_directory(self._testMethodName)).start()
        self.addCleanup(self.node.kill)
        self.assertEqual(self.node.http("gateway", "PUT", "/kv/key", "value").status, 200)
        self.node.kill()

    def expect_one_line(self, path):
        self.assertEqual(self.node.log_path.read_text("utf-8").count(f"{path}: corrupt"), 1)

    def test_corrupt_shardhost_metadata_is_reported_and_preserved(self):
        path = flip(self.node, "shardhost", "node offset")
        corrupted = path.read_bytes()
        self.assertEqual(self.node.start(wait=False).wait_for_exit(), 78)
        self.expect_one_line(path)
        self.assertEqual(path.read_bytes(), corrupted)

    def test_only_copy_is_preserved_even_if_seeds_are_configured(self):
        flip(self.node, "shardhost", "node offset")
        self.node.flags = ("--seed-nodes", f"127.0.0.1:{harness.free_port()}")
        self.assertEqual(self.node.start(wait=False).wait_for_exit(), 78)
        self.assertFalse((self.node.data_dir / "lost").exists())

    def test_corrupt_gossip_and_admin_metadata_is_reported_and_replaced(self):
        paths = [flip(self.node, role, "node offset") for role in ("gossip", "admin")]
        self.assertEqual(self.node.start().value_of("key"), b"value")
        for path in paths:
            self.expect_one_line(path)


if __name__ == "__main__":
    harness.main()
