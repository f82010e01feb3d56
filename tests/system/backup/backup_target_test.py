"""Tests backup targets that fail, hang or are not shared, and operations that crash the admin
process."""

import concurrent.futures
import contextlib
import itertools
import json
import os
import re
import signal
import time
import unittest

from support import backups, faulty_s3, harness, namespaces
from support.backups import Values
from support.faulty_s3 import FaultyS3

# The minimum duration of the S3 outage during a backup.
OUTAGE_SECONDS = 120 if harness.LONG else 0
CRASHES_MAX = 5

requires_fuse = unittest.skipUnless(os.access("/dev/fuse", os.R_OK | os.W_OK),
                                    "requires access to /dev/fuse")


def wait_until_retrying(cluster, operation):
    """Waits until the operation is retrying, and returns the reason."""
    def retry_reason():
        current = cluster.admin("GetOperation", id=operation["id"])
        assert current.ended_ms == 0, current
        return current.retry_reason
    return harness.wait_for(retry_reason, "the operation to retry")


def wait_for_admin_health(node, status):
    harness.wait_for(lambda: node.page("admin", "/health").get("status") == status,
                     f"the admin process to be {status}")


class SwitchableTarget:
    """A directory target behind a symbolic link that can be redirected to a faulty location.

    "hung" is a FUSE mount whose requests are never served, "disconnected" is a FUSE mount that
    returns ENOTCONN, and "file" is a regular file. The mounts exist only in the node's mount
    namespace, so they cannot block other tests."""

    def __init__(self, directory, node):
        self.directory = directory
        for name in ("working", "hung", "disconnected"):
            (directory / name).mkdir()
        (directory / "file").touch()
        self.point_to("working")
        mount = "mount -i -c -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0 nk-test"
        node.flags += ("--set", f"backup.target={directory}/link")
        node.wrapper = (*namespaces.unshare(), "sh", "-ec",
                        f'{mount} "$0/disconnected" 9<>/dev/fuse; '
                        f'exec 9<>/dev/fuse; {mount} "$0/hung"; exec "$@"', str(directory))

    def point_to(self, name):
        (self.directory / "new-link").symlink_to(name)
        (self.directory / "new-link").replace(self.directory / "link")

    @contextlib.contextmanager
    def switched_to(self, name):
        self.point_to(name)
        yield
        self.point_to("working")


class S3Test(backups.Test):
    def setUp(self):
        super().setUp()
        self.s3 = FaultyS3(self)
        self.settings = self.s3.settings
        self.values = Values(40, 1000)


class SlowTarget(S3Test):
    def test_a_manifest_that_arrives_slowly_is_listed(self):
        cluster = self.start_cluster()
        cluster.fill(self.values)
        backup = cluster.back_up()
        faults = [faulty_s3.TRICKLE]

        def trickle_manifest_once(method, path):
            return faults.pop() if faults and method == "GET" and backup in path else None

        with self.s3.injecting(trickle_manifest_once):
            listed = cluster.json("backup", "list", "--timeout", "5m")["backups"]
        self.assertEqual(faults, [])
        self.assertEqual([entry["id"] for entry in listed], [backup])
        self.assertNotIn("backup target is not responding",
                         [line["message"] for line in cluster.nodes[0].log()])


class TransientErrors(S3Test):
    def test_a_backup_survives_an_outage(self):
        cluster = self.start_cluster()
        cluster.fill(self.values)
        puts = itertools.count()
        outage = []

        def fail_from_the_fourth_put(method, _):
            if method == "PUT" and next(puts) == 3:
                outage.append(time.monotonic())
            return 503 if outage else None
        with self.s3.injecting(fail_from_the_fourth_put):
            operation = cluster.json("backup", "create", "--no-wait")
            self.assertIn("503 SlowDown", wait_until_retrying(cluster, operation))
            self.assertRegex(cluster.ctl("operations").stdout, "running .* retrying: .* 503")
            harness.wait_for(
                lambda: cluster.nodes[0].metric("backup_target_retries_total", "gateway") >= 6,
                "several retries")
            wait_for_admin_health(cluster.nodes[0], "degraded")
            time.sleep(max(0, outage[0] + OUTAGE_SECONDS - time.monotonic()))
        result = cluster.json("operations", operation["id"])
        self.assertEqual((result["state"], result["retry_reason"]), ("done", ""))
        wait_for_admin_health(cluster.nodes[0], "healthy")
        cluster.json("backup", "verify", result["backup_id"])

    def test_every_operation_retries_every_transient_error(self):
        old, new = self.start_cluster(1, 2), self.start_cluster(1, 2)
        old.fill(self.values)
        faults = itertools.cycle((500, 502, 503, 504, 429, 408, 400, faulty_s3.RESET,
                                  faulty_s3.TRUNCATE))
        failed = set()

        def fail_each_request_once(*request):
            if request in failed:
                return None
            failed.add(request)
            return next(faults)

        def run(cluster, *words):
            failed.clear()
            result = cluster.json(*words)
            self.assertEqual(result.get("warning", ""), "")
            return result
        with self.s3.injecting(fail_each_request_once):
            backup = run(old, "backup", "create")["backup_id"]
            self.assertEqual(len(run(old, "backup", "list")["backups"]), 1)
            run(old, "backup", "verify", backup)
            run(new, "restore", backup)
            run(old, "backup", "delete", backup)
        self.assertEqual(new.mismatched_keys(self.values), [])
        self.assertEqual([key for key in self.s3.objects if "/objects/" in key], [])

    def test_a_permanent_error_is_not_retried(self):
        cluster = self.start_cluster()
        with self.s3.injecting(lambda *_: 403):
            self.expect_error(cluster.ctl("backup", "create"), 1,
                              "403 InvalidAccessKeyId; check backup.s3.credentials_file")
            wait_for_admin_health(cluster.nodes[0], "degraded")
        self.assertEqual(cluster.nodes[0].metric("backup_target_retries_total", "gateway"), 0)
        wait_for_admin_health(cluster.nodes[0], "healthy")

    def test_a_missing_directory_keeps_the_target_degraded(self):
        cluster = self.create_cluster(1, 4, f"backup.target={self.target}").start()
        node = cluster.nodes[0]
        cluster.fill(self.values)
        cluster.json("backup", "create")
        unmounted = self.target.rename(f"{self.target}-unmounted")
        self.expect_error(cluster.ctl("backup", "create"), 1, "does not exist")
        wait_for_admin_health(node, "degraded")
        self.assertNotIn("backup target recovered", [line["message"] for line in node.log()])
        self.assertIn("warning: the target is failing", cluster.ctl("status").stdout)
        unmounted.rename(self.target)
        wait_for_admin_health(node, "healthy")
        self.assertEqual(json.loads(cluster.ctl("status", "--json").stdout)["backup"],
                         {"target": "healthy", "deletion_suspended": False})

    @requires_fuse
    def test_only_transient_file_system_errors_are_retried(self):
        cluster = self.create_cluster(1, 4)
        target = SwitchableTarget(self.target, cluster.nodes[0])
        cluster.start().fill(self.values)
        with target.switched_to("file"):
            self.expect_error(cluster.ctl("backup", "create"), 1, "Not a directory")
        self.assertEqual(cluster.nodes[0].metric("backup_target_retries_total", "gateway"), 0)
        with target.switched_to("disconnected"):
            operation = cluster.json("backup", "create", "--no-wait")
            self.assertIn("is not connected", wait_until_retrying(cluster, operation))
        cluster.json("backup", "verify", cluster.json("operations", operation["id"])["backup_id"])

    def test_a_failed_scheduled_backup_is_retried_before_the_next_run(self):
        cluster = self.start_cluster(1, 4, "backup.retry_timeout_ms=5000")
        node = cluster.nodes[0]
        cluster.json("backup", "schedule", "set", "daily", "@every 24h")
        node.kill()
        node.shift_clock(86400, roles=["admin"])

        def operations(state):
            return [each for each in cluster.json("operations")["operations"]
                    if each["state"] == state]
        with self.s3.injecting(lambda method, _: 503 if method == "PUT" else None):
            cluster.start()
            failed = harness.wait_for(lambda: operations("failed"), "the backup to fail")[0]
            harness.wait_for(
                lambda: "(retry of a failed backup)" in cluster.ctl("backup", "schedule").stdout,
                "the schedule to show the retry")
        self.assertIn("503 SlowDown (timed out after", failed["message"])
        retry, = harness.wait_for(lambda: operations("done"), "the retry")
        self.assertEqual(cluster.backups()[retry["backup_id"]]["schedule"], "daily")
        schedule, = cluster.json("backup", "schedule")["schedules"]
        self.assertGreater(schedule["next_ms"], retry["created_ms"] + 23 * 3600 * 1000)
        self.assertFalse(schedule["retrying"])


class HungTarget(S3Test):
    def setUp(self):
        super().setUp()
        self.secret_file = self.target / "secret"
        self.secret_file.write_text(os.urandom(32).hex())
        self.secret_setting = f"cluster.secret_file={self.secret_file}"

    def check_hung_target(self, cluster, hang):
        node = cluster.nodes[0]
        cluster.fill(self.values)
        first = cluster.back_up()
        with hang(), concurrent.futures.ThreadPoolExecutor() as pool:
            operation = cluster.json("backup", "create", "--no-wait")
            listings = [pool.submit(cluster.ctl, "backup", "list") for _ in range(4)]
            self.assertIn("is not responding", wait_until_retrying(cluster, operation))
            wait_for_admin_health(node, "degraded")
            self.assertEqual(node.metric("backup_target_degraded", "gateway"), 1)
            self.assertIn("warning: the target is not responding", cluster.ctl("status").stdout)
            for listing in listings:
                self.expect_error(listing.result(), 1, "is not responding (timed out after")

            cluster.json("flush", "0")
            cluster.json("user", "set", "anonymous", "--admin", "--secret-file", self.secret_file)
            cluster.json("user", "add", "reader", "--secret-file", self.secret_file)
            self.assertEqual(cluster.admin("GetOperation", id=operation["id"]).ended_ms, 0)
            self.assertEqual(cluster.json("operations", operation["id"], "--cancel")["state"],
                             "cancelled")
        wait_for_admin_health(node, "healthy")
        self.assertEqual(list(cluster.backups()), [first])

        # Restart the node while the target hangs. It must resume the backup afterward.
        with hang():
            operation = cluster.json("backup", "create", "--no-wait")
            harness.wait_for(lambda: cluster.admin("GetOperation", id=operation["id"]).step,
                             "the backup to start")
            self.assertEqual(node.stop(), 0, node.log_tail())
        return operation

    def test_unresponsive_s3_server(self):
        cluster = self.start_cluster(1, 4, self.secret_setting)
        operation = self.check_hung_target(
            cluster, lambda: self.s3.injecting(lambda *_: faulty_s3.HANG))
        cluster.start().json("operations", operation["id"])

    @requires_fuse
    def test_unresponsive_mount(self):
        cluster = self.create_cluster(1, 4, self.secret_setting)
        target = SwitchableTarget(self.target, cluster.nodes[0])

        def hang():
            return target.switched_to("hung")
        operation = self.check_hung_target(cluster.start(), hang)
        with hang():
            cluster.start()
            self.assertEqual(cluster.admin("GetOperation", id=operation["id"]).ended_ms, 0)
            self.assertEqual(cluster.nodes[0].stop(), 0)
        cluster.start().json("operations", operation["id"])


class UnsharedStorage(backups.Test):
    def grow(self, cluster):
        """Adds a node whose ID sorts first, so that it becomes the active admin."""
        node = cluster.add_node()
        # The node does not inherit the backup target.
        node.flags = (*cluster.seed_flags(), "--total-shards", str(cluster.shards))
        node.node_id = "a0"
        return node

    @staticmethod
    def wait_for_state(cluster, backup, state):
        """Waits until the backup is listed in `state`. Every successful listing must include the
        backup, even while the active admin changes."""
        def listed():
            result = cluster.ctl("backup", "list", "--json")
            if result.returncode != 0:
                return None
            entry, = (each for each in json.loads(result.stdout)["backups"] if each["id"] == backup)
            return entry if entry["state"] == state else None
        return harness.wait_for(listed, f"the backup to be listed as {state}")

    def test_a_cluster_without_a_target_rejects_backups_and_lists_snapshots(self):
        self.settings = ()
        cluster = self.start_cluster(3)
        cluster.fill(Values(20, 100))
        for words in (("backup", "create"), ("backup", "schedule", "set", "daily", "@daily")):
            self.expect_error(cluster.ctl(*words), 1, "set backup.target on every node")
        snapshot = cluster.admin("SnapshotShard", id=1).backup_id
        holder = cluster.nodes[0]
        holder.kill()
        entry = self.wait_for_state(cluster, snapshot, "unreachable")
        self.assertEqual(entry["location"], f"n0:{holder.data_dir}/backups")
        self.assertIn(entry["location"], cluster.ctl("backup", "list").stderr)
        for command in ("show", "verify"):
            self.expect_error(cluster.ctl("backup", command, snapshot), 1, entry["location"])
        other = cluster.admin("SnapshotShard", id=2).backup_id

        holder.start()
        self.wait_for_state(cluster, snapshot, "good")
        self.wait_for_state(cluster, other, "unreachable")
        cluster.json("restore", snapshot, "--prefix", "")
        self.assertIn("files were not deleted", cluster.json("backup", "delete", other)["message"])
        self.assertEqual(list(cluster.backups()), [snapshot])

    def test_a_single_node_with_a_schedule_grows(self):
        self.settings = ()
        cluster = self.start_cluster()
        backup = cluster.back_up()
        cluster.json("backup", "schedule", "set", "often", "@every 1s")
        self.grow(cluster).start()
        self.wait_for_state(cluster, backup, "unreachable")
        harness.wait_for(lambda: re.search("failed .* a0 .*set backup.target on every node",
                                           cluster.ctl("operations").stdout), "a rejected run")

    def test_a_node_joins_with_its_own_directory(self):
        cluster = self.start_cluster()
        deleted, retained = cluster.back_up(), cluster.back_up()
        cluster.json("backup", "delete", deleted)
        node = self.grow(cluster)
        (self.target / "own").mkdir()
        node.flags += ("--set", f"backup.target={self.target}/own")
        node.start()
        self.wait_for_state(cluster, retained, "unreachable")
        self.assertEqual(list(cluster.backups()), [retained])
        self.expect_error(cluster.ctl("backup", "create"), 1, "all nodes need the same")


class CrashLoops(S3Test):
    def kill_admin_on(self, node, method):
        """Returns a fault injector that kills the admin process, and the set of killed PIDs."""
        killed = set()

        def choose_fault(requested, path):
            if requested != method or not ("/objects/" in path or "/backups/" in path):
                return None
            killed.add(node.pid("admin"))
            node.kill_role("admin")
            return faulty_s3.RESET
        return self.s3.injecting(choose_fault), killed

    def test_an_operation_that_keeps_crashing_fails(self):
        cluster = self.start_cluster()
        cluster.fill(self.values)
        injector, killed = self.kill_admin_on(cluster.nodes[0], "PUT")
        with injector:
            self.expect_error(cluster.ctl("backup", "create"), 1, f"crashed {CRASHES_MAX} times")
        self.assertEqual(len(killed - {None}), CRASHES_MAX)
        self.assertEqual(cluster.backups(), {})
        cluster.back_up()

    def test_crashes_after_publication_do_not_delete_the_backup(self):
        cluster = self.start_cluster()
        cluster.fill(self.values)
        injector, _ = self.kill_admin_on(cluster.nodes[0], "DELETE")
        with injector:
            failed = cluster.json("backup", "create", code=1)
        cluster.json("backup", "verify", failed["backup_id"])

    def test_graceful_restarts_are_not_crashes(self):
        cluster = self.start_cluster()
        node = cluster.nodes[0]
        with self.s3.injecting(lambda *_: 503):
            operation = cluster.json("backup", "create", "--no-wait")
            for _ in range(CRASHES_MAX):
                wait_until_retrying(cluster, operation)
                pid = node.pid("admin")
                os.kill(pid, signal.SIGTERM)
                harness.wait_for(lambda pid=pid: node.pid("admin") not in (None, pid), "a restart")
        cluster.json("operations", operation["id"])


if __name__ == "__main__":
    namespaces.main()
