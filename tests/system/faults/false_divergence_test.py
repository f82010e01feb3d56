"""Checks that correct replicas are never reported as diverged.

The mixed benchmark runs while the replicas are compared as often as possible. Meanwhile, keys and
idempotency records expire, and the nodes flush and compact at different times."""

import itertools
import sys
import unittest

from support import faults, harness, keys
from support.cluster import Cluster

sys.path.append(str(harness.SOURCE / "tests/bench"))

# These modules can be imported only after their directory has been added to the path.
import mixed_runner  # noqa: E402
import mixed_stores  # noqa: E402

SHARDS = 16
PHASES = 30 if harness.LONG else 1
SETTINGS = (mixed_runner.Settings(seconds=60) if harness.LONG else
            mixed_runner.Settings(seconds=6, watchers=10, export_keys=3000))


class FalseDivergence(unittest.TestCase):
    def test_replicas_match_during_compactions_and_expirations(self):
        cluster = Cluster(self, *keys.settings(raft__verify_interval_ms=100), shards=SHARDS)
        for number, node in enumerate(cluster.nodes):
            node.flags += tuple(keys.settings(lsm__memtable_bytes=f"{1 + number}MiB"))
        nodes = cluster.bootstrap()
        shards = itertools.cycle(range(SHARDS))

        def total(name):
            return int(sum(node.metric(name, "shardhost") for node in nodes))

        with faults.Workers(lambda: cluster.json("compact", next(shards)), interval_s=1):
            for _ in range(PHASES):
                matches = total("shardhost_data_matches_total")
                report = mixed_runner.run(mixed_stores.NoriKV(cluster.addresses()), SETTINGS)
                self.assertEqual(total("shardhost_digest_mismatches_total"), 0)
                self.assertEqual(mixed_runner.failures(report), [])
                self.assertGreater(total("shardhost_data_matches_total"), matches + SHARDS)
        self.assertGreater(total("kv_expired_keys_total"), 0)
        self.assertEqual(cluster.ctl("compare", "--all").returncode, 0)
        for name in ("shardhost_data_matches_total", "shardhost_compared_bytes_total",
                     "shardhost_digest_mismatches_total", "kv_expired_keys_total"):
            print(name, total(name), flush=True)


if __name__ == "__main__":
    harness.main()
