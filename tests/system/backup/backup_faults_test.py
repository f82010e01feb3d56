"""Tests backups and restores under load, while processes are killed, and while replicas move. The
effect of a backup on latency is reported, but not checked."""

import contextlib
import json
import random
import subprocess
import time

import grpc

from support import backups, harness
from support.backups import Values
from support.faulty_s3 import FaultyS3
from support.sharding import one_key_per_shard, shard_of

BYTES = 1 << 30 if harness.LONG else 16 << 20
KILLS = 50 if harness.LONG else 4
SHARDS = 1024 if harness.LONG else 100
VALUE_BYTES = 16384

# The operation would fail if the admin process crashed more often than this (see
# backup_target_test.py).
ADMIN_KILLS_MAX = 4


def put_p99_ms(cluster, seconds):
    targets = [word for address in cluster.addresses() for word in ("--target", address)]
    result = json.loads(subprocess.run(
        [harness.BUILD / "tests/bench/bench_load", *targets, "--callers", "16", "--keys", "10000",
         "--warmup", "0", "--seconds", str(seconds)], stdout=subprocess.PIPE, check=True).stdout)
    return result["p99_ms"]


def wait_for_flushes(cluster):
    """Waits for the memtable flushes that follow a bulk load.

    A minute or two after the load, shardhosts flush all memtables to reclaim log space (see
    log_truncation.h). The flushes slow down puts, so they must finish before latencies with and
    without a backup are compared. No puts are sent until then, because the flushes start only
    after a minute with few writes."""
    harness.wait_for(lambda: all(node.metric("wal_segment_count") <= 2 for node in cluster.nodes),
                     "the log segments to be reclaimed", timeout_s=240, interval_s=1)
    # Wait one more interval for the compactions that follow the flushes.
    print(f"put p99 after the log was reclaimed: {put_p99_ms(cluster, 10)} ms")


@contextlib.contextmanager
def retrying_client(cluster, values):
    """Runs a client in the background, and checks that it is eventually served and never reads a
    missing or incorrect value."""
    keys = list(values)
    results = []

    def attempt():
        key = random.choice(keys)
        with contextlib.suppress(grpc.RpcError):
            cluster.client().put(key=b"other", value=b"x")
        with contextlib.suppress(grpc.RpcError):
            found = cluster.client().get(key=key, consistency=random.choice(("", "stale_ok")))
            results.append(found.value == values[key])
    with harness.repeating(attempt):
        yield
        harness.wait_for(lambda: results, "a client to be served")
    assert all(results), "a client was served before the restore finished"


class UnderLoad(backups.Test):
    def test_backup_under_load_restores_into_a_new_cluster(self):
        old = self.start_cluster(3, SHARDS)
        values = Values(BYTES // VALUE_BYTES, VALUE_BYTES)
        old.fill(values)
        if harness.LONG:
            wait_for_flushes(old)
        late = {}

        def write():
            key = b"late%d" % len(late)
            old.call("put", key=key, value=key)
            late[key] = key
        seconds = 10 if harness.LONG else 0.5
        with harness.repeating(write):
            before = [put_p99_ms(old, seconds) for _ in range(4 if harness.LONG else 1)]
            acknowledged = dict(late)
            started = time.monotonic()
            operation = old.json("backup", "create", "--no-wait")
            during = [put_p99_ms(old, seconds)]
            while old.admin("GetOperation", id=operation["id"]).ended_ms == 0:
                during.append(put_p99_ms(old, seconds))
            first = old.json("operations", operation["id"])
        print(f"{first['bytes'] >> 20} MiB were copied in {time.monotonic() - started:.0f} s; "
              f"put p99 per {seconds} s: {before} ms before, {during} ms during the backup")

        old.back_up()
        changed = Values(0, VALUE_BYTES)
        for key in values:
            if shard_of(key, SHARDS) % 100 == 0:
                changed[key] = 1
        old.fill(changed)
        second = old.json("backup", "show", old.back_up())
        print(f"incremental backup copied {second['copied_bytes']} of {second['bytes']} bytes")
        self.assertLessEqual(second["copied_bytes"], 0.05 * first["bytes"])

        old.destroy()
        new = self.create_cluster(2, SHARDS, *self.settings, "backup.await_restore=true")
        for node, old_node in zip(new.nodes, old.nodes):
            node.rpc_port = old_node.rpc_port
            node.flags = (*old.seed_flags(old.nodes[:2]), *new.flags)
        new.start()
        with retrying_client(new, values):
            started = time.monotonic()
            restored = new.json("restore", first["backup_id"])
            print(f"{restored['keys']} keys were restored in {time.monotonic() - started:.0f} s")
        self.assertEqual(new.mismatched_keys(values) + new.mismatched_keys(acknowledged), [])


class Kills(backups.Test):
    def kill_during(self, cluster, operation, seconds):
        """Kills a random process after a random delay of up to `seconds`. Returns False without
        killing anything if the operation has already finished."""
        time.sleep(self.rng.random() * seconds)
        role = self.rng.choice(("admin", "admin", "gateway", "shardhost", "shardhost"))
        if role == "admin" and self.admin_kills == ADMIN_KILLS_MAX:
            role = "gateway"
        node = cluster.nodes[0] if role == "admin" else self.rng.choice(cluster.nodes)
        is_running = cluster.admin("GetOperation", id=operation["id"]).ended_ms == 0
        if is_running and node.kill_role(role):
            self.kills += 1
            self.admin_kills += role == "admin"
        return is_running

    def run_with_kills(self, cluster, kills, *words):
        operation = cluster.json(*words, "--no-wait")
        self.admin_kills = 0
        while self.kills < kills and self.kill_during(cluster, operation, 0.6):
            for node in cluster.nodes:
                node.wait_ready()
        return cluster.json("operations", operation["id"])

    def test_backups_and_restores_complete_despite_kills(self):
        self.rng = random.Random(KILLS)
        self.kills = 0
        old = self.start_cluster(3, 16, "backup.rate_limit_bytes_per_s=24MiB")
        values = Values(600, VALUE_BYTES)
        backup_ids = []
        while self.kills < KILLS // 2:
            for key in values:
                values.change(key)
            old.fill(values)
            backup_ids.append(self.run_with_kills(old, KILLS // 2, "backup", "create")["backup_id"])
            self.assertEqual(list(old.backups()), backup_ids)
            old.json("backup", "verify", backup_ids[-1])
        for backup in backup_ids[:-1]:
            old.json("backup", "delete", backup)
        size = old.backups()[backup_ids[-1]]["bytes"]
        self.assertLessEqual(sum(path.stat().st_size for path in self.files("*/objects/*")), size)
        old.destroy()
        while self.kills < KILLS:
            new = self.start_cluster(3, self.rng.choice((16, 50)), "backup.await_restore=true")
            with retrying_client(new, values):
                restored = self.run_with_kills(new, KILLS, "restore", backup_ids[-1])
            self.assertEqual(restored["keys"], len(values))
            self.assertEqual(new.mismatched_keys(values), [])
            new.destroy()
        print(f"{self.kills} kills, {len(backup_ids)} backups")


class ReplicaMoves(backups.Test):
    def test_backup_and_restore_continue_while_replicas_move(self):
        s3 = FaultyS3(self)
        self.settings = s3.settings
        cluster = self.start_cluster(4, 24, "raft.retained_log_bytes=0")
        values = Values(200, 2000)
        cluster.fill(values)

        def decommission_last_node():
            node = cluster.nodes.pop()
            cluster.json("decommission", node.node_id)

        def set_factor(factor, *flags):
            cluster.json("placement", "set-replication-factor", factor, "--yes", *flags)

        def fail_uploads(method, path):
            return 503 if method == "PUT" and "/objects/" in path and "marker" not in path else None

        # Most replicas that hold the backup's checkpoints are removed, along with a whole node.
        # Further replicas are being added when the backup continues.
        with s3.injecting(fail_uploads):
            operation = cluster.admin("CreateBackup").id
            backups.wait_until_stalled(cluster, operation, "copying shards")
            decommission_last_node()
            set_factor(1)
            set_factor(3, "--no-wait")
        backup = cluster.json("operations", operation)["backup_id"]
        self.assertIn("retrying shard on another replica", cluster.nodes[0].log_path.read_text())

        # Closed shards move, both before and after they have received their keys.
        cluster.json("delete", "--prefix", "key", "--yes")
        with backups.stalled_restore(cluster, s3, backup, after_objects=24) as operation:
            set_factor(1)
            decommission_last_node()
            for key in one_key_per_shard(24).values():
                with self.assertRaisesRegex(grpc.RpcError, "RESTORING"):
                    cluster.client().get(key=key)
            set_factor(2, "--no-wait")
        self.assertEqual(cluster.json("operations", operation)["keys"], len(values))
        self.assertEqual(cluster.mismatched_keys(values), [])


if __name__ == "__main__":
    harness.main()
