"""Records the data of a three-node cluster as the fixture of the current release.

Usage, as root: NK_BUILD_DIR=build/release /usr/bin/python3 -B tests/system/capture_cluster.py

The script writes two files to tests/golden/cluster, and cluster_upgrade_test.py finds them there.
VERSION.tar.xz holds the data directories that the nodes left after kill -9, and the backup target.
VERSION.json describes the contents. A fixture is never regenerated. The script that recorded an
earlier fixture is in the Git history.

Each kind of record is written both before and after a backup. Because the backup flushes the
memtables, the fixture has each kind in tables and in the Raft log. When a release adds persistent
state, record it here and check it in cluster_upgrade_test.py."""

import json
import pathlib
import subprocess
import tarfile
import time
import unittest

import grpc
from google.protobuf import json_format

from support import clients, etcd, harness, keys, network, sharding
from support.cluster import Cluster

VERSION = harness.version()
GOLDEN = harness.SOURCE / "tests/golden/cluster"
SHARDS = 16

# The other shards have a Raft group, but have never been written.
USED_SHARDS = range(8)
MINUTE_MS = 60 * 1000
DAY_MS = 24 * 60 * MINUTE_MS
CENTURY_MS = 100 * 365 * DAY_MS
BACKUP_KEY = "0123456789abcdef" * 4

# Nodes record the paths of their sockets, so they run in a private mount with a neutral name.
ROOT = pathlib.Path("/srv")


def key_names(prefix, count, shards=USED_SHARDS):
    """Returns `count` keys with the prefix, distributed round-robin over the given shards."""
    names, number = [], 0
    while len(names) < count:
        name = f"{prefix}{number}"
        if sharding.shard_of(name.encode(), SHARDS) == shards[len(names) % len(shards)]:
            names.append(name)
        number += 1
    return names


def without_machine_details(entry):
    if entry.name.split("/")[1:2] == ["run"]:
        return None
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry


class Capture(unittest.TestCase):
    def setUp(self):
        self.assertFalse((GOLDEN / f"{VERSION}.json").exists(),
                         f"the fixture of {VERSION} exists; raise the version and build again")
        self.keys = keys.Keys()
        network.require_private_namespace()
        subprocess.run(["mount", "-t", "tmpfs", "fixture", ROOT], check=True)
        self.target = ROOT / "backups"
        self.target.mkdir()
        self.cluster = Cluster(
            self, *self.keys.secret,
            *keys.settings(backup__target=self.target, raft__segment_bytes="4MiB",
                           lsm__memtable_bytes="64KiB"),
            shards=SHARDS, network=network.Network(self))
        self.nodes = self.cluster.bootstrap(prepare=self.set_data_dir)
        self.client = clients.connect(self, self.nodes[0].rpc_address)
        self.entries = {}
        self.idempotent_calls = []

    @staticmethod
    def set_data_dir(node):
        node.data_dir = ROOT / node.node_id

    def ctl(self, *words):
        return self.cluster.json(*words, "--secret-file", self.keys.secret_file)

    def record(self, key, text, version, repeat=1, ttl_ms=0):
        self.entries[key] = {"text": text, "repeat": repeat, "ttl_ms": ttl_ms,
                             "version": [version.term, version.index]}

    def put(self, key, text, repeat=1, ttl_ms=0):
        response = self.client.put(key=key.encode(), value=text.encode() * repeat, ttl_ms=ttl_ms)
        self.record(key, text, response.version, repeat, ttl_ms)

    def delete(self, key):
        self.client.delete(key=key.encode())
        self.entries[key] = None

    def call(self, method, **fields):
        """Makes a call that has an idempotency key, and records the response for a later retry."""
        request = self.client.request("Kv", method, fields)
        response = self.client.method("Kv", method)(request, timeout=harness.TIMEOUT_S)
        self.idempotent_calls.append({"method": method,
                                      "request": json_format.MessageToDict(request),
                                      "response": json_format.MessageToDict(response)})
        return response

    def write_plain_keys(self, phase):
        for key in key_names("app/", 24 if phase == "flushed" else 8):
            self.put(key, f"{phase} value of {key}")
        for key in key_names(f"{phase}/deleted/", 4):
            self.put(key, "deleted")
            self.delete(key)

    def write_expiring_keys(self, phase):
        ttls_ms = (1, 10 * MINUTE_MS, DAY_MS, CENTURY_MS)
        for key, ttl_ms in zip(key_names(f"{phase}/ttl/", len(ttls_ms)), ttls_ms):
            self.put(key, "expires", ttl_ms=ttl_ms)

        # The obsolete record in the expiration index must not delete this key.
        key, = key_names(f"{phase}/made-permanent/", 1)
        self.put(key, "expires", ttl_ms=10 * MINUTE_MS)
        self.put(key, "permanent")

    def write_counters(self, phase):
        counter, expiring = key_names(f"{phase}/counter/", 2)
        for delta in (5, -12):
            response = self.call("Increment", key=counter.encode(), delta=delta,
                                 idempotency_key=f"{counter} {delta}")
        self.record(counter, "-7", response.version)
        for ttl_ms in (DAY_MS, 0):
            response = self.client.increment(key=expiring.encode(), delta=1, ttl_ms=ttl_ms)
        self.record(expiring, "2", response.version, ttl_ms=DAY_MS)

    def write_transactions(self, phase):
        tag, = key_names(phase, 1)
        put, counter, deleted, absent = (f"{{{tag}}}{name}"
                                         for name in ("put", "counter", "deleted", "absent"))
        self.put(deleted, "deleted")
        response = self.call("Txn", idempotency_key=f"{phase} committed", ops=[
            {"put": {"key": put.encode(), "value": b"committed", "ttl_ms": DAY_MS}},
            {"increment": {"key": counter.encode(), "delta": 3}},
            {"delete": {"key": deleted.encode()}},
            {"check": {"key": absent.encode(), "if_match": {}}}])
        self.assertTrue(response.succeeded, response)
        self.record(put, "committed", response.version, ttl_ms=DAY_MS)
        self.record(counter, "3", response.version)
        self.entries[deleted] = self.entries[absent] = None

        # This transaction would succeed if a retry executed it again.
        response = self.call("Txn", idempotency_key=f"{phase} rejected", ops=[
            {"check": {"key": deleted.encode()}}, {"put": {"key": absent.encode(), "value": b"x"}}])
        self.assertFalse(response.succeeded, response)
        self.put(deleted, "created again")

    def write_idempotent_keys(self, phase):
        """Overwrites the keys afterward, so that a duplicate application would be visible."""
        put, deleted, *batched = names = key_names(f"{phase}/retried/", 8)
        self.call("Put", key=put.encode(), value=b"original", idempotency_key=put)
        self.put(deleted, "original")
        self.call("Delete", key=deleted.encode(), idempotency_key=deleted)
        response = self.call("Batch", ops=[
            {"put": {"key": key.encode(), "value": b"original", "idempotency_key": key}}
            for key in batched])
        self.assertEqual(response.failed_count, 0, response)
        for key in names:
            self.put(key, "overwritten")

    def write_touched_keys(self, phase):
        """A touch changes the TTL, but not the version."""
        for key, ttl_ms in zip(key_names(f"{phase}/touched/", 2), (DAY_MS, 0)):
            self.put(key, "touched", ttl_ms=10 * MINUTE_MS)
            self.client.touch(key=key.encode(), ttl_ms=ttl_ms)
            self.entries[key]["ttl_ms"] = ttl_ms

    def write_keyspace(self, phase):
        """Leaves compacted and retained history, a deleted key, a lease with one key, and a key of
        the maximum size."""
        client = etcd.Client(self, self.nodes[0].rpc_address, [("token", self.tenant_token)])
        clients.retry(lambda: client.call("Status"), (grpc.StatusCode.UNAUTHENTICATED,))
        overwritten, deleted, leased = (f"{phase}/{name}".encode()
                                        for name in ("overwritten", "deleted", "leased"))
        for value in (b"compacted", b"retained"):
            compacted = client.call("Put", key=overwritten, value=value).header.revision
        client.call("Compact", revision=compacted)
        client.call("Put", key=deleted, value=b"deleted")
        client.call("DeleteRange", key=deleted)
        client.call("Put", key=leased, lease=client.call("LeaseGrant", TTL=DAY_MS // 1000).ID)
        client.call("Put", key=f"{phase}/long/".encode().ljust(4096, b"k"), value=b"long")
        revision = client.call("Put", key=overwritten, value=b"current").header.revision
        return {"compacted": compacted, "revision": revision, "keys": [
            [json_format.MessageToDict(each)
             for each in client.call("Range", **etcd.ALL_KEYS, revision=number).kvs]
            for number in range(compacted, revision + 1)]}

    def write_every_kind(self, phase):
        self.write_touched_keys(phase)
        self.write_plain_keys(phase)
        self.write_expiring_keys(phase)
        self.write_counters(phase)
        self.write_transactions(phase)
        self.write_idempotent_keys(phase)

    def add_users(self):
        """Returns the tokens by user name, including two tokens that are no longer valid."""
        self.ctl("user", "set", "anonymous", "--admin")
        tokens = {name: self.ctl("user", "add", name, *permissions)["token"]
                  for name, *permissions in (("operator", "--admin"), ("reader", "--read", "app/"),
                                             ("writer", "--write", "scratch/"),
                                             ("removed", "--read", ""))}
        self.ctl("user", "remove", "removed")
        tokens["revoked"] = tokens["writer"]
        tokens["writer"] = self.ctl("user", "rotate", "writer")["token"]
        self.ctl("user", "add", "certified", "--certificate", "--read", "")
        tokens["overlapping"] = self.ctl("user", "add", "rotated", "--operator", "--read", "app/",
                                         "--lifetime", "36500d")["token"]
        tokens["rotated"] = self.ctl("user", "rotate", "rotated", "--overlap", "36000d")["token"]
        self.ctl("keyspace", "create", "tenant", "--quota", "1GiB")
        self.tenant_token = tokens["tenant"] = self.ctl(
            "user", "add", "tenant", "--keyspace", "tenant")["token"]
        return tokens

    def create_encrypted_backup(self):
        """Restarts the nodes with a backup key, and returns the ID of a new backup."""
        for node in self.nodes:
            self.cluster.stop(node)
            node.flags = (*node.flags, *self.keys.backup_key(BACKUP_KEY))
            self.cluster.start(node)
        self.cluster.wait_healthy()
        self.client = clients.connect(self, self.nodes[0].rpc_address)
        return self.ctl("backup", "create")["backup_id"]

    def add_and_decommission_node(self):
        """Leaves membership changes in the logs, and a removed node in the registry."""
        node = self.cluster.add_node()
        self.set_data_dir(node)
        self.cluster.start(node)
        harness.wait_for(lambda: any(node.node_id in replicas
                                     for replicas in self.cluster.replicas().values()),
                         "a replica to move")
        self.ctl("decommission", node.node_id)
        node.kill()
        self.cluster.nodes.remove(node)
        self.cluster.wait_replicas_on(*self.nodes)
        self.cluster.wait_leaders_balanced()

    def test_capture(self):
        # These values exceed the memtable size, so half of the used shards have several tables.
        for key in key_names("large/", 8, USED_SHARDS[:4]):
            self.put(key, key, repeat=8000)
        self.add_and_decommission_node()
        self.ctl("placement", "pause")
        self.ctl("cluster-version", "hold")
        manifest = {"total_shards": SHARDS, "tokens": self.add_users(),
                    "users": self.ctl("user", "list")["users"],
                    "idempotency": self.ctl("idempotency", "--set-ttl", "48h")}

        # An active schedule would run as soon as a test starts the cluster.
        self.ctl("backup", "schedule", "set", "weekly", "@weekly", "--keep-last", "3")
        self.ctl("backup", "schedule", "pause", "weekly")
        self.write_every_kind("flushed")
        manifest["backup_keyspace"] = self.write_keyspace("flushed")
        manifest["backup_id"] = self.ctl("backup", "create")["backup_id"]
        manifest["encrypted_backup"] = {"id": self.create_encrypted_backup(), "key": BACKUP_KEY}
        manifest["backup_keys"] = dict(self.entries)
        manifest["backup_calls"] = len(self.idempotent_calls)
        self.write_every_kind("logged")
        manifest["keyspace"] = self.write_keyspace("logged")
        manifest.update(keys=self.entries, idempotent_calls=self.idempotent_calls)
        self.cluster.wait_healthy()

        # The nodes need about a second after an election to persist the clock readings with which
        # they will measure the outage. No metric reports when they have done so.
        time.sleep(3)
        manifest["captured_at"] = int(time.time())
        for node in self.nodes:
            node.kill()

        with tarfile.open(GOLDEN / f"{VERSION}.tar.xz", "w:xz") as archive:
            for node in self.nodes:
                archive.add(node.data_dir, node.node_id, filter=without_machine_details)
            archive.add(self.target, "backups", filter=without_machine_details)
        (GOLDEN / f"{VERSION}.json").write_text(json.dumps(manifest, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    network.main()
