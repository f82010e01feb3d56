"""Tests that backups respect the rate limit, adapt to the bandwidth and release their memory.

These tests do not check how fast a backup is. Use tests/bench/data_movement for that."""

import time
import unittest

from support import backups, harness, network
from support.backups import Values
from support.cluster import Cluster


class RateLimit(backups.Test):
    def test_backups_and_verifications_do_not_exceed_the_rate_limit(self):
        limit = 8 << 20
        cluster = self.start_cluster(1, 4, f"backup.rate_limit_bytes_per_s={limit}")
        cluster.fill(Values(80, 100_000))

        # A busy machine cannot violate these lower bounds. They exclude one object, because the
        # first or the last transfer does not wait for the limit.
        started = time.monotonic()
        backup = cluster.json("backup", "create")
        limited_bytes = backup["bytes"] - (1 << 20)
        self.assertGreaterEqual(time.monotonic() - started, 2 * limited_bytes / limit)

        started = time.monotonic()
        cluster.json("backup", "verify", backup["backup_id"])
        self.assertGreaterEqual(time.monotonic() - started, limited_bytes / limit)


class Memory(backups.Test):
    @unittest.skipIf(harness.SANITIZED, "sanitizers replace the allocator")
    def test_the_admin_process_releases_the_buffers_of_a_backup(self):
        cluster = self.start_cluster(1, 16)
        cluster.fill(Values(400, 100_000))
        pid = cluster.nodes[0].pid("admin")
        before = harness.anonymous_bytes(pid)
        cluster.json("backup", "verify", cluster.back_up())
        self.assertLess(harness.anonymous_bytes(pid) - before, 8 << 20)


class LowBandwidth(backups.Test):
    def test_a_backup_completes_over_a_low_bandwidth_link(self):
        cluster = Cluster(self, "--set", *self.settings, shards=6, network=network.Network(self))
        nodes = cluster.start().nodes
        cluster.wait_ok_to_stop(nodes[0])
        cluster.fill(Values(70, 100_000))

        # The first node runs the active admin process. Its link can queue two seconds of traffic,
        # so requesting one object from each shard at once would delay the heartbeats of its peers.
        network.limit_bandwidth(nodes[0], mbit_per_s=20, queue_ms=2000, incoming=True)

        # A busy machine can cause an election, which restarts the backup of a shard. The test
        # therefore only checks for elections and restarts in the long run.
        def disturbances():
            return (harness.elections(nodes),
                    len(nodes[0].log_fields("retrying shard on another replica")))
        before = disturbances()
        backup = cluster.back_up()
        if harness.LONG:
            self.assertEqual(disturbances(), before)
        cluster.json("backup", "verify", backup)


if __name__ == "__main__":
    network.main()
