"""Tests a cluster that shares its backup target with a clone created from a copy of its disk."""

import json
import shutil

from support import backups, harness
from support.backups import Values
from support.faulty_s3 import FaultyS3

SUSPENDED = "deletion is suspended"
TOKENS_MAX = 64


def admin_health(cluster):
    return cluster.nodes[0].http("admin", "GET", "/health").body.decode()


def own_backups(cluster):
    return [name for name, backup in cluster.backups().items() if backup["own"]]


class ClonedCluster(backups.Test):
    def clone(self, original):
        """Returns a stopped cluster with a copy of the disk of `original`, which must be
        stopped."""
        clone = self.create_cluster(1, 4, *self.settings)
        shutil.copytree(original.nodes[0].data_dir, clone.nodes[0].data_dir, dirs_exist_ok=True,
                        ignore=shutil.ignore_patterns("run"))
        return clone

    def start_original_and_clone(self):
        """Returns two clusters with diverged data, and a backup taken before the cloning."""
        original = self.start_cluster()
        original.fill(Values(20, 100))
        common = original.back_up()
        original.nodes[0].stop()
        clone = self.clone(original).start()
        original.start()
        for cluster, name in ((original, b"original"), (clone, b"clone")):
            cluster.fill({b"name": name})
        return original, clone, common

    def run_schedule(self, *clusters):
        """Runs a schedule with --keep-last 1 until each cluster has completed two more backups."""
        def completed(cluster):
            return sum(each["schedule"] == "often" and each["state"] == "done"
                       for each in cluster.json("operations")["operations"])
        goals = {cluster: completed(cluster) + 2 for cluster in clusters}
        for cluster in clusters:
            cluster.json("backup", "schedule", "set", "often", "@every 1s", "--keep-last", 1)
        for cluster, goal in goals.items():
            harness.wait_for(lambda c=cluster, g=goal: completed(c) >= g, "scheduled backups")
            cluster.json("backup", "schedule", "pause", "often")
        for cluster in clusters:
            cluster.json("backup", "verify")

    def expect_warning(self, cluster):
        node = cluster.nodes[0]
        harness.wait_for(lambda: "backup-deletion-suspended" in admin_health(cluster),
                         "the health warning")
        self.assertEqual(json.loads(admin_health(cluster))["status"], "degraded")
        self.assertIn(b"\nbackup_deletion_suspended 1", node.http("admin", "GET", "/metrics").body)
        self.assertIn("second writer detected", node.log_tail(1000))
        self.assertIn("a second writer was detected", cluster.ctl("status").stdout)
        self.assertIn(SUSPENDED, cluster.ctl("backup", "list").stderr)

    def expect_name(self, cluster, backup, name):
        """Checks that the backup was taken from the cluster called `name`."""
        prefix = f"from/{backup}/"
        cluster.json("restore", backup, "--prefix", "name", "--to-prefix", prefix)
        self.assertEqual(cluster.call("get", key=prefix.encode()).value, name)

    def test_neither_cluster_deletes_or_claims_the_backups_of_the_other(self):
        original, clone, common = self.start_original_and_clone()
        self.run_schedule(original)
        _, latest = own_backups(original)
        files = {path: path.read_bytes() for path in self.files()}
        self.assertEqual(own_backups(clone), [common])

        self.run_schedule(clone)
        self.assertEqual({path: path.read_bytes() for path in files}, files)
        self.assertEqual(own_backups(original), [common, latest])
        clone_backups = own_backups(clone)
        self.assertGreaterEqual(len(clone_backups), 2)
        self.assertFalse({common, latest} & set(clone_backups))
        self.expect_warning(clone)
        self.expect_error(clone.ctl("backup", "delete", latest), 1, "to another cluster")
        self.expect_error(clone.ctl("backup", "delete", clone_backups[0]), 1, SUSPENDED)

        self.run_schedule(original)
        self.assertLessEqual({latest, *clone_backups}, set(original.backups()))
        original.nodes[0].kill()
        self.expect_warning(original.start())

        for cluster in (original, clone):
            self.assertTrue(cluster.json("backup", "resume-deletion")["was_suspended"])
        self.run_schedule(original, clone)
        self.assertEqual(len(original.backups()), 3)
        for cluster, name in ((original, b"original"), (clone, b"clone")):
            self.assertNotIn("backup-deletion-suspended", admin_health(cluster))
            self.expect_name(cluster, own_backups(cluster)[-1], name)

    def test_simultaneous_schedules_do_not_collide(self):
        original, clone, _ = self.start_original_and_clone()
        self.run_schedule(original, clone)
        self.assertFalse(set(own_backups(original)) & set(own_backups(clone)))
        for cluster, name in ((original, b"original"), (clone, b"clone")):
            self.expect_warning(cluster)
            self.expect_name(cluster, own_backups(cluster)[-1], name)

    def test_a_writer_that_leaves_no_token_is_detected_by_its_manifest(self):
        original, clone, common = self.start_original_and_clone()
        original.back_up()
        for path in (*self.files("*/writer"), *self.files("*/candidate")):
            path.unlink()
        files = self.files()
        self.expect_error(clone.ctl("backup", "delete", common), 1, SUSPENDED)
        self.assertEqual(self.files(), files)
        self.expect_warning(clone)

    def start_slow_backup(self, rate):
        original = self.start_cluster(1, 4, f"backup.rate_limit_bytes_per_s={rate}")
        original.fill(Values(20, 100))
        operation = original.admin("CreateBackup")
        harness.wait_for(lambda: self.files("*/objects/[0-9a-f]*"), "the first object")
        return original, operation

    def test_a_clone_does_not_resume_a_backup_under_the_id_of_the_original(self):
        original, operation = self.start_slow_backup("8KiB")
        original.nodes[0].kill()
        clone = self.clone(original)
        # Remove the rate limit.
        original.nodes[0].flags = clone.nodes[0].flags
        original.start().json("operations", operation.id)
        files = {path: path.read_bytes() for path in self.files()}

        resumed = clone.start().json("operations", operation.id)
        self.assertNotEqual(resumed["backup_id"], operation.backup_id)
        self.assertIn(SUSPENDED, resumed["warning"])
        self.assertEqual(own_backups(clone), [resumed["backup_id"]])
        self.assertEqual({path: path.read_bytes() for path in files}, files)

    def test_a_backup_is_not_published_in_a_directory_that_was_taken_over(self):
        original, operation = self.start_slow_backup("512KiB")
        self.files("*/writer")[0].write_text("12345")
        objects = self.files("*/objects/[0-9a-f]*")
        self.assertIn("took over", original.json("operations", operation.id, code=1)["message"])
        self.assertEqual(original.backups(), {})
        self.assertLessEqual({path for path in objects if ".part" not in path.name},
                             set(self.files()))

    def test_a_clone_does_not_sweep_the_running_backup_of_the_original(self):
        original = self.start_cluster()
        original.fill(Values(20, 100))
        common = original.back_up()
        original.fill({b"name": b"original"})
        node = original.nodes[0]
        node.stop()
        flags = node.flags
        node.flags = (*flags, "--set", "backup.rate_limit_bytes_per_s=8KiB")
        operation = original.start().admin("CreateBackup")
        pattern = f"*/objects/{'[0-9a-f]' * 64}-{operation.id}"
        harness.wait_for(lambda: self.files(pattern), "the first object")
        node.kill()
        node.flags = flags
        unpublished = self.files(pattern)

        # Make the target unavailable, so that the clone's copy of the operation fails without
        # claiming the backup directory.
        unmounted = self.target.rename(f"{self.target}-unmounted")
        clone = self.clone(original).start()
        clone.json("operations", operation.id, code=1)
        unmounted.rename(self.target)
        clone.json("backup", "delete", common)
        self.assertEqual(self.files("*/objects/[0-9a-f]*-1"), [])
        self.assertEqual(self.files(pattern), unpublished)

        original.start().json("operations", operation.id)
        self.expect_name(original, operation.backup_id, b"original")

    def test_a_backup_is_not_published_if_one_of_its_objects_was_deleted(self):
        s3 = FaultyS3(self)
        self.settings = s3.settings
        cluster = self.start_cluster()
        cluster.fill(Values(20, 100))
        first = cluster.back_up()
        reused = [key for key in s3.objects if "/objects/" in key]
        claims = []

        def delete_during_second_claim(method, path):
            if method == "PUT" and path.endswith("/writer"):
                claims.append(path)
                if len(claims) == 2:
                    for key in reused:
                        del s3.objects[key]

        with s3.injecting(delete_during_second_claim):
            failed = cluster.json("backup", "create", code=1)
        self.assertIn("is missing, so the backup was not published", failed["message"])
        self.assertEqual(list(cluster.backups()), [first])
        cluster.json("backup", "verify", cluster.back_up())


class FailedClaims(backups.Test):
    def test_failed_backups_do_not_make_a_cluster_report_a_second_writer(self):
        s3 = FaultyS3(self)
        self.settings = s3.settings
        cluster = self.start_cluster(1, 1)
        cluster.fill({b"name": b"original"})
        backup_ids = [cluster.back_up()]
        outages = {
            "all requests fail": lambda method, path: 403,
            "writes fail": lambda method, path: 403 if method == "PUT" else None,
            "writes fail and the token is missing":
                lambda method, path: 403 if method == "PUT" else None,
        }
        for name, outage in outages.items():
            hidden = {key: s3.objects.pop(key) for key in list(s3.objects)
                      if "missing" in name and key.endswith(("/writer", "/candidate"))}
            with s3.injecting(outage):
                for _ in range(TOKENS_MAX):
                    operation = cluster.admin("CreateBackup")
                    harness.wait_for(
                        lambda o=operation: cluster.admin("GetOperation", id=o.id).ended_ms,
                        "the backup to fail")
            s3.objects |= hidden
            cluster.nodes[0].stop()
            backup_ids.append(cluster.start().back_up())
            self.assertEqual(own_backups(cluster), backup_ids, name)
        cluster.json("backup", "delete", backup_ids[0])


class ClonedNodes(backups.Test):
    def test_a_clone_with_its_own_seeds_does_not_contact_the_original(self):
        original = self.start_cluster(3)
        original.fill({b"name": b"original"})
        original.wait_ok_to_stop(original.nodes[0])
        clone = self.create_cluster(3, 4, *self.settings)
        for node in original.nodes:
            node.stop()
        for node, copy in zip(original.nodes, clone.nodes):
            shutil.copytree(node.data_dir, copy.data_dir, dirs_exist_ok=True,
                            ignore=shutil.ignore_patterns("run"))
        original.start()
        clone.start().fill({b"name": b"clone"})
        self.assertEqual(original.call("get", key=b"name").value, b"original")

        # After a cluster switches to a new backup directory, its other admin processes must look
        # for the marker file in the new directory.
        backup_ids = [original.back_up(), clone.back_up()]
        self.assertEqual([own_backups(original), own_backups(clone)],
                         [backup_ids[:1], backup_ids[1:]])


if __name__ == "__main__":
    harness.main()
