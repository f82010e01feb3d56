"""Tests backups, schedules and restores through the operator commands."""

import hashlib
import os
import pty
import random
import re
import shutil
import subprocess
import sys
import time

import grpc

from support import backups, harness, namespaces
from support.backups import Values
from support.sharding import shard_of
from support.slow_disk import SlowDisk

MISSING_BACKUP = "20260101-000000-00000000-1"


class Commands(backups.Test):
    def test_tables_json_and_errors(self):
        cluster = self.start_cluster()
        ctl = cluster.ctl
        self.assertEqual(ctl("backup", "list").stdout, f"there are no backups at {self.target}\n")
        self.assertEqual(cluster.nodes[0].series("backup_age_seconds", "admin"), [])
        self.assertIn("nothing to verify", ctl("backup", "verify").stdout)
        cluster.fill(Values(40, 1000))
        first = re.fullmatch(r"(\S+) is complete\n", ctl("backup", "create").stdout)[1]
        one = re.fullmatch(r"(\S+) is complete\n", ctl("snapshot", 2).stdout)[1]
        self.assertRegex(ctl("backup", "list").stdout,
                         rf"BACKUP +STARTED.*\n{first} .* good +all +4\d\.\d KiB .* this\n"
                         rf"{one} .* good +one .* 0 B +- +this\n")
        shown = ctl("backup", "show", first, "--shards").stdout
        self.assertRegex(shown, r"interval  20\S+ \S+ to 20.*\n.*\nshards    all \(4 of 4")
        self.assertRegex(shown, r"SHARD +FROM +TERM.*\n0 +n0 +1 ")
        self.assertEqual([shard["id"] for shard in cluster.json("backup", "show", one)["shards"]],
                         [2])
        self.assertEqual(cluster.nodes[0].series("backup_size_bytes", "admin")[0],
                         cluster.backups()[first]["bytes"])
        self.assertLess(cluster.nodes[0].series("backup_age_seconds", "admin")[0],
                        harness.TIMEOUT_S)
        self.assertEqual(ctl("backup", "verify", first).stdout, f"{first} is intact\n")
        self.assertEqual(cluster.json("backup", "verify")["message"],
                         "backups verified: 2, all intact")
        self.expect_error(ctl("restore", one), 1, "contains only one shard")
        self.assertEqual(ctl("backup", "delete", one).stdout, f"{one} was deleted\n")
        other = cluster.json("snapshot", 1)["backup_id"]
        self.assertEqual(cluster.json("backup", "delete", other)["state"], "done")
        self.assertRegex(ctl("operations").stdout,
                         rf"ID +KIND.*\n.*\n2 +backup +done .* n0 +{first} is complete\n")
        self.assertEqual([each["kind"] for each in cluster.json("operations")["operations"]],
                         ["verify", "backup", "backup", "verify", "verify", "restore", "delete",
                          "backup", "delete"])
        self.assertRegex(ctl("backup", "create", "--no-wait").stdout, r"^operation 10 is in")
        self.assertEqual(cluster.json("operations", 10)["state"], "done")

        for words in (("backup", "show"), ("backup", "verify"), ("backup", "delete"), ("restore",)):
            self.expect_error(ctl(*words, MISSING_BACKUP), 1,
                              f"no such backup: {MISSING_BACKUP} at {self.target}")
            self.expect_error(ctl(*words, "../x"), 2, "invalid backup ID")
        for words, code, text in (
                (("snapshot", 4), 2, "no such shard; the highest shard ID is 3"),
                (("snapshot", "x"), 2, "expected a shard ID"),
                (("backup", "make"), 2, "create, list, show"),
                (("backup", "create", "now"), 2, "too many arguments"),
                (("backup", "list", "--no-wait"), 2, "unknown option"),
                (("restore", first), 1, "the cluster is not empty"),
                (("restore", first, "--to-prefix", "x"), 2, "requires --prefix"),
                (("restore", first, "--prefix", "k", "--to-prefix", "x" * 1024), 1, "1024 bytes"),
                (("operations", 999), 1, "no such operation"),
                (("operations", 1, "--cancel"), 1, "already finished"),
                (("backup", "schedule", "set", "a", "61 * * * *"), 2, "invalid cron"),
                (("backup", "schedule", "set", "a b", "@daily"), 2, "name must consist"),
                (("backup", "schedule", "pause", "a"), 1, "no such schedule"),
                (("backup", "schedule", "delete", "a"), 1, "no such schedule")):
            self.expect_error(ctl(*words), code, text)
        self.assertEqual(cluster.mismatched_keys(Values(40, 1000)), [])

        self.assertRegex(ctl("backup", "schedule", "set", "nightly", "30 2 29 2 *", "--keep-last",
                             2, "--keep-weekly", 4).stdout,
                         r"nightly +30 2 29 2 \* +backup +2 last, 4 weekly +20\d\d-02-29 02:30:00")
        self.assertTrue(cluster.json("backup", "schedule", "pause", "nightly")["paused"])
        self.assertRegex(ctl("backup", "schedule").stdout, r"nightly .* paused\n")
        self.assertFalse(cluster.json("backup", "schedule", "resume", "nightly")["paused"])
        self.assertIn("was deleted", ctl("backup", "schedule", "delete", "nightly").stdout)
        self.assertEqual(cluster.json("backup", "schedule", "list"), {"schedules": []})

    def test_progress_bar_and_cancellation(self):
        cluster = self.start_cluster(1, 4, "backup.rate_limit_bytes_per_s=8KiB")
        cluster.fill(Values(40, 100000))
        master, slave = pty.openpty()
        with subprocess.Popen([harness.CTL, "backup", "create", "--addr", cluster.addresses()[0]],
                              stderr=slave) as create:
            output = b""
            while not re.search(rb"copying shards \[ *\] 0/4", output):
                output += os.read(master, 1000)
            waiting = cluster.json("backup", "verify", "--no-wait")
            self.assertEqual(cluster.json("operations", waiting["id"], "--cancel")["state"],
                             "cancelled")
            self.assertEqual(cluster.ctl("operations", 1, "--cancel").stdout,
                             "operation canceled\n")
            self.assertEqual(create.wait(harness.TIMEOUT_S), 1)
        os.close(master)
        os.close(slave)
        self.assertEqual(self.files(), [])

    def test_default_target_is_under_data_dir(self):
        self.settings = ()
        cluster = self.start_cluster()
        cluster.fill(Values(20, 100))
        info = cluster.admin("SnapshotShard", id=1)
        self.assertEqual([replica.node_id for replica in info.replicas], ["n0"])
        self.assertEqual(len(list(cluster.nodes[0].data_dir.glob(f"backups/*/*/{info.backup_id}"))),
                         1)
        self.assertIn("on the same disk", cluster.ctl("backup", "create").stderr)
        node = cluster.nodes[0]
        node.kill()
        shutil.move(next(node.data_dir.glob("backups/*")), self.target)
        node.flags += ("--set", f"backup.target={self.target}")
        self.assertIn("2, all intact", cluster.start().ctl("backup", "verify").stdout)

    def test_flush_and_compact(self):
        cluster = self.start_cluster(3, 1)
        values = Values(30, 10000)

        def table_bytes(method, **request):
            operation = cluster.admin(method, **request)
            self.assertEqual(cluster.json("operations", operation.id)["state"], "done")
            return lambda: [sum(path.stat().st_size for path in node.data_dir.glob("lsm/shard-0/*"))
                            // 100000 for node in cluster.nodes]
        cluster.fill(values)
        self.assertEqual(table_bytes("CompactShards", shards=[0], flush_only=True)(), [3, 3, 3])
        cluster.fill(values)
        self.assertEqual(table_bytes("CompactShards", shards=[0], flush_only=True)(), [6, 6, 6])
        sizes = table_bytes("CompactShards", shards=[0])
        harness.wait_for(lambda: sizes() == [3, 3, 3], "the replaced tables to be deleted")
        self.assertEqual(cluster.mismatched_keys(values), [])


class Restores(backups.Test):
    def test_restore_with_different_node_and_shard_counts(self):
        old = self.start_cluster(3, 4)
        values = Values(200, 20000)
        old.fill(values)
        first = old.call("put", key=b"once", value=b"1", idempotency_key="only once")
        old.call("put", key=b"once", value=b"2")
        old.call("delete", key=b"key0")
        values.pop(b"key0")
        old.call("put", key=b"long", value=b"x", ttl_ms=3600000)
        old.json("backup", "schedule", "set", "nightly", "0 0 29 2 *")
        old.call("put", key=b"short", value=b"x", ttl_ms=2000)
        started = time.monotonic()
        backup = old.back_up()
        old.destroy()

        new = self.start_cluster(1, 7, "backup.await_restore=true")
        harness.wait_for(lambda: "degraded: awaiting-restore" in new.ctl("status").stdout,
                         "the restoring status")
        self.expect_error(new.ctl("restore", backup, "--prefix", "key1"), 1,
                          "cannot restore a key range")
        harness.wait_for(lambda: "norikvctl restore BACKUP --cluster" in new.ctl("status").stdout,
                         "the advice to restore the whole cluster")
        self.expect_error(new.ctl("get", "key1"), 2, "RESTORING: backup.await_restore is set")
        self.expect_error(new.ctl("put", "key1", "x"), 2, "RESTORING")
        self.expect_error(new.ctl("backup", "create"), 1, "with an unfinished restore")
        harness.wait_for(lambda: time.monotonic() > started + 2, "the short TTL to expire")
        self.assertEqual(new.ctl("restore", backup).stdout, f"{backup} was restored; keys: 201\n")
        self.assertEqual(new.mismatched_keys({**dict.fromkeys((b"key0", b"short"), b""),
                                              b"once": b"2"}),
                         [])
        self.assertEqual(new.mismatched_keys(values), [])
        self.assertLess(int(new.call("get", key=b"long").meta["ttl_ms"]), 3600000 - 2000)
        self.assertEqual(new.call("put", key=b"once", value=b"1", idempotency_key="only once"),
                         first)
        self.assertGreater(new.call("put", key=b"new", value=b"x").version.term, time.time() - 600)
        self.assertTrue(new.json("backup", "schedule")["schedules"][0]["paused"])
        harness.wait_for(lambda: new.ctl("status").returncode == 0, "the cluster to be healthy")
        new.nodes[0].kill()
        new.start()
        self.assertEqual(new.mismatched_keys(values), [])

    def test_restore_key_range_into_live_cluster(self):
        cluster = self.start_cluster()
        cluster.fill({key: key for key in (b"a", b"user/1", b"user/2", b"user/3", b"user0")})
        backup = cluster.back_up()
        for key in (b"a", b"user/1", b"user/3", b"user0"):
            cluster.call("delete", key=key)
        cluster.fill({b"user/2": b"newer"})
        self.assertIn("keys written: 1 of 2 in the selected range",
                      cluster.ctl("restore", backup, "--prefix", "user/", "--end", "user/3").stdout)
        self.assertEqual(cluster.json("restore", backup, "--prefix", "user/", "--to-prefix",
                                      "old/")["keys_written"], 3)
        self.assertEqual(cluster.json("restore", backup, "--start", "z", "--end", "b")["keys"], 0)
        request = {"idempotency_key": "once", "backup_id": backup, "range": {"prefix": b"z"}}
        self.assertEqual(cluster.admin("Restore", **request).id,
                         cluster.admin("Restore", **request).id)
        with self.assertRaisesRegex(grpc.RpcError, "with a different request"):
            cluster.admin("Restore", **{**request, "range": {"prefix": b"a"}})
        self.assertEqual(cluster.mismatched_keys({
            b"a": b"", b"user/1": b"user/1", b"user/2": b"newer", b"user/3": b"", b"user0": b"",
            b"old/1": b"user/1", b"old/2": b"user/2", b"old/3": b"user/3"}), [])


class Interruptions(backups.Test):
    def test_canceled_restore_resumes_only_from_the_same_backup(self):
        old = self.start_cluster(1, 64)
        other = old.back_up()
        values = Values(400, 50000)
        old.fill(values)
        backup = old.back_up()
        old.destroy()
        new = self.create_cluster(1, 4, *self.settings)
        node = new.nodes[0]
        disk = SlowDisk(node)
        new.start()
        # The restore needs at least 16 syncs, whereas canceling it needs only two.
        with disk.delayed(200000):
            operation = new.admin("Restore", backup_id=backup)
            harness.wait_for(lambda: node.metric("wal_bytes_total") > 100000, "the first keys")
            new.admin("CancelOperation", id=operation.id)
        self.assertIn("rejects clients until", new.json("operations", operation.id,
                                                        code=1)["warning"])
        self.expect_error(new.ctl("get", "key1"), 2, "RESTORING")
        harness.wait_for(lambda: "degraded: restoring" in new.ctl("status").stdout,
                         "the restoring status")
        self.expect_error(new.ctl("restore", other), 1, "restore of another backup")
        self.expect_error(new.ctl("put", "key1", "x"), 2, "RESTORING")
        new.json("restore", backup)
        self.assertEqual(new.mismatched_keys(values), [])

    def test_backup_waits_only_once_for_a_paused_node(self):
        cluster = self.start_cluster(3, 240, "backup.rate_limit_bytes_per_s=64MiB")
        cluster.fill(Values(1000, 4000))
        operation = cluster.admin("CreateBackup")
        harness.wait_for(lambda: cluster.admin("GetOperation", id=operation.id).step ==
                         "copying shards", "the checkpoints")
        with cluster.nodes[1].paused("shardhost"):
            self.assertEqual(cluster.json("operations", operation.id)["state"], "done")
        messages = [line["message"] for line in cluster.nodes[0].log()]

        # The node is the source for 80 shards, and 16 shards are copied at a time.
        self.assertIn(messages.count("retrying shard on another replica"), range(1, 33))


class Corruption(backups.Test):
    def test_corruption_of_any_backup_file_is_detected(self):
        old = self.start_cluster()
        values = Values(100, 60000)
        old.fill(values)

        # A compaction after the backup's flush would change the manifest between the backups.
        self.assertEqual(old.ctl("compact", "--all").returncode, 0)
        backup = old.back_up()
        new = self.start_cluster()
        rng = random.Random(1)
        for path in self.files():
            original = path.read_bytes()
            for corrupt in (lambda: harness.flip_random_bit(path, rng), path.unlink):
                corrupt()
                self.assertEqual(old.ctl("backup", "verify", backup).returncode, 1, path)
                self.assertEqual(new.ctl("restore", backup).returncode, 1, path)
                path.write_bytes(original)
        self.assertEqual(old.ctl("backup", "verify").returncode, 0)
        self.assertEqual(new.mismatched_keys({b"key1": b""}), [])

        largest = max(self.files("*/objects/*"), key=lambda path: path.stat().st_size)
        harness.flip_random_bit(largest, rng)
        shard, = old.json("backup", "verify", code=1)["corrupt_shards"]
        self.assertEqual(old.backups()[backup]["state"], "corrupt")
        self.assertEqual(old.nodes[0].series("backup_age_seconds", "admin"), [])
        self.assertIn(f"not restored because the backup is corrupt in shard {shard}\n",
                      new.ctl("restore", backup, "--skip-corrupt").stderr)
        self.assertEqual(new.mismatched_keys(values),
                         [key for key in values if shard_of(key, 4) == shard])

        self.assertEqual(old.json("backup", "create")["bytes"], 1 << 20)
        self.assertEqual([each["state"] for each in old.backups().values()], ["good", "good"])
        self.assertEqual(old.ctl("backup", "verify").returncode, 0)

    def test_objects_of_unreadable_backup_are_retained(self):
        cluster = self.start_cluster()
        cluster.fill(Values(20, 100))
        first = cluster.back_up()
        objects = self.files("*/objects/*")
        harness.flip_random_bit(self.files("*/backups/*")[0], random.Random(1))
        cluster.json("backup", "delete", cluster.back_up())
        self.assertEqual(self.files("*/objects/*"), objects)
        self.assertRegex(cluster.ctl("backup", "list").stdout, rf"{first} +- +unreadable")
        cluster.json("backup", "delete", first)
        self.assertEqual(self.files(), [])

    def test_verify_reports_missing_backups(self):
        cluster = self.start_cluster()
        cluster.back_up()
        shutil.rmtree(self.files("*")[0])
        self.expect_error(cluster.ctl("backup", "verify"), 1, "are missing from the target")

    def test_corrupt_table_is_copied_from_another_replica(self):
        cluster = self.start_cluster(3, 1)
        values = Values(30, 10000)
        cluster.fill(values)
        cluster.json("flush", "0")
        first = cluster.back_up()
        source = cluster.json("backup", "show", first)["shards"][0]["node_id"]
        cluster.json("backup", "delete", first)
        node = next(node for node in cluster.nodes if node.node_id == source)
        harness.flip_random_bit(next(node.data_dir.glob("lsm/shard-0/*.sst")), random.Random(1))
        backup = cluster.back_up()
        self.assertNotEqual(cluster.json("backup", "show", backup)["shards"][0]["node_id"], source)
        harness.wait_for(lambda: "replica repaired from a snapshot" in node.log_tail(100),
                         "the repair")
        new = self.start_cluster(1, 1)
        new.json("restore", backup)
        self.assertEqual(new.mismatched_keys(values), [])


class Targets(backups.Test):
    def test_backup_fails_cleanly_when_target_is_full(self):
        namespaces.mount_tmpfs(self, self.target, "3m")
        cluster = self.start_cluster()
        cluster.fill(Values(10, 100000))
        first = cluster.back_up()
        files = self.files()
        cluster.fill(Values(40, 100000, b"more"))
        self.expect_error(cluster.ctl("backup", "create"), 1, f"the target {self.target} is full")
        self.assertEqual(self.files(), files)
        cluster.json("backup", "verify", first)

    def test_nearly_full_disk_is_backed_up_but_a_full_one_keeps_no_obsolete_tables(self):
        cluster = self.create_cluster(1, 1, *self.settings, "disk.reserve_bytes=16MiB",
                                      "raft.segment_bytes=4MiB",
                                      "backup.rate_limit_bytes_per_s=64KiB")
        node = cluster.nodes[0]
        namespaces.mount_tmpfs(self, node.data_dir, "128m")
        cluster.start().fill(Values(4, 1000))
        (node.data_dir / "ballast").write_bytes(bytes(97 << 20))
        harness.wait_for(lambda: node.metric("disk_free_bytes") < 32 << 20,
                         "the free space metric to be updated")
        cluster.back_up()

        copied = node.metric("backup_copied_bytes_total", "admin")
        cluster.fill(Values(25, 100000))
        operation = cluster.json("backup", "create", "--no-wait")
        harness.wait_for(lambda: node.metric("backup_copied_bytes_total", "admin") > copied,
                         "the copy to start")
        pinned = set(node.data_dir.rglob("*.sst"))
        cluster.fill(Values(25, 100000))
        (node.data_dir / "more ballast").write_bytes(
            bytes(shutil.disk_usage(node.data_dir).free - (10 << 20)))
        harness.wait_for(lambda: not all(path.exists() for path in pinned),
                         "the obsolete tables to be deleted")
        self.assertEqual(cluster.json("operations", operation["id"], "--cancel")["state"],
                         "cancelled")

    def test_target_on_data_disk_preserves_the_reserve(self):
        cluster = self.create_cluster(3, 1, f"backup.target={self.target}/backups",
                                      "disk.reserve_bytes=16MiB", "raft.segment_bytes=4MiB")
        namespaces.mount_tmpfs(self, self.target, "128m")
        (self.target / "backups").mkdir()
        cluster.nodes[0].data_dir = self.target / "data"
        cluster.start().fill(Values(200, 100000))
        cluster.json("flush", "0")

        def leave_40_mib():
            """Grows the ballast file to leave 40 MiB free. This must be repeated, because the Raft
            log releases its space some time after the flush."""
            with open(self.target / "ballast", "ab") as ballast:
                copied = cluster.nodes[0].metric("backup_copied_bytes_total", "admin")
                free = shutil.disk_usage(self.target).free + copied
                ballast.write(bytes(max(0, free - (40 << 20))))
        leave_40_mib()
        with harness.repeating(leave_40_mib):
            self.expect_error(cluster.ctl("backup", "create"), 1, "with the data_dir of n0")
        self.assertEqual(self.files("backups/*/*/*"), [])

    def test_missing_or_unshared_target_is_rejected(self):
        cluster = self.create_cluster(2, 4)
        for node in cluster.nodes:
            node.flags += ("--set", f"backup.target={self.target}/{node.node_id}")
        cluster.start()
        self.expect_error(cluster.ctl("backup", "create"), 1, "/n0 does not exist")
        self.expect_error(cluster.ctl("backup", "list"), 1, "/n0 does not exist")
        for node in cluster.nodes:
            (self.target / node.node_id).mkdir()
        self.expect_error(cluster.ctl("backup", "create"), 1, "n1 cannot read the file that n0")
        self.assertEqual(self.files("*/*/*/*"), [])

    def test_s3(self):
        port, _ = harness.free_spaced_ports(5)
        server = subprocess.Popen(harness.with_parent_death_signal(
            sys.executable, "-B", harness.SOURCE / "tests/system/support/s3_server.py", self.target,
            str(port)))
        self.addCleanup(server.wait)
        self.addCleanup(server.kill)
        credentials = self.target / "credentials"
        credentials.write_text("test:tester\nwrong\n")
        self.settings = ("backup.target=s3://bucket/some/prefix",
                         f"backup.s3.endpoint=http://127.0.0.1:{port}",
                         f"backup.s3.credentials_file={credentials}")
        old = self.start_cluster()
        values = Values(100, 60000)
        old.fill(values)
        harness.wait_for(lambda: subprocess.run(
            ["curl", "-sf", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3",
             "-H", f"x-amz-content-sha256: {hashlib.sha256().hexdigest()}",
             f"http://test%3Atester:testing@127.0.0.1:{port}/bucket"],
            check=False).returncode == 0, "the bucket")
        self.expect_error(old.ctl("backup", "list"), 1, "returned 403 SignatureDoesNotMatch")
        credentials.write_text("test:tester\ntesting\n")
        first = old.back_up()
        old.fill(values.change(b"key1"))
        second = old.json("backup", "create")
        self.assertLess(second["bytes"], 70000)
        old.json("backup", "delete", first)
        new = self.start_cluster()
        new.json("restore", second["backup_id"])
        self.assertEqual(new.mismatched_keys(values), [])
        old.json("backup", "delete", second["backup_id"])
        self.assertEqual(sorted(path.read_bytes().isdigit()
                                for path in self.target.glob("devices/d1/objects/**/*.data")),
                         [True, True], "only the two token files remain")
        server.kill()
        old.nodes[0].kill()
        old.nodes[0].flags += ("--set", "backup.retry_timeout_ms=1000")
        old.start()
        self.expect_error(old.ctl("backup", "create"), 1, "cannot be reached")


class Schedules(backups.Test):
    def test_schedules_apply_retention_and_survive_admin_failover(self):
        cluster = self.start_cluster(3)
        values = Values(40, 1000)
        cluster.fill(values)
        manual_backup = cluster.back_up()
        cluster.json("backup", "schedule", "set", "often", "@every 1s", "--keep-last", 2)
        cluster.json("backup", "schedule", "set", "check", "@every 2s", "--verify")

        def done(schedule, node):
            cluster.fill(values.change(b"key1"))
            return [each["id"] for each in cluster.json("operations")["operations"]
                    if each["state"] == "done" and
                    (each["schedule"], each["node_id"]) == (schedule, node)]
        harness.wait_for(lambda: len(done("often", "n0")) >= 3 and done("check", "n0"), "backups")
        before = done("often", "n0")
        cluster.nodes[0].kill()
        harness.wait_for(lambda: len(done("often", "n1")) >= 2, "backups by the new active admin")
        self.assertEqual(done("often", "n0")[:len(before)], before)
        for name in ("often", "check"):
            cluster.json("backup", "schedule", "pause", name)
        cluster.json("backup", "verify")
        self.assertNotIn("failed", [each["state"]
                                    for each in cluster.json("operations")["operations"]])
        retained = cluster.backups()
        self.assertEqual([each["schedule"] for each in retained.values()], ["", "often", "often"])

        files = {path: path.stat().st_mtime_ns for path in self.files()}
        twin = self.start_cluster()
        twin.json("restore", max(retained))
        twin.json("backup", "schedule", "set", "often", "@every 1s", "--keep-last", 1)
        harness.wait_for(lambda: "older backups deleted" in twin.ctl("operations").stdout,
                         "retention to run")
        self.expect_error(twin.ctl("backup", "delete", manual_backup), 1, "to another cluster")
        self.assertEqual({path: path.stat().st_mtime_ns for path in files}, files)

        for backup in retained:
            cluster.json("backup", "delete", backup)
        self.assertEqual([path for path in files if path.exists()], [])


if __name__ == "__main__":
    harness.main()
