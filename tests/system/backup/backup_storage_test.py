"""Tests backups on storage that loses, moves, expires, archives or protects their files."""

import random
import re
import shutil
import threading
import time

from support import backups, harness
from support.backups import Values
from support.faulty_s3 import DAY_SECONDS, EMPTY, OBJECT_BYTES_MAX, FaultyS3

STEPS = 300 if harness.LONG else 15


def states(cluster):
    return {name: backup["state"] for name, backup in cluster.backups().items()}


def run_schedule(cluster, keep_last):
    """Runs a schedule with a retention policy until it has made at least one backup, and returns
    its last operation."""
    def operations():
        return [each for each in cluster.json("operations")["operations"]
                if each["schedule"] == "often"]
    before = max((each["id"] for each in operations()), default=0)
    cluster.json("backup", "schedule", "set", "often", "@every 1s", "--keep-last", keep_last)
    harness.wait_for(lambda: any(each["id"] > before for each in operations()), "a scheduled run")
    cluster.json("backup", "schedule", "pause", "often")
    harness.wait_for(lambda: all(each["ended_ms"] for each in operations()), "the run to end")
    return max(operations(), key=lambda each: each["id"])


class MissingBackups(backups.Test):
    def test_nothing_is_deleted_while_a_manifest_is_missing(self):
        cluster = self.start_cluster()
        cluster.fill(Values(20, 1000))
        first = cluster.back_up()
        objects = self.files("*/objects/*")
        manifest, = self.files("*/backups/*")
        moved = manifest.rename(self.target / "moved")
        cluster.fill(Values(20, 2000))
        second = cluster.json("backup", "create")
        self.assertIn(f"missing from the target: {first}", second["warning"])
        self.assertEqual([path for path in objects if not path.exists()], [])
        self.assertEqual(states(cluster), {first: "unreachable", second["backup_id"]: "good"})
        self.assertRegex(cluster.ctl("status").stdout,
                         "(?s)backups are missing from the target.*delete BACKUP --cluster")
        harness.wait_for(lambda: cluster.nodes[0].metric("backup_missing", "admin") == 1, "a gauge")
        self.expect_error(cluster.ctl("backup", "delete", second["backup_id"]), 1, "are missing")
        self.expect_error(cluster.ctl("backup", "verify"), 1, f"the target: {first}")

        moved.rename(manifest)
        self.assertIn("2, all intact", cluster.json("backup", "verify")["message"])
        self.assertNotIn("missing", cluster.ctl("status").stdout)
        cluster.json("backup", "delete", first)

    def test_a_move_that_has_copied_only_the_manifests_raises_a_problem(self):
        cluster = self.start_cluster()
        cluster.fill(Values(20, 1000))
        cluster.back_up()
        objects = {path: path.read_bytes() for path in self.files("*/objects/*")}
        for path in objects:
            path.unlink()
        self.expect_error(cluster.ctl("backup", "verify"), 1, "is corrupt")
        self.assertRegex(cluster.ctl("status").stdout, "(?s)files of backups.*finish the copy")
        for path, contents in objects.items():
            path.write_bytes(contents)
        self.assertIn("all intact", cluster.json("backup", "verify")["message"])
        self.assertNotIn("files of backups", cluster.ctl("status").stdout)

    def test_the_verification_of_a_missing_backup_raises_the_problem(self):
        cluster = self.start_cluster()
        lost = cluster.back_up()
        self.files("*/backups/*")[0].unlink()
        self.expect_error(cluster.ctl("backup", "verify", lost), 1, "no such backup")
        self.assertEqual(states(cluster), {lost: "unreachable"})
        self.assertIn("backups are missing from the target", cluster.ctl("status").stdout)

    def test_an_emptied_target_is_used_only_after_its_backups_are_given_up(self):
        cluster = self.start_cluster()
        cluster.fill(Values(20, 1000))
        lost = cluster.back_up()
        shutil.rmtree(*self.files("*"))
        self.expect_error(cluster.ctl("backup", "create"), 1, "has lost all backups")
        self.assertEqual(self.files("*"), [])
        self.assertIn("removed from the list", cluster.json("backup", "delete", lost)["message"])
        backup = cluster.json("backup", "create")
        self.assertEqual((backup["warning"], states(cluster)), ("", {backup["backup_id"]: "good"}))

    def test_a_backup_of_another_cluster_is_good_only_after_a_verification(self):
        cluster = self.start_cluster()
        cluster.fill(Values(20, 1000))
        backup = cluster.back_up()
        other = self.start_cluster()
        path = self.files("*/objects/*")[0]
        moved = path.rename(self.target / "moved")
        self.assertEqual(states(other), {backup: "unverified"})
        self.assertEqual(other.json("backup", "show", backup)["state"], "unverified")
        self.assertIn("backup verify", other.ctl("backup", "list").stderr)
        self.expect_error(other.ctl("backup", "verify", backup), 1, "is corrupt")
        self.assertEqual(states(other), {backup: "corrupt"})
        moved.rename(path)
        other.json("backup", "verify", backup)
        self.assertEqual(states(other), {backup: "good"})

    def test_a_backup_that_reappears_after_it_was_given_up_is_not_good(self):
        cluster = self.start_cluster()
        cluster.fill(Values(20, 1000))
        lost = cluster.back_up()
        manifest, = self.files("*/backups/*")
        moved = manifest.rename(self.target / "moved")
        cluster.json("backup", "delete", lost)
        cluster.fill(Values(20, 2000))
        newer = cluster.back_up()
        moved.rename(manifest)
        cluster.json("backup", "delete", newer)
        self.assertEqual(states(cluster), {lost: "unverified"})
        self.expect_error(cluster.ctl("backup", "verify"), 1, "is corrupt")
        self.assertEqual(states(cluster), {lost: "corrupt"})


class S3Test(backups.Test):
    def setUp(self):
        super().setUp()
        self.s3 = FaultyS3(self)
        self.settings = self.s3.settings
        self.cluster = self.start_cluster(1, 2)
        self.values = Values(20, 1000)
        self.cluster.fill(self.values)

    def objects(self):
        return [key for key in list(self.s3.objects) if "/objects/" in key]


class Outages(S3Test):
    def test_not_found_is_retried_unless_a_listing_confirms_it(self):
        backup = self.cluster.back_up()
        for listing_fault in (500, None):
            faults = dict.fromkeys(self.objects(), 404)
            listing_faults = []

            def fail_once(method, path, faults=faults, pending=listing_faults, then=listing_fault):
                if method == "LIST":
                    return pending.pop() if pending else None
                fault = faults.pop(path.removeprefix("/bucket/"), None)
                pending.extend([then] if fault else [])
                return fault
            with self.s3.injecting(fail_once):
                self.cluster.json("backup", "verify")
            self.assertEqual((faults, states(self.cluster)), ({}, {backup: "good"}))
        del self.s3.objects[self.objects()[0]]
        self.expect_error(self.cluster.ctl("backup", "verify"), 1, "is corrupt")


class LifecycleRules(S3Test):
    def test_objects_that_expire_are_not_reused(self):
        self.cluster.back_up()
        self.assertEqual(self.cluster.json("backup", "create")["bytes"], 0)
        self.s3.expiration_days, self.s3.expiring_sizes = 30, range(5000, OBJECT_BYTES_MAX)
        self.s3.pass_days(29)
        newest = self.cluster.json("backup", "create")
        self.assertIn("a lifecycle rule of the target expires", newest["warning"])
        self.assertIn("lifecycle rule", self.cluster.ctl("status").stdout)
        self.s3.pass_days(29)
        self.cluster.json("backup", "verify", newest["backup_id"])
        self.s3.expiration_days = None
        self.assertEqual(self.cluster.json("backup", "create")["warning"], "")
        self.assertNotIn("lifecycle rule", self.cluster.ctl("status").stdout)

    def check_that_the_next_backup_outlives_the_objects(self):
        self.s3.expiration_days = 30
        self.s3.pass_days(29)
        newest = self.cluster.json("backup", "create")
        self.s3.pass_days(29)
        self.cluster.json("backup", "verify", newest["backup_id"])
        self.assertIn("a lifecycle rule of the target expires", newest["warning"])

    def test_a_rule_that_spares_the_smallest_and_the_largest_object_is_found(self):
        self.cluster.back_up()
        self.cluster.fill(Values(1, 200_000, b"large"))
        self.cluster.back_up()
        self.s3.expiring_sizes = range(5000, 64_000)
        self.check_that_the_next_backup_outlives_the_objects()

    def back_up_tables_of_similar_sizes(self):
        """Returns the object that is neither the smallest nor the largest of the three tables."""
        for index in range(3):
            self.cluster.fill(Values(1, 70_000 + index * 10_000, b"large%d" % index))
            self.cluster.back_up()
        return sorted(self.objects(), key=lambda key: len(self.s3.objects[key]))[-2]

    def test_a_rule_for_a_narrow_range_of_sizes_is_found(self):
        size = len(self.s3.objects[self.back_up_tables_of_similar_sizes()])
        self.s3.expiring_sizes = range(size, size + 1)
        self.check_that_the_next_backup_outlives_the_objects()

    def test_a_rule_that_selects_a_tag_is_found(self):
        self.s3.tagged = {self.back_up_tables_of_similar_sizes()}
        self.s3.expiration_needs_tag = True
        self.check_that_the_next_backup_outlives_the_objects()

    def test_an_expiration_that_only_uploads_announce_prevents_reuse(self):
        self.cluster.back_up()
        self.s3.methods_with_expiration = ("PUT",)
        self.check_that_the_next_backup_outlives_the_objects()

    def test_a_rule_is_reported_even_if_the_backup_rewrites_all_archived_objects(self):
        self.cluster.back_up()
        self.s3.storage_classes = dict.fromkeys(self.objects(), "GLACIER")
        self.assertIn("has archived files", self.cluster.json("backup", "create")["warning"])
        self.assertEqual(self.s3.storage_classes, {})

    def test_archived_objects_are_rewritten_or_reported(self):
        for storage_class in ("DEEP_ARCHIVE", "INTELLIGENT_TIERING"):
            older = self.cluster.back_up()
            self.s3.pass_days(100)
            self.s3.storage_classes = dict.fromkeys(self.objects(), storage_class)
            self.s3.archived_tier = set(self.objects())
            self.cluster.fill(self.values.change(b"key1"))
            newest = self.cluster.json("backup", "create")
            self.assertIn("has archived files", newest["warning"])
            self.assertEqual(states(self.cluster)[older], "archived")
            self.cluster.json("backup", "verify", newest["backup_id"])
            self.expect_error(self.cluster.ctl("backup", "verify", older), 1, "has archived files")
            self.expect_error(self.cluster.ctl("restore", older, "--prefix", ""), 1,
                              "must be retrieved first")
            self.s3.storage_classes, self.s3.archived_tier = {}, set()
            self.cluster.json("backup", "verify")
            self.assertEqual(set(states(self.cluster).values()), {"good"})

    def test_an_archived_manifest_does_not_block_the_other_backups(self):
        older = self.cluster.back_up()
        self.s3.storage_classes = dict.fromkeys(self.s3.objects, "GLACIER")
        newest = self.cluster.back_up()
        self.assertEqual(states(self.cluster), {older: "archived", newest: "good"})
        self.cluster.json("backup", "delete", older)


class ObjectLock(S3Test):
    def test_a_new_backup_is_locked_for_at_least_half_of_the_retention_period(self):
        self.cluster.back_up()
        for period, elapsed, copies in ((30, 0, True), (30, 14, False), (30, 2, True),
                                        (30, 40, True), (90, 0, True), (10, 1, False)):
            self.s3.retention_days = period
            self.s3.pass_days(elapsed)
            backup = self.cluster.json("backup", "create")
            locked_until = min(self.s3.locked_until.get(key, 0) for key in self.objects())
            self.assertGreater((locked_until - time.time()) / DAY_SECONDS, period / 2)
            self.assertEqual((backup["bytes"] > 0, backup["warning"]), (copies, ""))

    def test_retention_keeps_a_locked_backup_whole_and_deletes_it_later(self):
        self.s3.object_lock = lambda key: True
        first = run_schedule(self.cluster, 1)["backup_id"]
        locked = set(self.s3.objects)
        self.s3.object_lock = lambda key: key in locked
        self.cluster.fill(Values(20, 2000))
        second = run_schedule(self.cluster, 1)["backup_id"]
        third = run_schedule(self.cluster, 1)
        self.assertIn("is protected from deletion", third["warning"])
        listed = states(self.cluster)
        self.assertEqual((listed[first], second in listed), ("good", False))
        self.expect_error(self.cluster.ctl("backup", "delete", first), 1, "is protected")
        self.assertNotIn("warning", self.cluster.ctl("status").stdout)
        self.cluster.json("backup", "verify")

        self.s3.object_lock = None
        last = run_schedule(self.cluster, 1)
        self.assertEqual((last["warning"], list(states(self.cluster))), ("", [last["backup_id"]]))


class RandomHistory(S3Test):
    """Mixes operations with the events of a bucket. After each backup or verification, every backup
    that is listed as good must restore exactly. The cluster must never delete an object of a backup
    whose manifest exists anywhere, and never mark an object that the bucket has as missing."""

    def setUp(self):
        super().setUp()
        self.rng = random.Random(harness.SEED)
        # The values in each backup.
        self.contents = {}
        # The files that a move of the target has not delivered yet.
        self.in_transit = {}
        self.violations = []
        self.lock = threading.Lock()
        # For each of the next reads, the fault of a listing, or None if there is no outage.
        self.outage = []
        # Set if an outage has made the bucket look empty, which cannot be retried.
        self.looked_empty = False
        self.restore_count = 0
        self.s3.choose_fault = self.observe

    def observe(self, method, path):
        with self.lock:
            fault = self.outage.pop(0) if self.outage and method in ("GET", "LIST") else None
        if fault:
            self.looked_empty |= fault == EMPTY
            return 404 if method == "GET" else fault
        name = path.rpartition("/")[2]
        if method == "PUT" and "/corrupt/" in path:
            self.violations += [key for key in self.objects() if key.endswith(name)]
        if method == "DELETE" and "/objects/" in path and re.fullmatch(r"\w{64}-\d+", name):
            digest = bytes.fromhex(name[:64])
            self.violations += [
                (key, name) for key, data in {**self.s3.objects, **self.in_transit}.items()
                if "/backups/" in key and re.search(
                    re.escape(digest) + b"." + re.escape(varint(int(name[65:]))), data, re.DOTALL)]
        return None

    def end_outage(self):
        """Returns whether the bucket has looked empty."""
        with self.lock:
            self.outage = []
        looked_empty, self.looked_empty = self.looked_empty, False
        return looked_empty

    def check_good_backups(self, operation):
        # An operation that could not see the backups cannot update their states, and must say so.
        if self.end_outage() and (operation["state"] != "done" or operation["warning"]):
            self.cluster.json("backup", "verify", code=None)
        current = {key: self.values[key] for key in self.values}
        for backup, state in states(self.cluster).items():
            expected = self.contents.setdefault(backup, current)
            if state == "good":
                self.restore_count += 1
                prefix = b"r%d/" % self.restore_count
                self.reader.json("restore", backup, "--prefix", "", "--to-prefix", prefix.decode())
                self.assertEqual(self.reader.mismatched_keys(
                    {prefix + key: value for key, value in expected.items()}), [], backup)

    def back_up(self):
        self.cluster.fill(self.values.change(self.rng.choice(list(self.values))))
        operation = (run_schedule(self.cluster, 2) if self.rng.random() < 0.7
                     else self.cluster.json("backup", "create", code=None))
        if operation["state"] != "done" and not self.looked_empty:
            self.assertIn("has lost all backups", operation["message"])
        self.check_good_backups(operation)
        if operation["state"] == "done":
            self.assertEqual(states(self.cluster)[operation["backup_id"]], "good")

    def verify(self):
        self.check_good_backups(self.cluster.json("backup", "verify", code=None))

    def start_move(self):
        for key in list(self.s3.objects):
            if self.rng.random() < 0.5:
                self.in_transit[key] = self.s3.objects.pop(key)

    def finish_move(self):
        self.s3.objects = self.in_transit | self.s3.objects
        self.in_transit = {}

    def run_with_outage(self):
        """Interrupts a backup or a verification at any of its reads."""
        self.outage = ([None] * self.rng.randrange(150) +
                       self.rng.choice(([500], [EMPTY], [EMPTY] * 10)) * self.rng.randint(1, 5))
        self.rng.choice((self.back_up, self.verify))()

    def expire(self):
        self.s3.expiration_days = self.rng.choice((None, 30))
        self.s3.expiring_sizes = range(self.rng.choice((0, 100, 5000)),
                                       self.rng.choice((8000, OBJECT_BYTES_MAX)))
        self.s3.expiration_needs_tag = self.rng.random() < 0.3
        self.s3.tagged = {key for key in self.objects() if self.rng.random() < 0.3}
        self.s3.pass_days(20)

    def archive(self):
        self.s3.storage_classes |= {key: "GLACIER" for key in self.objects()
                                    if self.rng.random() < 0.3}

    def give_up_lost_backups(self):
        self.finish_move()
        self.cluster.json("backup", "verify", code=None)
        for backup, state in states(self.cluster).items():
            if state == "unreachable":
                self.cluster.json("backup", "delete", backup)

    def test_good_backups_restore_and_recorded_backups_keep_their_objects(self):
        harness.print_replay_command()
        self.reader = self.start_cluster(1, 2)
        weights = {self.back_up: 4, self.verify: 1, self.start_move: 1, self.finish_move: 2,
                   self.run_with_outage: 3, self.expire: 1, self.archive: 1,
                   self.give_up_lost_backups: 1}
        for step in (self.back_up, *self.rng.choices(list(weights), weights.values(), k=STEPS)):
            step()
            self.assertEqual(self.violations, [], step.__name__)
        self.assertGreater(self.restore_count, 0)


def varint(number):
    """Encodes a number as Protocol Buffers do."""
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


if __name__ == "__main__":
    harness.main()
