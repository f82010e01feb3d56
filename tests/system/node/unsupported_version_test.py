"""Checks that data from before version 0.5.0 is rejected. Each archive in tests/golden/data is the
data directory of a node with eight shards that ran the named version."""

import tarfile
import unittest

from support import harness

GOLDEN = harness.SOURCE / "tests/golden/data"


def read_data_files(node):
    return {path: path.read_bytes() for name in ("raft", "lsm", "meta/shardhost")
            for path in (node.data_dir / name).rglob("*") if path.is_file()}


class UnsupportedVersion(unittest.TestCase):
    def test_rejects_data_from_before_0_5(self):
        archives = sorted(GOLDEN.glob("*.tar.xz"))
        self.assertTrue(archives)
        for archive in archives:
            with self.subTest(archive.name):
                node = harness.Node(harness.make_directory(archive.name), "--total-shards", "8")
                with tarfile.open(archive) as files:
                    files.extractall(node.directory)
                before = read_data_files(node)
                self.assertTrue(before)
                node.start(wait=False)
                self.assertNotEqual(node.wait_for_exit(), 0)
                self.assertIn("before 0.5.0", str(node.log()))
                self.assertEqual(read_data_files(node), before)


if __name__ == "__main__":
    harness.main()
