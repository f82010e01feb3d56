"""Tests Maintenance.Snapshot, export --keyspace and import --prefix with etcd's own programs."""

import hashlib
import itertools
import json
import os
import pathlib
import random
import shutil
import subprocess
from collections.abc import Iterator

import grpc

from support import clients, etcd, harness
from support.cluster import Cluster
from support.commands import command, report
from support.etcd import ALL_KEYS, prefix
from support.keys import Keys, audit, settings

MIB = 1 << 20
BUMP = 1_000_000
BUMP_FLAGS = (f"--bump-revision={BUMP}", "--mark-compacted")

# Without this option, the client's library would receive a whole file before it is read.
FIXED_WINDOW = ("grpc.http2.bdp_probe", 0)


def state_of(client: etcd.Client) -> tuple[list, dict]:
    """Returns all keys, and the TTL and the keys of each lease by its ID."""
    leases = (client.call("LeaseTimeToLive", ID=each.ID, keys=True)
              for each in client.call("LeaseLeases").leases)
    return (list(client.call("Range", **ALL_KEYS).kvs),
            {each.ID: (each.grantedTTL, sorted(each.keys)) for each in leases})


def revision_of(client: etcd.Client) -> int:
    return client.call("Range", key=b"k").header.revision


def put_all(client: etcd.Client, keys: list[bytes], value_bytes: int) -> None:
    step = min(128, MIB // (value_bytes + 100))
    for first in range(0, len(keys), step):
        client.call("Txn", success=[{"request_put": {"key": key, "value": os.urandom(value_bytes)}}
                                    for key in keys[first:first + step]])


def write_randomly(client: etcd.Client, rng: random.Random, count: int) -> None:
    """Sends `count` requests that change keys and leases, or compact the history."""
    leases = [each.ID for each in client.call("LeaseLeases").leases]

    def random_key() -> bytes:
        name = rng.choice((b"\0", b"a", b"k/", b"\xff")) + b"%d" % rng.randrange(count * 10)
        return name.ljust(4096 * (rng.random() < 0.02), b"\0")

    def random_put(key: bytes, size: int) -> dict:
        return {"key": key, "value": rng.randbytes(size), "lease": rng.choice([0, 0, *leases[-3:]])}

    for _ in range(count):
        match rng.choices(("put", "txn", "delete", "grant", "revoke", "compact"),
                          (8, 8, 2, 2, 1, 1))[0]:
            case "put":
                size = rng.choices((0, 4000, 131_000, 1_400_000), (20, 20, 3, 0.2))[0]
                client.call("Put", **random_put(random_key(), size + rng.randrange(size // 20 + 1)))
            case "txn":
                keys = sorted({random_key() for _ in range(rng.randrange(128))}, reverse=True)
                client.call("Txn", success=[{"request_put": random_put(key, rng.randrange(300))}
                                            for key in keys])
            case "delete":
                key = random_key()[:3]
                client.call("DeleteRange", key=key, range_end=key + b"\xff")
            case "grant":
                leases.append(rng.choice((-1, 1)) * rng.randrange(1, 1 << 63))
                client.call("LeaseGrant", ID=leases[-1], TTL=rng.randrange(3600, 1 << 30))
            case "revoke" if leases:
                client.call("LeaseRevoke", ID=leases.pop(rng.randrange(len(leases))))
            case "compact":
                client.call("Compact", revision=client.call("Put", key=b"k").header.revision)


def restoring_programs() -> list[pathlib.Path]:
    """Returns the directories of etcd 3.5 and of any version in NK_ETCD_BIN."""
    return [etcd.program("3.5", "etcd").parent,
            *(pathlib.Path(each) for each in [os.environ.get("NK_ETCD_BIN")] if each)]


class SnapshotTest(clients.Assertions):
    def start(self, size: int = 1, **values: object) -> None:
        """Starts a cluster whose keyspaces share one shard."""
        self.keys = Keys()
        self.cluster = Cluster(self, *settings(**values), size=size, shards=1,
                               credentials=self.keys)
        self.cluster.bootstrap() if size > 1 else self.cluster.start()
        self.node = self.cluster.nodes[0]
        self.directory = harness.make_directory(self._testMethodName[5:45])
        self.numbers = itertools.count()

    def add_user(self, name: str, keyspace: str, *grants: str) -> etcd.Client:
        token = self.cluster.json("user", "add", name, "--keyspace", keyspace, *grants)["token"]
        client = etcd.Client(self, self.node.endpoint, [("token", token)],
                             lambda address: self.keys.channel(address, options=[FIXED_WINDOW]))
        clients.retry(lambda: client.call("Status"),
                      (*clients.TRANSIENT_CODES, grpc.StatusCode.UNAUTHENTICATED))
        return client

    def add_tenant(self, name: str) -> etcd.Client:
        self.cluster.json("keyspace", "create", name)
        return self.add_user(name, name)

    def new_path(self) -> pathlib.Path:
        return self.directory / f"{next(self.numbers)}.db"

    def save(self, client: etcd.Client, programs: pathlib.Path) -> pathlib.Path:
        path = self.new_path()
        command(programs / "etcdctl", "--endpoints", f"https://{self.node.endpoint}", "--cacert",
                self.keys.ca, "--user", f"any:{client.metadata[0][1]}", "snapshot", "save", path)
        return path

    def export(self, name: str) -> pathlib.Path:
        path = self.new_path()
        with path.open("wb") as file:
            subprocess.run([harness.CTL, "--addr", self.node.endpoint, "--ca-file", self.keys.ca,
                            "--token-file", self.keys.root_file, "export", "--keyspace", name],
                           stdout=file, check=True, timeout=4 * harness.TIMEOUT_S)
        return path

    def restore(self, path: pathlib.Path, programs: pathlib.Path, *flags: str) -> etcd.Member:
        data_dir = path.with_name(f"{next(self.numbers)}.etcd")
        command(programs / "etcdutl", "snapshot", "restore", path, "--data-dir", data_dir, *flags)
        self.addCleanup(shutil.rmtree, data_dir)
        return etcd.Member(self, data_dir.name, "--unsafe-no-fsync", "--election-timeout=100",
                           "--heartbeat-interval=10", "--quota-backend-bytes=8589934592",
                           directory=programs, data_dir=data_dir)

    def expect_state(self, client: etcd.Client, expected: tuple[list, dict]) -> None:
        keys, leases = state_of(client)
        self.assertEqual(leases, expected[1])
        for actual, key in itertools.zip_longest(keys, expected[0]):
            self.assertEqual(actual, key)

    def pause_snapshot(self, client: etcd.Client) -> Iterator:
        """Reads the first message of a snapshot, and returns an iterator over all of them."""
        stream = client.stream_snapshot()
        return itertools.chain([next(stream)], stream)


class RoundTrips(SnapshotTest):
    def test_random_keyspaces_pass_through_etcd(self) -> None:
        harness.print_replay_command()
        rng = random.Random(harness.SEED)
        self.start()
        source, clone = self.add_tenant("source"), self.add_tenant("clone")
        self.add_tenant("sourc").call("Put", key=b"neighbor", value=b"secret of a neighbor")
        counts = [0, 60, *rng.choices((1, 3, 20, 100), k=20 * harness.LONG)]
        for number, count in enumerate(counts):
            write_randomly(source, rng, count)

            # In every second round, no key has the revision of the keyspace.
            if number % 2 == 1:
                source.call("Put", key=b"deleted")
                source.call("DeleteRange", key=b"deleted")
            expected, revision = state_of(source), revision_of(source)
            exported = self.export("source")
            self.assertNotIn(b"secret of a neighbor", exported.read_bytes())
            for programs in restoring_programs():
                with self.subTest(round=number, programs=programs):
                    self.assertTrue(self.save(source, programs).read_bytes() ==
                                    exported.read_bytes())
                    self.pass_through_etcd(exported, programs, expected, revision, clone, rng)

            # Later rounds also export keys that have been imported, and thus have no history.
            target, name = rng.choice(((source, "source"), (clone, "clone")))
            self.cluster.json("import", "--keyspace", name, "--replace", "--yes", exported)
            self.expect_state(target, expected)

    def pass_through_etcd(self, path: pathlib.Path, programs: pathlib.Path,
                          expected: tuple[list, dict], revision: int, clone: etcd.Client,
                          rng: random.Random) -> None:
        status = command(programs / "etcdutl", "snapshot", "status", path, "-w", "json").stdout
        self.assertEqual(json.loads(status)["revision"], revision)
        for bump, flags in ((BUMP, BUMP_FLAGS), (0, ())):
            member = self.restore(path, programs, *flags)
            self.expect_state(member.client, expected)
            self.assertEqual(revision_of(member.client), revision + bump)
            if revision > 1:
                self.expect_status("OUT_OF_RANGE", "compacted", member.client.call, method="Range",
                                   key=b"k", revision=revision + bump - 1)

            # etcd must be able to split, merge and free the pages of the file.
            write_randomly(member.client, rng, 20)
            member.client.call("DeleteRange", key=b"a", range_end=b"l")
            member.client.call("Compact", physical=True,
                               revision=member.client.call("Put", key=b"k").header.revision)
            changed, saved = state_of(member.client), member.save_snapshot()
            member.stop()
            command(programs / "etcdutl", "snapshot", "status", saved)
            self.cluster.json("import", "--keyspace", "clone", "--replace", "--yes", saved)
            self.expect_state(clone, changed)

    def test_a_prefix_selects_the_keys_and_leases_of_one_tenant(self) -> None:
        member = etcd.Member(self, "shared", "--unsafe-no-fsync")
        for lease in (1, 2, 3, 4):
            member.client.call("LeaseGrant", ID=lease, TTL=600 + lease)
        for key, lease in ((b"/a/moved", 2), (b"/a/moved", 0), (b"/a/lock", 1), (b"/a/deleted", 3),
                           (b"/a", 0), (b"/a-prod/lock", 2), (b"/b/lock", 1), (b"x" * 5000, 0)):
            member.client.call("Put", key=key, value=b"value", lease=lease)
        member.client.call("DeleteRange", key=b"/a/deleted")
        snapshot = member.save_snapshot()
        self.start()
        client = self.add_tenant("a")
        for flags, message in ((("--prefix", "/c/"), 'no key in the snapshot starts with "/c/"'),
                               (("--prefix", ""), "must not be empty"),
                               (("--prefix", "/a/", "--prefix", "/b/"), "may be given once")):
            result = self.cluster.ctl("import", "--keyspace", "a", *flags, snapshot)
            self.assertEqual((result.returncode, message in result.stderr), (2, True), result)
        self.assertIn("requires --keyspace",
                      self.cluster.ctl("import", "--prefix", "/a/", snapshot).stderr)
        result = self.cluster.json("import", "--keyspace", "a", "--prefix", "/a/", snapshot)
        self.assertEqual((result["imported"], result["leases"]), (2, 1))
        self.expect_state(client, (list(member.client.call("Range", **prefix(b"/a")).kvs),
                                   {1: (601, [b"/a/lock"])}))


class Streams(SnapshotTest):
    KEYS = [b"k/%04d" % number for number in range(2000)]

    def fill(self) -> etcd.Client:
        client = self.add_tenant("shop")
        put_all(client, self.KEYS, 2000)
        client.call("LeaseGrant", ID=1, TTL=600)
        client.call("Put", key=b"lock", lease=1)
        return client

    def test_later_changes_are_invisible(self) -> None:
        self.start(lsm__memtable_bytes="1MiB")
        client = self.fill()
        expected, revision = self.export("shop").read_bytes(), revision_of(client)
        stream = self.pause_snapshot(client)
        client.call("LeaseRevoke", ID=1)
        put_all(client, self.KEYS[::-1], 2000)
        client.call("DeleteRange", key=self.KEYS[1000], range_end=self.KEYS[1500])
        client.call("Compact", revision=revision_of(client))
        self.cluster.json("import", "--keyspace", "shop", "--replace", "--yes", self.export("shop"))
        self.cluster.json("compact", 0)
        harness.wait_for(lambda: self.node.metric("shardhost_scan_snapshot_disk_bytes"),
                         "the tables of the snapshot to become obsolete")

        messages = list(stream)
        self.assertTrue(b"".join(each.blob for each in messages) == expected)
        self.assertEqual(hashlib.sha256(expected[:-32]).digest(), expected[-32:])
        self.assertEqual({each.header.revision for each in messages}, {revision})
        sent_bytes = itertools.accumulate(len(each.blob) for each in messages)
        self.assertEqual([each.remaining_bytes for each in messages],
                         [len(expected) - each for each in sent_bytes])

    def test_every_page_requires_read_access_to_all_keys(self) -> None:
        self.start()
        self.fill()
        self.expect_status("PERMISSION_DENIED", "permission denied", self.pause_snapshot,
                           client=self.add_user("partial", "shop", "--read", "k/"))
        reader = self.add_user("reader", "shop", "--read", "")
        stream = self.pause_snapshot(reader)
        self.cluster.json("user", "set", "reader", "--keyspace", "shop", "--read", "k/")
        harness.wait_for(lambda: reader.start("Range", key=b"lock").exception(), "a rejection")
        self.expect_status("PERMISSION_DENIED", "permission denied", lambda: list(stream))

    def test_an_export_names_an_existing_keyspace(self) -> None:
        self.start()
        self.add_tenant("shop").call("Put", key=b"k")
        self.export("shop")
        harness.wait_for(lambda: "ExportKeyspace shop" in str(audit(self.node)), "the audit record")
        self.cluster.json("user", "remove", "shop")
        self.cluster.json("keyspace", "delete", "shop", "--yes")
        for words, message in ((("shop",), "no such keyspace"), (("shpo",), "no such keyspace"),
                               (("",), "name"), (("shop", "k/"), "exports all keys"),
                               (("shop", "--json"), "cannot be combined")):
            result = self.cluster.ctl("export", "--keyspace", *words)
            self.assertEqual((result.returncode, result.stdout, message in result.stderr),
                             (2, "", True), result)

    def test_a_snapshot_survives_a_leader_transfer_but_not_a_restart(self) -> None:
        self.start(size=3)
        leader = harness.wait_for(lambda: self.cluster.leaders().get(0), "a leader")
        self.node, successor = (node for node in self.cluster.nodes if node.node_id != leader)
        client = self.fill()
        expected = self.export("shop").read_bytes()
        stream = self.pause_snapshot(client)
        self.cluster.json("transfer", 0, successor.node_id)
        client.call("DeleteRange", key=self.KEYS[-1])
        self.assertTrue(b"".join(each.blob for each in stream) == expected)

        stream = self.pause_snapshot(client)
        successor.kill_role("shardhost")
        self.expect_status("OUT_OF_RANGE", "SNAPSHOT_LOST", lambda: list(stream))

    @harness.long_only("etcd-snapshot")
    def test_a_client_that_stops_reading_releases_its_resources(self) -> None:
        self.start()
        stream = self.pause_snapshot(self.fill())
        harness.wait_for(lambda: self.node.metric("shardhost_scan_snapshots"), "a retained state")
        self.assertLess(self.node.metric("gateway_budget_bytes", "gateway"), 2 * MIB)
        harness.wait_for(lambda: self.node.metric("shardhost_scan_snapshots") == 0 and
                         self.node.metric("gateway_budget_bytes", "gateway") < MIB / 4,
                         "the state and the memory to be released")
        self.expect_status("RESOURCE_EXHAUSTED", "too many requests", lambda: list(stream))


@harness.long_only("etcd-snapshot")
class LargeKeyspace(SnapshotTest):
    def test_a_small_node_saves_3_gib_under_writes(self) -> None:
        self.start(memory__limit_bytes="512MiB")
        self.addCleanup(self.cluster.destroy)
        client = self.add_tenant("large")
        groups = {b"large": (28_000, 100_000, 20), b"small": (500_000, 1000, 2000)}
        for name, (count, value_bytes, _) in groups.items():
            keys = [b"%s/%07d" % (name, number) for number in range(count)]
            random.Random(0).shuffle(keys)
            harness.concurrently(lambda part, size=value_bytes: put_all(client, part, size),
                                 [keys[part::4] for part in range(4)], 4)
        report("the keyspace is filled")

        def write() -> None:
            put_all(client, [b"written/%d" % number for number in range(50)], 10_000)
            client.call("Compact", revision=revision_of(client))

        programs = restoring_programs()[-1]
        with harness.repeating(write):
            path = self.save(client, programs)
        self.addCleanup(path.unlink)
        peak_bytes = sum(harness.peak_resident_bytes(self.node.pid(role)) for role in harness.ROLES)
        report(f"saved {path.stat().st_size // MIB} MiB; the node needed {peak_bytes // MIB} MiB")
        self.assertGreaterEqual(path.stat().st_size, 3 << 30)
        self.assertLessEqual(peak_bytes, 512 * MIB)

        status = command(programs / "etcdutl", "snapshot", "status", path, "-w", "json").stdout
        revision = json.loads(status)["revision"]
        restored = self.restore(path, programs, *BUMP_FLAGS).client
        self.assertEqual(revision_of(restored), revision + BUMP)
        self.assertLess(revision, revision_of(client))
        written = restored.call("Range", **prefix(b"written")).kvs
        self.assertLessEqual({each.mod_revision for each in written}, {revision})
        for name, (count, _, step) in groups.items():
            for first in range(0, count, step):
                part = {"key": b"%s/%07d" % (name, first),
                        "range_end": b"%s/%07d" % (name, first + step)}
                self.assertTrue(restored.call("Range", **part).kvs ==
                                client.call("Range", **part).kvs, part)
        report("all keys match")


if __name__ == "__main__":
    harness.main()
