"""Tests that a node catches up from snapshots after an outage that exceeds the log retention.
Writes continue during the recovery, and the node is killed repeatedly.

The long run uses the default settings, which retain 256 MiB of entries."""

import contextlib
import random
import threading
import time
import unittest

from support import harness
from support.cluster import Cluster

# The amount of data that is written while the node is offline.
MISSED_BYTES = 1_000_000_000 if harness.LONG else 6_000_000
KILLS = 20 if harness.LONG else 3
VALUE_BYTES = 200000 if harness.LONG else 20000
BUSY_KEYS = 50
FLAGS = ("--set", "raft.retained_log_bytes=0")
# Use small tables, and throttle the snapshot transfer so that it can be interrupted.
if not harness.LONG:
    FLAGS += ("--set", "raft.entry_cache_bytes=2MiB", "--set", "lsm.memtable_bytes=1MiB",
              "--set", "lsm.table_bytes=256KiB",
              "--set", "raft.snapshot_rate_limit_bytes_per_s=8MiB")


class SnapshotCatchUp(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(self, *FLAGS, shards=1).start()
        self.nodes = self.cluster.nodes
        self.last_key = None
        self.written = 0
        self.stopping = threading.Event()
        self.addCleanup(self.stopping.set)

    def put(self, key):
        self.cluster.put(key, random.randbytes(VALUE_BYTES), via=self.nodes[:1])
        self.last_key = key
        self.written += 1

    def has_value(self, node, key):
        path = f"/kv/{key}?consistency=stale_ok"
        return node.http("gateway", "GET", path).body == self.cluster.acknowledged[key]

    def write(self):
        while not self.stopping.is_set():
            self.put(f"busy{self.written % BUSY_KEYS}")

    def snapshot_fetches(self, node):
        return sum("fetching snapshot" in line["message"] for line in node.log())

    def has_caught_up(self, node):
        with contextlib.suppress(OSError, KeyError, IndexError, ValueError):
            ahead, behind = (each.series("raft_commit_index", shard_id=0)[0]
                             for each in (self.nodes[0], node))
            return ahead - behind < 20
        return False

    def test_offline_node_catches_up_from_snapshots(self):
        offline = self.nodes[2]
        offline.kill()
        for i in range(MISSED_BYTES // VALUE_BYTES):
            self.put(f"key{i}")
        writer = threading.Thread(target=self.write)
        writer.start()
        started, before = time.monotonic(), self.written
        offline.start(wait=False)
        for _ in range(KILLS):
            snapshot_fetches = self.snapshot_fetches(offline)
            harness.wait_for(lambda n=snapshot_fetches: self.snapshot_fetches(offline) > n or
                             self.has_caught_up(offline),
                             "a snapshot fetch to begin")
            time.sleep(random.uniform(0, 0.3))
            offline.kill()
            offline.start(wait=False)
        harness.wait_for(lambda: self.has_caught_up(offline), "the node to catch up under load")
        seconds = time.monotonic() - started
        print(f"caught up after {seconds:.1f} s and {KILLS} kills, under "
              f"{(self.written - before) / seconds:.0f} puts/s of {VALUE_BYTES} bytes; "
              f"{self.snapshot_fetches(offline)} snapshot fetches; the last process received "
              f"{offline.metric('shardhost_snapshot_received_bytes_total') / 1e6:.0f} MB")
        self.stopping.set()
        writer.join()
        # The shardhost may have caught up before the gateway has started.
        offline.wait_ready()
        # The node cannot commit without its peers, so it must learn that the last write is
        # committed before they are killed.
        harness.wait_for(lambda: self.has_value(offline, self.last_key), "the last entry")
        for other in self.nodes[:2]:
            other.kill()
        for key in self.cluster.acknowledged:
            harness.wait_for(lambda k=key: self.has_value(offline, k), f"{key} to be replicated")


if __name__ == "__main__":
    harness.main()
