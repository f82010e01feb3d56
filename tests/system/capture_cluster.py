"""Records the data of a three-node cluster as a fixture for cluster_upgrade_test.py.

Usage, as root: NK_BUILD_DIR=DIR /usr/bin/python3 tests/system/capture_cluster.py

DIR is a build of version 0.5.0. The script writes two files to tests/golden/cluster. The archive
holds the data directories that the nodes left after kill -9, and the backup target. The JSON
manifest describes the contents. Fixtures are never regenerated, so this script documents how the
committed one was made, and serves as a model for the next release.

Version 0.5.0 creates a shard's Raft group on first use. The fixture therefore has shards that
were written, a shard that was only read, unused shards, and abandoned shards. An abandoned shard
has a record in the system shard but no group, because its first request timed out."""

import contextlib
import json
import os
import pathlib
import subprocess
import sys
import tarfile
import time
import unittest

import grpc

from support import clients, harness, keys, members, network, sharding

VERSION = "0.5.0"
SHARDS = 16
USED_SHARDS = range(8)
ABANDONED_CANDIDATES = range(8, 12)
READ_ONLY_SHARD = 12
MINUTE_MS = 60 * 1000
DAY_MS = 24 * 60 * MINUTE_MS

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
        self.keys = keys.Keys()
        subprocess.run(["mount", "-t", "tmpfs", "fixture", ROOT], check=True)
        self.target = ROOT / "backups"
        self.target.mkdir()
        self.nodes = network.start_three_nodes(
            self, "--total-shards", str(SHARDS), *self.keys.secret,
            *keys.settings(backup__target=self.target, raft__segment_bytes="4MiB",
                           lsm__memtable_bytes="64KiB"),
            prepare=lambda node: setattr(node, "data_dir", ROOT / node.node_id))
        self.client = clients.StubClient(clients.channel(self.nodes[0].rpc_address))
        self.entries = {}

    def put(self, key, text, repeat=1, ttl_ms=0, idempotency_key=""):
        version = self.client.put(key=key.encode(), value=text.encode() * repeat, ttl_ms=ttl_ms,
                                  idempotency_key=idempotency_key).version
        self.entries[key] = {"text": text, "repeat": repeat, "ttl_ms": ttl_ms,
                             "version": [version.term, version.index]}
        return self.entries[key]["version"]

    def delete(self, key):
        self.client.delete(key=key.encode())
        self.entries[key] = None

    def write_backed_up_keys(self):
        for key in key_names("app/", 24):
            self.put(key, f"first value of {key}")

        # These values exceed the memtable size, so half of the used shards flush SSTables.
        for key in key_names("large/", 8, USED_SHARDS[:4]):
            self.put(key, key, repeat=8000)
        for key in key_names("deleted/", 4):
            self.put(key, "deleted")
            self.delete(key)
        for key, ttl_ms in zip(key_names("ttl/", 2), (1, 100 * 365 * DAY_MS)):
            self.put(key, "expires", ttl_ms=ttl_ms)

    def write_later_keys(self):
        """Writes the keys that are not in the backup, and returns the idempotent requests. Their
        keys are overwritten afterward, so that a duplicate application would be visible."""
        for key in key_names("app/", 8):
            self.put(key, f"second value of {key}")
        for key, ttl_ms in zip(key_names("short-ttl/", 2), (10 * MINUTE_MS, DAY_MS)):
            self.put(key, "expires", ttl_ms=ttl_ms)
        requests = []
        for key in key_names("retried/", 8):
            request = {"key": key, "value": "original", "idempotency_key": f"request for {key}"}
            request["version"] = self.put(key, request["value"],
                                          idempotency_key=request["idempotency_key"])
            requests.append(request)
            self.put(key, "overwritten")
        return requests

    def shards_with_replicas(self):
        return {shard["id"] for node in self.nodes
                for shard in json.loads(node.http("shardhost", "GET", "/health").body)["shards"]}

    def abandon_shards(self):
        """Sends a first request to each candidate while the followers of the system shard are
        paused, so that the request expires before the shard's record is committed."""
        for key in key_names("abandoned/", len(ABANDONED_CANDIDATES), ABANDONED_CANDIDATES):
            with self.nodes[1].paused("shardhost"), self.nodes[2].paused("shardhost"):
                with contextlib.suppress(grpc.RpcError):
                    self.client.get(key=key.encode(), timeout=0.03)
                time.sleep(0.15)
            time.sleep(0.5)
        time.sleep(2)
        log = b"".join(path.read_bytes() for path in self.nodes[1].data_dir.rglob("*.log"))
        return sorted({shard for shard in range(SHARDS) if b"shard/%05d" % shard in log} -
                      self.shards_with_replicas())

    def test_capture(self):
        printed = subprocess.check_output([members.CTL, "--version"], text=True)
        self.assertIn(VERSION, printed)
        node = self.nodes[0]
        self.write_backed_up_keys()
        self.client.get(key=key_names("missing/", 1, [READ_ONLY_SHARD])[0].encode())
        backup = json.loads(self.keys.ctl(node, "backup", "create", "--json").stdout)
        manifest = {"total_shards": SHARDS, "backup_id": backup["backup_id"],
                    "backup_keys": dict(self.entries)}
        manifest["idempotent_requests"] = self.write_later_keys()
        manifest["keys"] = self.entries
        manifest["tokens"] = {
            "operator": self.keys.user(node, "add", "operator", "--admin"),
            "reader": self.keys.user(node, "add", "reader", "--read", "app/"),
            "removed": self.keys.user(node, "add", "removed", "--read", "")}
        self.keys.user(node, "remove", "removed")
        manifest["abandoned_shards"] = self.abandon_shards()
        self.assertTrue(manifest["abandoned_shards"])
        manifest["unused_shards"] = sorted(set(range(SHARDS)) - self.shards_with_replicas() -
                                           set(manifest["abandoned_shards"]))
        manifest["captured_at"] = int(time.time())
        for node in self.nodes:
            node.kill()

        golden = harness.SOURCE / "tests/golden/cluster"
        with tarfile.open(golden / f"{VERSION}.tar.xz", "w:xz") as archive:
            for node in self.nodes:
                archive.add(node.data_dir, node.node_id, filter=without_machine_details)
            archive.add(self.target, "backups", filter=without_machine_details)
        (golden / f"{VERSION}.json").write_text(json.dumps(manifest, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    if "--inside" not in sys.argv:
        os.execvp("unshare", [*harness.mount_namespace(), "--net", sys.executable, "-B", *sys.argv,
                              "--inside"])
    network.main()
