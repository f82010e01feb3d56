"""Tests that a restore never lets anonymous clients read keys that they could not read in the
cluster that made the backup."""

import pathlib
import tarfile

from support import backups, harness, keys
from support.faulty_s3 import FaultyS3

OLD_BACKUP = pathlib.Path(__file__).parents[2] / "golden/backup/0.9.0-without-hash-tags.tar.xz"
EXPOSED = "anonymous clients could read restored keys"
UNKNOWN = "does not record"
ASSUME = "--assume-anonymous-access"


class RestoreAccess(backups.Test):
    def setUp(self):
        super().setUp()
        self.directory = harness.make_directory(f"{self._testMethodName[:40]}-keys")
        for name in ("secret", "key"):
            (self.directory / name).touch(0o600)
            (self.directory / name).write_text(name[:2].encode().hex() * 16 + "\n")
        self.secret = f"cluster.secret_file={self.directory / 'secret'}"
        self.credentials = ("--secret-file", self.directory / "secret")
        self.settings += (f"backup.key_file={self.directory / 'key'}",)

    def admin(self, cluster, *words):
        return cluster.json(*words, *self.credentials)

    def start_source(self, *settings):
        cluster = self.start_cluster(1, 2, self.secret, *settings)
        for key in ("private/a", "public/a"):
            self.admin(cluster, "put", key, "value")
        return cluster

    def back_up(self, cluster):
        return self.admin(cluster, "backup", "create")["backup_id"]

    def expect_rejection(self, cluster, text, *words):
        self.expect_error(cluster.ctl("restore", *words, *self.credentials), 1, text)

    @staticmethod
    def anonymous_statuses(cluster, *names):
        return [cluster.nodes[0].request("GET", name)[0] for name in names]

    def test_a_backup_remembers_that_credentials_were_required(self):
        backup = self.back_up(self.start_source("auth.required=true"))

        without_secret = self.start_cluster(1, 2)
        for options in ((), (ASSUME,), ("--prefix", "p"), ("--shards", "0-1")):
            self.expect_error(without_secret.ctl("restore", backup, *options), 1,
                              "set cluster.secret_file")
        self.assertEqual(self.anonymous_statuses(without_secret, "private/a"), [404])

        new = self.start_cluster(1, 2, self.secret)
        for options in (("--prefix", "p"), ("--shards", "0-1"),
                        ("--shards", "0", "--replace", "--yes")):
            self.expect_rejection(new, EXPOSED, backup, *options)
        self.admin(new, "restore", backup)
        self.assertEqual(self.anonymous_statuses(new, "private/a"), [401])
        self.assertEqual(new.ctl("get", "private/a", *self.credentials).returncode, 0)

    def test_the_permissions_of_both_clusters_are_compared(self):
        old = self.start_source()
        self.admin(old, "user", "set", "anonymous", "--read", "public/")
        backup = self.back_up(old)
        self.admin(old, "restore", backup, "--shards", "0-1", "--replace", "--yes")
        self.admin(old, "restore", backup, "--prefix", "private/", "--to-prefix", "old/")
        self.expect_rejection(old, EXPOSED, backup, "--prefix", "private/", "--end", "private/ z",
                              "--to-prefix", "public/old/")
        self.assertLessEqual(
            {f"Restore {backup} prefix=private/ to_prefix=old/",
             rf"Restore {backup} prefix=private/ end=private/\x20z to_prefix=public/old/"},
            {event.get("action") for event in keys.audit(old.nodes[0])})

        new = self.start_cluster(1, 2, self.secret)
        self.admin(new, "restore", backup)
        self.assertEqual(self.anonymous_statuses(new, "public/a", "private/a"), [200, 401])

        # A full restore replaces only the default permissions.
        new = self.start_cluster(1, 2, self.secret)
        self.admin(new, "user", "set", "anonymous", "--read", "p")
        self.expect_rejection(new, EXPOSED, backup)
        self.admin(new, "restore", backup, "--prefix", "public/")

    def test_access_is_revoked_before_any_key_is_written(self):
        s3 = FaultyS3(self)
        self.settings = (*s3.settings, *self.settings[1:])
        backup = self.back_up(self.start_source("auth.required=true"))
        new = self.start_cluster(1, 2, self.secret)
        with s3.injecting(backups.import_faults()):
            operation = str(self.admin(new, "restore", backup, "--no-wait")["id"])
            harness.wait_for(lambda: "restoring shards" in str(self.admin(new, "operations")),
                             "the import to start")
            self.assertEqual(self.anonymous_statuses(new, "private/a"), [401])
            new.ctl("operations", operation, "--cancel", *self.credentials)
            self.assertEqual(new.ctl("operations", operation, *self.credentials).returncode, 1)
        self.admin(new, "accept", "--shards", "0-1", "--yes")
        self.assertEqual(self.anonymous_statuses(new, "private/a"), [401])
        self.admin(new, "restore", backup, "--shards", "0-1", "--replace", "--yes")
        self.assertEqual(self.anonymous_statuses(new, "private/a"), [401])

    def test_an_old_backup_is_assumed_to_be_private(self):
        with tarfile.open(OLD_BACKUP) as archive:
            archive.extractall(self.directory)
        self.settings = (f"backup.target={self.directory / 'backups'}",)
        without_secret = self.start_cluster(1, 2)
        backup, = without_secret.backups()
        for options in ((), ("--prefix", ""), ("--shards", "0")):
            self.expect_error(without_secret.ctl("restore", backup, *options), 1, ASSUME)
        without_secret.json("restore", backup, ASSUME)

        new = self.start_cluster(1, 2, self.secret)
        self.expect_rejection(new, UNKNOWN, backup, "--prefix", "")
        for options in (("--prefix", ""), ("--shards", "0")):
            self.assertIn("provide a token", new.ctl("restore", backup, ASSUME, *options).stderr)
        self.assertIn(UNKNOWN,
                      self.admin(new, "restore", backup, "--restore-users", "--yes")["warning"])
        self.assertEqual(self.anonymous_statuses(new, "any"), [401])


if __name__ == "__main__":
    harness.main()
