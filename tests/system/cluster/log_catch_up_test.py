"""Tests that a node catches up from its peers' logs after missing writes to every shard."""

import json
import random
import threading
import time
import unittest

from support import harness
from support.cluster import Cluster

WRITERS = 8
# This exceeds the combined size of the in-memory log and the newest segment.
SMALL_BYTES = 32_000_000
SMALL_LOG_FLAGS = ("--set", "raft.entry_cache_bytes=1MiB", "--set", "raft.segment_bytes=4MiB",
                   "--set", "lsm.memtable_bytes=1MiB")


class Writers:
    """Writes values from several threads until stopped, and records the latency of each put."""

    def __init__(self, nodes, key_count, value_bytes):
        self.nodes = nodes
        self.key_count = key_count
        self.value_bytes = value_bytes
        # The last acknowledged value of each key. The writers use disjoint keys.
        self.values = {}
        self.bytes = 0
        self.may_write = threading.Event()
        self.may_write.set()
        self.times = []
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=self.write, args=(i,)) for i in range(WRITERS)]
        for thread in self.threads:
            thread.start()

    def write(self, number):
        keys = range(number, self.key_count, WRITERS)
        for i in range(10**9):
            self.may_write.wait()
            if self.stopping.is_set():
                return
            key = f"key{keys[i % len(keys)]}"
            value = random.randbytes(self.value_bytes)
            started = time.monotonic()
            while not self.put(key, value, f"{number}-{i}"):
                pass
            self.times.append((started, time.monotonic() - started))
            self.values[key] = value
            self.bytes += self.value_bytes

    def put(self, key, value, idempotency_key):
        node = self.nodes[hash(key) % 2]
        return node.request("PUT", key, value, {"Idempotency-Key": idempotency_key})[0] == 200

    def p99_ms(self, since, until):
        times = sorted(latency for started, latency in self.times if since <= started < until)
        return 1000 * times[len(times) * 99 // 100] if times else 0

    def stop(self):
        self.stopping.set()
        self.may_write.set()
        for thread in self.threads:
            thread.join()


def replicas_are_equal(nodes):
    """Returns whether all nodes have the same commit index in every shard. Followers learn the last
    commit only with the next heartbeat, so two followers can agree and both be behind."""
    def commit_indexes(node):
        health = json.loads(node.http("shardhost", "GET", "/health").body)
        return sorted((shard["id"], shard["commit_index"]) for shard in health["shards"])
    first, *others = map(commit_indexes, nodes)
    return all(other == first for other in others)


class LogCatchUp(unittest.TestCase):
    def test_offline_node_catches_up_on_all_shards_from_the_log(self):
        self.check_catch_up(shards=16, value_bytes=20000, kills=50 if harness.LONG else 1)

    @harness.long_only("log-catch-up")
    def test_node_is_ready_within_a_minute_after_a_long_outage(self):
        self.check_catch_up(shards=1024, value_bytes=4000, kills=0, outage_s=180)

    def check_catch_up(self, shards, value_bytes, kills, outage_s=0):
        """Takes a node offline under load, restarts it, and kills it `kills` times while it
        recovers. With `outage_s`, the nodes use the default settings. Otherwise, they use a small
        log, and the outage lasts until SMALL_BYTES have been written."""
        key_count = 20 * shards
        nodes = Cluster(self, *(() if outage_s else SMALL_LOG_FLAGS), shards=shards).start().nodes
        offline = nodes[2]
        writers = Writers(nodes, key_count, value_bytes)
        self.addCleanup(writers.stop)
        harness.wait_for(lambda: len(writers.values) == key_count, "all shards to be written", 600)
        harness.wait_for(lambda: offline.metric("raft_commit_index")
                         >= nodes[0].metric("raft_commit_index") * 0.9, "the third replicas", 600)

        # The peers start retaining their logs only after they detect that the node is offline.
        # Pause the writers until then, because several of the small segments would otherwise be
        # filled and deleted.
        if not outage_s:
            writers.may_write.clear()
            harness.wait_for(lambda: replicas_are_equal(nodes), "the replicas to be equal")
        offline.kill()
        if not outage_s:
            harness.wait_for(lambda: all(node.metric("shardhost_peers_missing") == 1
                                         for node in nodes[:2]), "the peers to detect the failure")
            writers.may_write.set()
        killed_at, before = time.monotonic(), writers.bytes
        if outage_s:
            time.sleep(outage_s)
        else:
            harness.wait_for(lambda: writers.bytes - before >= SMALL_BYTES,
                             "enough data to be written", 600)
        restarted_at = time.monotonic()
        offline.start(wait=False)
        for _ in range(kills):
            time.sleep(random.uniform(0, 3))
            offline.kill()
            offline.start(wait=False)
        offline.wait_ready()
        ready, written = time.monotonic(), writers.bytes - before
        writers.stop()
        harness.wait_for(lambda: replicas_are_equal(nodes), "the last entries")

        received = offline.metric("shardhost_peer_received_bytes_total")
        from_logs = sum(node.metric("shardhost_log_sent_bytes_total") for node in nodes[:2])
        read = sum(node.metric("shardhost_log_read_bytes_total") for node in nodes[:2])
        print(f"ready after {ready - restarted_at:.1f} s; {written / 1e6:.0f} MB written since the "
              f"kill, {received / 1e6:.0f} MB received, {from_logs / 1e6:.0f} MB sent from logs, "
              f"{read / 1e6:.0f} MB read from logs; "
              f"put p99 {writers.p99_ms(killed_at - 10, killed_at - 1):.0f} ms before, "
              f"{writers.p99_ms(killed_at, restarted_at):.0f} ms during the outage, "
              f"{writers.p99_ms(restarted_at, ready):.0f} ms during catch-up")
        # With the default settings, the missing entries may still be in memory.
        if not outage_s:
            self.assertGreater(from_logs, 0)
        else:
            self.assertLess(ready - restarted_at, 60)
            self.assertLessEqual(writers.p99_ms(restarted_at, ready),
                                 2 * writers.p99_ms(killed_at - 10, killed_at - 1))
        self.assertEqual(offline.metric("shardhost_snapshot_received_bytes_total"), 0)
        self.assertLess(received, 2 * written)
        for other in nodes[:2]:
            other.kill()
        for key in random.sample(sorted(writers.values), min(key_count, 500)):
            harness.wait_for(lambda k=key: offline.http(
                "gateway", "GET", f"/kv/{k}?consistency=stale_ok").body == writers.values[k],
                f"{key} to be replicated")


if __name__ == "__main__":
    harness.main()
