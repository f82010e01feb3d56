"""Checks that data directories, nodes and clusters of unsupported versions are rejected."""

import shutil
import socket
import struct
import subprocess
import unittest

from support import harness, releases, sst_reader

GUIDE = "docs/how-to/migrate.md"


def old_swim_ping():
    """Returns a ping in packet format 1 from the node "old" to the node "node0"."""
    head = struct.pack("<HBB", 0x534E, 1, 1)
    body = struct.pack("<IB", 1, 0) + b"\1\3old" + struct.pack("<QI28x", 1, 0) + b"\5node0"
    return head + struct.pack("<I", sst_reader.crc32c(head + body)) + body


class UnsupportedVersion(unittest.TestCase):
    def unpack(self):
        """Returns a copy of the data directory of the recorded node n1."""
        directory, _ = releases.unpack("0.9.0", self._testMethodName)
        self.assertTrue((directory / "n1/meta/shardhost/data.mdb").exists())
        return directory / "n1"

    def expect_rejection(self, directory):
        before = releases.describe_trees(directory)
        for name, *flags in (["server"], ["server", "--salvage"], *zip(harness.ROLES)):
            with self.subTest(name, flags=flags):
                result = subprocess.run(
                    [harness.program(name), *flags, "--node-id", "n1", "--total-shards", "16",
                     "--data-dir", directory, "--rpc-addr", "127.0.0.1:0",
                     "--http-addr", "127.0.0.1:0"],
                    capture_output=True, text=True, check=False, timeout=harness.TIMEOUT_S)
                self.assertEqual(result.returncode, 78, result)
                self.assertIn(GUIDE, result.stderr)
                self.assertEqual(releases.describe_trees(directory), before)

    def test_every_program_rejects_the_data_directory_without_modifying_it(self):
        self.expect_rejection(self.unpack())
        self.assertTrue((harness.SOURCE / "deploy" / GUIDE).exists())

    def test_a_data_directory_with_corrupt_or_missing_metadata_is_not_reset(self):
        directory = self.unpack()
        for file in directory.glob("meta/*/data.mdb"):
            file.write_bytes(b"corrupt")
        self.expect_rejection(directory)
        shutil.rmtree(directory / "meta")
        self.expect_rejection(directory)

    def test_a_data_directory_without_a_registry_is_rejected(self):
        directory = self.unpack()
        (directory / "registry").unlink()
        self.expect_rejection(directory)

    def test_a_rolling_upgrade_cannot_skip_a_release(self):
        releases.expect_to_be_too_old(self, releases.versions()[-1], releases.current(),
                                      releases.future())

    def test_a_node_is_reported_and_does_not_join(self):
        node = harness.Node(harness.make_directory("node"), "--total-shards", "1",
                            keep_ports=True).start()
        self.addCleanup(node.kill)
        with socket.socket(type=socket.SOCK_DGRAM) as old:
            old.sendto(old_swim_ping(), ("127.0.0.1", node.rpc_port))
            rejection, = harness.wait_for(
                lambda: node.log_fields("rejected peer: it runs a version before 0.10.0"),
                "the rejection to be logged")
            self.assertIn(f"127.0.0.1:{old.getsockname()[1]}", rejection["sender"])
        self.assertEqual(node.metric("swim_cluster_size", "gossip"), 1)


if __name__ == "__main__":
    harness.main()
