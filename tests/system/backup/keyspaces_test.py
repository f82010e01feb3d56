"""Tests how keyspaces are listed, deleted, restored one at a time, and imported from etcd."""

import os
import pathlib
import shutil
import struct
import subprocess

import grpc

from support import backups, clients, etcd, harness
from support.cluster import Cluster
from support.commands import command, report
from support.etcd import ALL_KEYS
from support.faulty_s3 import FaultyS3
from support.keys import Keys


def contents(client):
    return list(client.call("Range", **ALL_KEYS).kvs)


def fill(client, count, lease=0):
    """Writes 100 keys in each revision. Every tenth key has the maximum size."""
    for first in range(0, count, 100):
        client.call("Txn", success=[
            {"request_put": {"key": (b"k%d" % number).ljust(4096 * (number % 10 == 9), b"."),
                             "value": os.urandom(500), "lease": lease}}
            for number in range(first, first + 100)])


class KeyspaceTest(backups.Test, clients.Assertions):
    def start_tenants(self, size=1, shards=4):
        self.keys = Keys()
        flags = [word for setting in self.settings for word in ("--set", setting)]
        self.cluster = Cluster(self, *flags, size=size, shards=shards, credentials=self.keys)
        self.cluster.start()

    def tenant(self, name):
        self.cluster.json("keyspace", "create", name)
        token = self.cluster.json("user", "add", name, "--keyspace", name)["token"]
        client = etcd.Client(self, self.cluster.nodes[-1].endpoint, [("token", token)],
                             self.keys.channel)
        clients.retry(lambda: client.call("Range", key=b"k"),
                      (*clients.TRANSIENT_CODES, grpc.StatusCode.UNAUTHENTICATED))
        return client

    def listed(self):
        keyspaces = self.cluster.json("keyspace", "list")["keyspaces"]
        return {each["name"]: each["keys"] for each in keyspaces}

    def watch(self, client):
        stream = client.open("Watch")
        stream.send(create_request=ALL_KEYS)
        self.assertTrue(stream.receive().created)
        return stream


class Administration(KeyspaceTest):
    def test_a_backup_shows_the_keyspaces_of_its_users(self):
        self.start_tenants()
        for name in ("shop", "blog"):
            self.tenant(name).call("Put", key=b"k")
        self.cluster.json("user", "add", "viewer", "--keyspace", "shop")
        backup = self.cluster.json("backup", "create")["backup_id"]
        self.cluster.json("user", "remove", "blog")
        self.assertEqual(self.cluster.json("backup", "show", backup)["user_keyspaces"],
                         ["blog", "shop"])
        self.assertIn("keyspaces blog, shop (", self.cluster.ctl("backup", "show", backup).stdout)

        # The snapshot of another shard has the same users, but not their keyspaces.
        used = {each["shard"] for each in self.cluster.json("keyspace", "list")["keyspaces"]}
        snapshot = self.cluster.json("snapshot", str(min({0, 1, 2} - used)))["backup_id"]
        self.assertNotIn("keyspaces", self.cluster.ctl("backup", "show", snapshot).stdout)

    def test_list_top_and_delete(self):
        self.start_tenants(shards=64)
        self.assertEqual(self.listed(), {})
        self.assertEqual([each["id"] for each in self.cluster.json("top")["busiest_shards"]], [])
        names = ["b", "a", "c"]
        first, *_ = tenants = [self.tenant(name) for name in names]
        for client in tenants:
            fill(client, 100)
        self.assertEqual(list(self.listed().items()), [("a", 100), ("b", 100), ("c", 100)])
        with harness.repeating(lambda: first.call("Range", **ALL_KEYS)):
            harness.wait_for(lambda: [each["name"] for each in self.cluster.json(
                "top", "--limit", "1")["costliest_keyspaces"]] == ["b"], "top")
            self.assertEqual(self.cluster.json("top")["hot_keys"], [])
        node = self.cluster.nodes[0]
        harness.wait_for(lambda: node.metric("kv_leader_keyspaces") == 3, "the metrics")
        self.assertGreater(node.metric("kv_leader_keyspace_bytes"), 150_000)

        self.expect_error(self.cluster.ctl("keyspace", "delete", "b", "--yes"), 1,
                          "has the user b")
        self.cluster.json("user", "remove", "b")
        self.assertEqual(self.cluster.ctl("keyspace", "delete", "b", "--yes").stdout,
                         "deleted keyspace b\n")
        self.expect_error(self.cluster.ctl("keyspace", "delete", "b", "--yes"), 1,
                          "no such keyspace")
        self.assertEqual(list(self.listed()), ["a", "c"])
        self.assertGreater(self.tenant("b").call("Put", key=b"k").header.revision, 3)
        self.assertEqual(self.listed()["b"], 1)

    def test_a_list_names_the_shards_that_it_lacks(self):
        self.start_tenants(size=3)
        self.cluster.wait_healthy()
        for node in self.cluster.nodes[1:]:
            node.kill()
        harness.wait_for(lambda: self.cluster.json("keyspace", "list", code=None)
                         .get("unavailable_shards") == [0, 1, 2, 3], "all shards to be unavailable")
        self.expect_error(self.cluster.ctl("keyspace", "list"), 1, "unavailable shards: 0-3")


class Restores(KeyspaceTest):
    def test_a_keyspace_is_restored_under_its_own_or_another_name(self):
        self.start_tenants()
        client, other = self.tenant("a"), self.tenant("copy")
        lease = client.call("LeaseGrant", TTL=600).ID
        fill(client, 1200, lease)
        client.call("Put", key=b"large", value=bytes(1_500_000))
        saved = contents(client)
        backup = self.cluster.back_up()
        lost = client.call("DeleteRange", **ALL_KEYS).header.revision

        self.expect_error(self.cluster.ctl("restore", backup, "--keyspace", "a"), 1,
                          "keyspace a already exists")
        self.expect_error(self.cluster.ctl("restore", backup, "--keyspace", "none"), 1,
                          "does not contain the keyspace none")
        self.assertEqual(self.listed(), {"a": 0, "copy": 0})
        self.cluster.json("restore", backup, "--keyspace", "a", "--as", "copy")
        self.assertEqual((contents(other), contents(client)), (saved, []))

        stream = self.watch(client)
        self.cluster.json("restore", backup, "--keyspace", "a", "--replace", "--yes")
        self.assertEqual(contents(client), saved)
        self.assertGreater(stream.receive().compact_revision, lost + 10**9)
        self.assertEqual(len(client.call("LeaseTimeToLive", ID=lease, keys=True).keys), 1200)

        # The restored keys would be served to none of this cluster's users.
        self.start_tenants()
        self.cluster.json("keyspace", "create", "a")
        self.expect_error(self.cluster.ctl("restore", backup), 1, "created its own keyspace a")

        # Anonymous clients of this cluster could read the keyspace by restoring it as "default".
        insecure = self.start_cluster(shards=3)
        self.expect_error(insecure.ctl("restore", backup, "--keyspace", "a"), 1,
                          "anonymous clients could read")

    def test_all_keyspaces_serve_during_a_restore_that_is_canceled_or_resumed(self):
        s3 = FaultyS3(self)
        self.settings = s3.settings
        self.start_tenants(size=3, shards=1)
        client, neighbor = self.tenant("a"), self.tenant("b")
        fill(client, 3000)
        saved = contents(client)
        words = (self.cluster.back_up(), "--keyspace", "a", "--replace", "--yes")
        stream = self.watch(neighbor)

        with backups.stalled_restore(self.cluster, s3, *words) as operation:
            client.call("DeleteRange", **ALL_KEYS)
            self.cluster.admin("CancelOperation", id=operation)
        self.assertEqual(self.cluster.json("operations", operation, code=1)["state"], "cancelled")
        self.assertEqual(contents(client), [])

        with backups.stalled_restore(self.cluster, s3, *words) as operation:
            neighbor.call("Put", key=b"1")
            active = self.cluster.admin("GetOperation", id=operation).node_id
            next(node for node in self.cluster.nodes if node.node_id == active).kill_role("admin")
        self.cluster.wait_for_success("operations", operation)
        self.assertEqual(clients.retry(lambda: contents(client)), saved)
        self.assertEqual(neighbor.call("Put", key=b"2").header.revision, 3)
        self.assertEqual([each.kv.key for each in stream.receive_events(2)], [b"1", b"2"])


class Imports(KeyspaceTest):
    def run_import(self, source, *flags):
        """Imports a path or the contents of a file into the keyspace "a"."""
        if isinstance(source, bytes):
            (self.target / "input").write_bytes(source)
            source = self.target / "input"
        return self.cluster.ctl("import", "--keyspace", "a", source, *flags)

    def expect_import(self, path, client, expected, leases, *flags):
        """Replaces the keyspace, and checks its keys and the TTLs of its leases by ID."""
        result = self.cluster.json("import", "--keyspace", "a", path, "--replace", "--yes", *flags)
        self.assertEqual(contents(client), list(expected.kvs))
        self.assertEqual({each.ID: client.call("LeaseTimeToLive", ID=each.ID).grantedTTL
                          for each in client.call("LeaseLeases").leases}, leases)
        listed, = self.cluster.json("keyspace", "list")["keyspaces"]
        self.assertEqual(result, {
            "imported": expected.count, "leases": len(leases), "bytes": listed["bytes"],
            "source_revision": expected.header.revision, "revision": listed["revision"]})
        self.assertGreater(listed["revision"], expected.header.revision)
        self.expect_status("OUT_OF_RANGE", "compacted", client.call, method="Range", key=b"k",
                           revision=expected.header.revision)

    def test_snapshots_and_db_files_of_each_version(self):
        directories = [etcd.program(version, "etcd").parent for version in etcd.RELEASES]
        directories += [pathlib.Path(each) for each in [os.environ.get("NK_ETCD_BIN")] if each]
        self.start_tenants()
        client = self.tenant("a")
        for number, directory in enumerate(directories):
            with self.subTest(directory):
                member = etcd.Member(self, f"etcd-{number}", directory=directory)
                source = member.client
                self.expect_import(member.save_snapshot(), client,
                                   source.call("Range", **ALL_KEYS), {})

                # Only the first two leases have keys. The others need more than one request.
                leases = {(1 << 63) - 1: 600, -5: 700, **{n: 1000 + n for n in range(1, 520)}}
                for lease, ttl_s in (*leases.items(), (1000, 600)):
                    source.call("LeaseGrant", ID=lease, TTL=ttl_s)
                fill(source, 1200)
                fill(source, 300, 1000)
                source.call("DeleteRange", key=b"k7", range_end=b"k8")
                source.call("Compact", revision=source.call("Put", key=b"empty").header.revision,
                            physical=True)
                fill(source, 100, (1 << 63) - 1)
                source.call("LeaseRevoke", ID=1000)
                source.call("Put", key=b"k200", value=b"created again", lease=-5)
                source.call("Put", key=b"\xff\0", value=os.urandom(1_400_000))
                source.call("Put", key=b"x" * 4097)
                source.call("DeleteRange", key=b"x" * 4097)
                expected = source.call("Range", **ALL_KEYS)
                self.expect_import(member.save_snapshot(), client, expected, leases)

                database = member.data_dir / "member/snap/db"
                self.expect_error(self.run_import(database), 2, "etcd is using the file")
                member.stop()
                self.expect_import(database, client, expected, leases, "--allow-db-file")
                self.expect_error(self.run_import(database, "--replace", "--yes"), 2,
                                  "the file has no checksum")

    def test_the_revision_exceeds_a_raised_revision_of_etcd(self):
        member = etcd.Member(self, "etcd")
        member.client.call("Put", key=b"k")
        snapshot = member.save_snapshot()
        member.stop()
        member.data_dir = member.directory / "raised"
        command(member.programs / "etcdutl", "snapshot", "restore", snapshot, "--mark-compacted",
                "--bump-revision", str(9 * 10**14), "--data-dir", member.data_dir)

        # This file has an empty record with the new revision, which etcd compacts when it starts.
        restored = shutil.copy(member.data_dir / "member/snap/db", self.target)
        member.start()
        expected = member.client.call("Range", **ALL_KEYS)
        self.assertGreater(expected.header.revision, 9 * 10**14)
        self.start_tenants()
        client = self.tenant("a")
        for path in (restored, member.save_snapshot()):
            self.expect_import(path, client, expected, {}, "--allow-db-file")

    def test_a_rejected_import_changes_nothing(self):
        member = etcd.Member(self, "etcd")
        fill(member.client, 1200)
        snapshot = member.save_snapshot().read_bytes()
        member.client.call("Put", key=b"x" * 4097)
        self.start_tenants()
        client = self.tenant("a")
        client.call("Put", key=b"old")
        before = client.call("Range", **ALL_KEYS)

        def expect_rejection(source, message):
            for flags in ([], ["--dry-run"]):
                self.expect_error(self.run_import(source, "--replace", "--yes", *flags), 2, message)

        # The offsets are those of a record, and of the page that contains it.
        database = snapshot[:-32]
        page_bytes, = struct.unpack_from("=I", database, 24)
        record = database.index(b"\x0a\x05k1100\x10")
        page = next(start for start in range(record - record % page_bytes, 0, -page_bytes)
                    if struct.unpack_from("=QH", database, start) == (start // page_bytes, 2))

        def decrement(data, offset):
            return data[:offset] + bytes([(data[offset] - 1) % 256]) + data[offset + 1:]

        for source, message in (
                (b"", "not an etcd snapshot"),
                (b'{"header":{"revision":1},"kvs":[]}', "not an etcd snapshot"),
                ("/dev/null", "must be a regular file"),
                (snapshot[:-1], "truncated"),
                (database[:-page_bytes], "truncated"),
                (snapshot[:-page_bytes], "truncated"),
                (decrement(snapshot, record + 100), "its checksum is invalid"),
                (decrement(database, 64), "page 0 is invalid"),
                (decrement(database, page + 10), f"page {page // page_bytes} is invalid"),
                (database[:page] + bytes(page_bytes) + database[page + page_bytes:], "corrupt"),
                (decrement(database, record + 10), "the record of a key is invalid"),
                (member.save_snapshot(), "xxx...: the key is longer than 4,096 bytes")):
            with self.subTest(message):
                expect_rejection(source, message)
        for flags in ([], ["--dry-run"]):
            self.expect_error(self.run_import(snapshot, *flags), 1,
                              "import: the keyspace already exists")
        result = self.run_import(snapshot, "--replace", "--dry-run")
        self.assertRegex(result.stdout, "^would import 1200 keys .* from revision 13 into")
        self.assertEqual(result.stderr, "")

        self.expect_error(self.cluster.ctl("import", self.target / "input"), 2,
                          "import it with --keyspace")

        # The keyspace "b" has a quota, but has no data.
        self.cluster.json("keyspace", "create", "b", "--quota", "512KiB")
        check = ("import", "--keyspace", "b", self.target / "input")
        harness.wait_for(lambda: self.cluster.ctl(*check, "--dry-run").returncode == 2,
                         "the gateway to apply the quota")
        self.expect_error(self.cluster.ctl(*check), 2, "the quota of the keyspace is 512")

        node, = self.cluster.nodes
        node.stop()
        node.flags += ("--set", f"disk.reserve_bytes={shutil.disk_usage(node.data_dir).total}")
        node.start(wait=False)
        harness.wait_for(
            lambda: "high watermark" in self.run_import(snapshot, "--replace", "--dry-run").stderr,
            "the node to report its capacity")
        expect_rejection(snapshot, "node n0 has 0 B below its high watermark")
        after = clients.retry(lambda: client.call("Range", **ALL_KEYS))
        self.assertEqual((after.kvs, after.header.revision), (before.kvs, before.header.revision))
        self.assertEqual(self.listed(), {"a": 1, "b": 0})


@harness.long_only("etcd-import")
class LargeImport(KeyspaceTest):
    def write_history(self, source):
        """Writes 3 GiB in large values and a million small keys, and overwrites or deletes a part
        of both. Returns the IDs of the leases."""
        leases = [source.call("LeaseGrant", TTL=3600 + number).ID for number in range(100)]

        def put(name, numbers, size, step):
            def put_group(first):
                source.call("Txn", success=[
                    {"request_put": {"key": b"%s/%07d" % (name, number), "value": os.urandom(size),
                                     "lease": leases[number // 50 % 100] * (number % 50 == 0)}}
                    for number in numbers[first:first + step]])
            harness.concurrently(put_group, range(0, len(numbers), step), 4)

        put(b"large", range(32_000), 100_000, 10)
        put(b"small", range(1_000_000), 50, 1000)
        put(b"large", range(0, 32_000, 20), 100_000, 10)
        put(b"small", range(0, 1_000_000, 7), 60, 1000)
        source.call("DeleteRange", key=b"large/0001000", range_end=b"large/0002000")
        source.call("DeleteRange", key=b"small/0100000", range_end=b"small/0150000")
        put(b"small", range(100_000, 101_000), 70, 1000)
        source.call("LeaseRevoke", ID=leases.pop())
        return leases

    def test_a_large_snapshot_needs_little_memory(self):
        member = etcd.Member(self, "etcd", "--quota-backend-bytes=8589934592", "--unsafe-no-fsync",
                             "--max-txn-ops=1000", "--snapshot-count=100")
        self.addCleanup(shutil.rmtree, member.data_dir)
        source = member.client
        leases = self.write_history(source)
        snapshot = member.save_snapshot()
        self.addCleanup(snapshot.unlink)
        report(f"the snapshot has {snapshot.stat().st_size >> 20} MiB")
        self.assertGreaterEqual(snapshot.stat().st_size, 3 << 30)

        self.start_tenants()
        self.addCleanup(self.cluster.destroy)
        client = self.tenant("a")
        with subprocess.Popen(
                [harness.CTL, "--addr", self.cluster.nodes[0].endpoint, "--ca-file", self.keys.ca,
                 "--token-file", self.keys.root_file, "import", "--keyspace", "a",
                 snapshot]) as process:
            # The peak includes the resident pages of mapped files.
            _, status, usage = os.wait4(process.pid, 0)
        report(f"norikvctl needed at most {usage.ru_maxrss >> 10} MiB")
        self.assertEqual(status, 0)
        self.assertLessEqual(usage.ru_maxrss << 10, 1 << 30)

        compared = 0
        for name, count, step in ((b"large", 32_000, 20), (b"small", 1_000_000, 10_000)):
            for first in range(0, count, step):
                part = {"key": b"%s/%07d" % (name, first),
                        "range_end": b"%s/%07d" % (name, first + step)}
                expected = source.call("Range", **part).kvs
                self.assertTrue(client.call("Range", **part).kvs == expected, part)
                compared += len(expected)
        for each in (source, client):
            self.assertEqual(each.call("Range", **ALL_KEYS, count_only=True).count, compared)
            ttls_s = [each.call("LeaseTimeToLive", ID=lease).grantedTTL for lease in leases]
            self.assertEqual(ttls_s, list(range(3600, 3699)))
        report(f"all {compared} keys match")


if __name__ == "__main__":
    harness.main()
