"""A byte of meta/<role>/data.mdb is flipped.  tests/unit/meta_lmdb tries all kinds of bytes; here
the programs deal with the result."""

import struct
import unittest

import harness
import members


def flip(node, role, field):
    """The offsets are in common/meta_lmdb/FORMAT.md."""
    path = node.data_dir / "meta" / role / "data.mdb"
    data = bytearray(path.read_bytes())
    page, = struct.unpack_from("<I", data, 40)
    older, newer = sorted((0, page), key=lambda at: struct.unpack_from("<Q", data, at + 144))
    root = page * struct.unpack_from("<Q", data, newer + 128)[0]
    data[{"version": 20, "transaction": older + 145, "node offset": root + 17}[field]] ^= 0x40
    path.write_bytes(data)
    return path


class ThreeNodes(members.Cluster):
    def expect_repair(self, node, field):
        node.kill()
        paths = [flip(node, role, field) for role in ("gossip", "shardhost", "admin")]
        node.start()
        for path in paths:
            path.with_name("damaged.mdb").unlink()
        self.expect_only_members()
        self.expect_values(node)

    def test_the_node_is_complete_again(self):
        for field in ("node offset", "version", "transaction"):
            self.expect_repair(self.nodes[2], field)

    def test_so_is_a_node_without_seeds(self):
        node = self.nodes[0]
        node.kill()
        node.flags = ("--total-shards", str(members.SHARDS))
        node.start()
        harness.wait_for((node.data_dir / "replicated").exists, "the node to note its peers")
        self.expect_repair(node, "version")


class OneNode(unittest.TestCase):
    def setUp(self):
        self.node = harness.Node(harness.make_directory(self._testMethodName)).start()
        self.addCleanup(self.node.kill)
        self.assertEqual(self.node.http("gateway", "PUT", "/kv/key", "value").status, 200)
        self.node.kill()

    def expect_one_line(self, path):
        self.assertEqual(self.node.log_path.read_text("utf-8").count(f"{path}: corrupt"), 1)

    def test_the_file_of_the_shardhost_is_named_and_left_alone(self):
        path = flip(self.node, "shardhost", "node offset")
        damaged = path.read_bytes()
        self.assertEqual(self.node.start(wait=False).wait_ended(), 78)
        self.expect_one_line(path)
        self.assertEqual(path.read_bytes(), damaged)

    def test_seeds_do_not_make_it_give_up_its_only_copy(self):
        flip(self.node, "shardhost", "node offset")
        self.node.flags = ("--seed-nodes", f"127.0.0.1:{harness.free_port()}")
        self.assertEqual(self.node.start(wait=False).wait_ended(), 78)
        self.assertFalse((self.node.data_dir / "lost").exists())

    def test_the_files_of_other_roles_are_named_and_replaced(self):
        paths = [flip(self.node, role, "node offset") for role in ("gossip", "admin")]
        self.assertEqual(self.node.start().value_of("key"), b"value")
        for path in paths:
            self.expect_one_line(path)


if __name__ == "__main__":
    harness.main()
