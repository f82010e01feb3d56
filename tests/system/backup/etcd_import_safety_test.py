"""Tests that an import from etcd stops unless it can copy complete data and keep it protected."""

import hashlib

from support import backups, etcd, harness, keys
from support.cluster import Cluster
from support.commands import command


class ImportSafety(backups.Test):
    def setUp(self):
        super().setUp()
        self.member = etcd.Member(self, f"etcd-{self._testMethodName[5:30]}")
        self.revision = self.member.client.call("Put", key=b"key", value=b"value").header.revision

    def etcdctl(self, *words):
        command(self.member.programs / "etcdctl", "--endpoints", self.member.address, *words)

    def expect_import(self, cluster, *words):
        self.assertEqual(cluster.json("import", "--replace", "--yes", *words)["imported"], 1)

    def expect_rejection(self, cluster, message, *words):
        before = cluster.ctl("keyspace", "list").stdout
        for flag in ("--dry-run", "--yes"):
            self.expect_error(cluster.ctl("import", "--replace", flag, *words), 2, message)
        self.assertEqual(cluster.ctl("keyspace", "list").stdout, before)

    def test_only_harmless_alarms_are_accepted(self):
        cluster = Cluster(self, size=1, shards=2).start()
        self.member.client.call("Alarm", action="ACTIVATE", memberID=1, alarm="NOSPACE")
        self.expect_import(cluster, "--keyspace", "full", self.member.save_snapshot())
        self.member.client.call("Alarm", action="ACTIVATE", memberID=2, alarm="CORRUPT")
        path = self.member.save_snapshot()
        self.expect_rejection(cluster, "alarm CORRUPT", "--keyspace", "default", path)

        # These bytes are the encoding of the second alarm.
        database = path.read_bytes()[:-32].replace(b"\x08\x02\x10\x02", b"\x08\x02\x10\x03")
        path.write_bytes(database + hashlib.sha256(database).digest())
        self.expect_rejection(cluster, "unknown alarm", "--keyspace", "default", path)

        self.member.client.call("Alarm", action="DEACTIVATE", memberID=2, alarm="CORRUPT")
        self.expect_import(cluster, "--keyspace", "default", self.member.save_snapshot())

    def test_a_newer_storage_version_is_rejected(self):
        cluster = Cluster(self, size=1, shards=2).start()
        self.member.client.call("Compact", revision=self.revision, physical=True)
        path = self.member.save_snapshot()
        saved = path.read_bytes()[:-32]

        # etcd 3.5 records no storage version, so it takes the place of another entry of "meta".
        # The header of that entry has the sizes of its key and value, which are 19 and 17 bytes.
        name = b"scheduledCompactRev"
        entry = saved[saved.index(name):][:len(name) + 17]
        for version, is_known in ((b"3.7.0", True), (b"3.8.0", False)):
            database = saved.replace(entry, (b"storageVersion" + version).ljust(len(entry), b"0"))
            database = database.replace(b"\x13\0\0\0\x11\0\0\0", b"\x0e\0\0\0\x16\0\0\0")
            path.write_bytes(database + hashlib.sha256(database).digest())
            if is_known:
                self.expect_import(cluster, "--keyspace", "default", path)
            else:
                self.expect_rejection(cluster, "storage version 3.8.0", "--keyspace", "new", path)

    def test_a_snapshot_of_one_of_several_members_must_reach_a_given_revision(self):
        cluster = Cluster(self, size=1, shards=2).start()
        self.etcdctl("member", "add", "second", "--learner",
                     f"--peer-urls=http://127.0.0.1:{harness.free_port()}")
        words = ("--keyspace", "default", self.member.save_snapshot())
        self.expect_rejection(cluster, "add --min-revision", *words)
        self.expect_rejection(cluster, "lacks the later writes", *words,
                              "--min-revision", self.revision + 1)
        for invalid in ("", "null", "0"):
            self.expect_rejection(cluster, "positive integer", *words, "--min-revision", invalid)
        self.expect_import(cluster, *words, "--min-revision", self.revision)

    def test_keys_that_needed_a_password_stay_closed_to_anonymous_clients(self):
        self.etcdctl("user", "add", "root:password")
        self.etcdctl("auth", "enable")
        path = self.member.directory / "protected.db"
        self.etcdctl("--user", "root:password", "snapshot", "save", path)
        message = "etcd required authentication"

        unsecured = Cluster(self, size=1, shards=2).start()
        for keyspace in ("default", "other"):
            self.expect_rejection(unsecured, message, "--keyspace", keyspace, path)
        self.etcdctl("--user", "root:password", "auth", "disable")
        self.expect_import(unsecured, "--keyspace", "default", self.member.save_snapshot())

        credentials = keys.Keys()
        secret = ("--secret-file", credentials.secret_file)
        cluster = Cluster(self, *credentials.secret, size=1, shards=2).start()
        words = ("--keyspace", "default", path, *secret)
        self.expect_rejection(cluster, message, "--keyspace", "default", path)
        self.expect_rejection(cluster, message, *words)
        cluster.json("user", "set", "anonymous", "--keyspace", "default", *secret)
        self.expect_error(cluster.ctl("import", *words), 2, message)
        self.expect_import(cluster, "--keyspace", "other", path, *secret)
        cluster.json("user", "remove", "anonymous", *secret)
        self.expect_import(cluster, *words)

        secured = Cluster(self, size=1, shards=2, credentials=credentials).start()
        self.expect_import(secured, "--keyspace", "default", path)


if __name__ == "__main__":
    harness.main()
