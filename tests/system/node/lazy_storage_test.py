"""Tests that shards have no storage until they are written, even after backups and repairs."""

import shutil
import time

from support import backups, harness, sharding

SHARDS = 1024
KEYS = sharding.one_key_per_shard(SHARDS)


def active_shards(node, role):
    return {shard["id"] for shard in node.page(role, "/health")["shards"]}


def shard_directories(node):
    paths = (node.data_dir / "lsm").glob("shard-*")
    return {int(path.name.removeprefix("shard-")) for path in paths} - {SHARDS}


class LazyStorage(backups.Test):
    def test_reads_restarts_and_backups_do_not_activate_shards(self):
        cluster = self.start_cluster(1, SHARDS)
        node = cluster.nodes[0]
        missing = {key: b"" for key in KEYS.values()}
        self.assertEqual(cluster.mismatched_keys(missing), [])
        node.stop()
        node.start()
        self.assertEqual(cluster.mismatched_keys(missing), [])
        cluster.back_up()
        for role in ("gateway", "shardhost"):
            self.assertEqual(node.page(role, "/health")["active_shards"], 0, role)
        self.assertEqual(shard_directories(node), set())
        metrics = node.http("shardhost", "GET", "/metrics").body.decode()
        series = [line for line in metrics.splitlines()
                  if "shard_id=" in line and f'shard_id="{SHARDS}"' not in line]
        self.assertEqual(series, [])

        values = {KEYS[shard]: b"value" for shard in (0, 7, SHARDS - 1)}
        written = {0, 7, SHARDS - 1}
        cluster.fill(values)
        backup = cluster.back_up()
        self.assertEqual(shard_directories(node), written)
        self.assertEqual(active_shards(node, "shardhost"), written)
        harness.wait_for(lambda: active_shards(node, "gateway") == written,
                         "the gateway to list the written shards")
        shown = cluster.json("backup", "show", backup)
        self.assertEqual({shard["id"] for shard in shown["shards"]}, written)
        cluster.destroy()

        restored = self.start_cluster(1, SHARDS)
        self.assertEqual(restored.mismatched_keys(missing), [])
        restored.json("restore", backup)
        self.assertEqual(restored.mismatched_keys(missing | values), [])

    def test_a_wiped_node_is_refilled_from_snapshots_of_small_shards(self):
        # Without a retained log, restarted leaders can only send snapshots of flushed shards.
        cluster = self.start_cluster(3, SHARDS, "raft.retained_log_bytes=0",
                                     "raft.segment_bytes=4MiB")
        values = {key: b"value" for key in KEYS.values()}
        cluster.fill(values)
        values[KEYS[0]] = bytes(500_000)

        def all_flushed():
            cluster.call("put", key=KEYS[0], value=values[KEYS[0]])
            return all(len(shard_directories(node)) == SHARDS for node in cluster.nodes)
        harness.wait_for(all_flushed, "the growing log to force a flush of every shard")
        for node in cluster.nodes:
            node.stop()
        wiped = cluster.nodes[2]
        shutil.rmtree(wiped.data_dir)
        for node in cluster.nodes[:2]:
            node.start(wait=False)
        self.assertEqual(cluster.mismatched_keys(values), [])
        started = time.monotonic()
        wiped.start()
        harness.wait_for(lambda: len(active_shards(wiped, "shardhost")) == SHARDS,
                         "the wiped node to receive all shards")
        print(f"refilled in {time.monotonic() - started:.1f} s")
        self.assertGreater(wiped.metric("shardhost_snapshots_installed_total"), 0)
        self.assertEqual(cluster.mismatched_keys(values), [])


if __name__ == "__main__":
    harness.main()
