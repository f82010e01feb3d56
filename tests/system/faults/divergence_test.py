"""Makes a replica diverge, and rebuilds it as deploy/docs/troubleshooting.md describes."""

import re
import unittest

from support import harness, keys
from support.cluster import Cluster

COUNTER = 123456789012345

# XORing the generator polynomial into a block does not change the block's CRC-32C.
CRC32C_POLYNOMIAL = 0x105EC76F1


def corrupt_counter_undetectably(node):
    """Makes the counter in the node's table a non-integer, and leaves all checksums valid."""
    table, = node.data_dir.glob("lsm/shard-0/*.sst")
    digits = str(COUNTER).encode()
    corrupt = (int.from_bytes(digits, "little") ^ CRC32C_POLYNOMIAL).to_bytes(len(digits), "little")
    table.write_bytes(table.read_bytes().replace(digits, corrupt))


class Divergence(unittest.TestCase):
    def setUp(self):
        flags = keys.settings(raft__verify_interval_ms=200, raft__segment_bytes="4MiB",
                              raft__retained_log_bytes=0, lsm__compression="none")
        self.cluster = Cluster(self, *flags, shards=1).start()
        self.nodes = self.cluster.nodes

    def wait_for_status(self, *patterns):
        def is_shown():
            status = self.cluster.ctl("status").stdout
            return all(re.search(pattern, status) for pattern in patterns)
        harness.wait_for(is_shown, f"norikvctl status to show {patterns}")

    def wait_for_mismatch(self):
        self.wait_for_status("health  degraded: replicas-diverged",
                             r"n0 differs from other nodes in these shards: 0 \(n2\)",
                             r"n1 differs from other nodes in these shards: 0 \(n2\)",
                             r"n2 differs from other nodes in these shards: 0 \((n0, n1|n1, n0)\)")

    def test_diverged_replica_is_reported_until_it_is_rebuilt(self):
        victim = self.nodes[2]
        self.wait_for_status("health  healthy")
        self.cluster.json("put", "counter", str(COUNTER))
        self.cluster.json("flush", "0")
        victim.stop()
        corrupt_counter_undetectably(victim)
        self.cluster.json("incr", "counter")
        victim.start()
        self.wait_for_mismatch()
        for node in self.nodes:
            self.assertEqual(node.metric("shardhost_diverged_shards"), 1)
            self.assertGreater(node.metric("shardhost_digest_mismatches_total"), 0)
            self.assertIn("replica digests differ", node.log_path.read_text("utf-8"))

        # The mismatch is found again after a restart of all nodes, without another write.
        for node in self.nodes:
            node.kill()
        harness.start_all(*self.nodes)
        self.wait_for_mismatch()

        # Truncate the log, so that the replica cannot be rebuilt without a snapshot.
        first_segment = min(victim.data_dir.glob("raft/*.log"))

        def write_and_check_log():
            victim.http("gateway", "PUT", "/kv/filler", "x" * 1000000)
            return not first_segment.exists()
        harness.wait_for(write_and_check_log, "the first log segment to be deleted")

        self.cluster.json("placement", "pause", "--for", "1h")
        self.cluster.json("transfer", "0", "n2")
        self.cluster.wait_ok_to_stop(victim)
        victim.stop()
        (victim.data_dir / "lsm/shard-0").rename(harness.make_directory("saved") / "shard-0")
        victim.start()
        self.wait_for_status("health  healthy")
        self.cluster.json("placement", "resume")
        self.assertTrue("repaired from a snapshot" in victim.log_path.read_text("utf-8"))
        self.assertGreater(victim.metric("shardhost_digest_matches_total"), 0)
        self.cluster.json("transfer", "0", "n2")
        self.assertEqual(int(self.cluster.ctl("incr", "counter").stdout), COUNTER + 2)


if __name__ == "__main__":
    harness.main()
