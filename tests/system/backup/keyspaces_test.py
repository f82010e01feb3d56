"""Tests how keyspaces are listed, deleted, restored one at a time, and imported from etcd."""

import json
import os
import subprocess

import grpc

from support import backups, clients, etcd, harness
from support.cluster import Cluster
from support.etcd import ALL_KEYS
from support.faulty_s3 import FaultyS3
from support.keys import Keys


def contents(client):
    return list(client.call("Range", **ALL_KEYS).kvs)


def fill(client, count, lease=0):
    """Writes 100 keys in each revision."""
    for first in range(0, count, 100):
        client.call("Txn", success=[
            {"request_put": {"key": b"k%d" % number, "value": os.urandom(500), "lease": lease}}
            for number in range(first, first + 100)])


class KeyspaceTest(backups.Test, clients.Assertions):
    def start_tenants(self, size=1, shards=4):
        self.keys = Keys()
        flags = [word for setting in self.settings for word in ("--set", setting)]
        self.cluster = Cluster(self, *flags, size=size, shards=shards, credentials=self.keys)
        self.cluster.start()

    def tenant(self, name):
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
    def test_list_top_and_delete(self):
        self.start_tenants(shards=64)
        self.assertEqual(self.listed(), {})
        self.assertEqual([each["id"] for each in self.cluster.json("top")["busiest_shards"]], [])
        names = ["b", "a", "c"]
        first, *_ = tenants = [self.tenant(name) for name in names]
        for client in tenants:
            fill(client, 100)
        self.assertEqual(list(self.listed().items()), [("a", 100), ("b", 100), ("c", 100)])
        with harness.repeating(lambda: first.call("Range", key=b"k1")):
            harness.wait_for(lambda: "Busiest keyspaces" in self.cluster.ctl("top").stdout, "top")
            self.assertEqual(self.cluster.json("top")["hot_keyspaces"][0]["key"], "b")
            self.assertEqual(self.cluster.json("top")["hot_keys"], [])
        node = self.cluster.nodes[0]
        harness.wait_for(lambda: node.metric("kv_leader_keyspaces") == 3, "the metrics")
        self.assertGreater(node.metric("kv_leader_keyspace_bytes"), 150_000)

        stream = self.watch(first)
        self.assertEqual(self.cluster.ctl("keyspace", "delete", "b").stdout, "deleted keyspace b\n")
        self.assertGreater(stream.receive().compact_revision, 2)
        self.expect_error(self.cluster.ctl("keyspace", "delete", "b"), 1, "no such keyspace")
        self.assertEqual(list(self.listed()), ["a", "c"])
        self.assertGreater(first.call("Put", key=b"k").header.revision, 3)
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
        self.expect_error(self.cluster.ctl("restore", backup, "--keyspace", "copy"), 1,
                          "does not contain the keyspace copy")
        self.assertEqual(self.listed(), {"a": 0})
        self.cluster.json("restore", backup, "--keyspace", "a", "--as", "copy")
        self.assertEqual((contents(other), contents(client)), (saved, []))

        stream = self.watch(client)
        self.cluster.json("restore", backup, "--keyspace", "a", "--replace")
        self.assertEqual(contents(client), saved)
        self.assertGreater(stream.receive().compact_revision, lost + 10**9)
        self.assertEqual(len(client.call("LeaseTimeToLive", ID=lease, keys=True).keys), 1200)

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
        words = (self.cluster.back_up(), "--keyspace", "a", "--replace")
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
    def run_import(self, export, *flags):
        path = self.target / "export.json"
        path.write_text(json.dumps(export) if isinstance(export, dict) else export, "utf-8")
        return self.cluster.ctl("import", "--keyspace", "a", path, *flags)

    def test_an_export_of_etcd_is_imported_completely_or_not_at_all(self):
        address = etcd.start_server(self, "etcd")
        source = etcd.Client(self, address)
        lease = source.call("LeaseGrant", TTL=600, ID=(1 << 63) - 1).ID
        fill(source, 1200)
        fill(source, 100, lease)
        source.call("Put", key=b"\xff", value=bytes(1_400_000))
        text = subprocess.check_output([etcd.program("3.5", "etcdctl"), "--endpoints", address,
                                        "get", "", "--prefix", "-w", "json"], text=True)
        export = json.loads(text)
        self.start_tenants()
        client = self.tenant("a")

        last = export["kvs"][-1]
        for broken, code, message in (
                (text[:-100], 2, "entry 1201: the input is truncated; nothing was imported"),
                ({"kvs": [*export["kvs"], {**last, "key": "AAAA" * 400}]}, 2, "1,000 bytes"),
                ({"kvs": [*export["kvs"], last]}, 1, "a key occurs twice"),
                ({"kvs": [{"key": "aw==", "value": ""}]}, 2, "mod_revision"),
                ({"kvs": [{**last, "mod_revision": 1 << 60}]}, 2, "mod_revision"),
                ("", 2, "requires the output of etcdctl")):
            self.expect_error(self.run_import(broken), code, message)
        self.assertIn("would import 1201 keys", self.run_import(text, "--dry-run").stdout)
        self.assertEqual(self.listed(), {})

        result = self.run_import(text, "--lease-ttl", "90s")
        self.assertEqual(result.stdout, "imported 1201 keys and 1 lease into keyspace a\n")
        self.assertIn("TTL of 90 seconds", result.stderr)
        self.assertEqual(contents(client), contents(source))
        self.assertEqual(client.call("LeaseKeepAlive", ID=lease).TTL, 90)
        self.expect_status("OUT_OF_RANGE", "compacted", client.call, method="Range", key=b"k",
                           revision=export["header"]["revision"])

        client.call("LeaseRevoke", ID=lease)
        for flags in ([], ["--dry-run"]):
            self.expect_error(self.run_import(text, *flags), 1,
                              "import: the keyspace already exists")
        self.assertEqual(self.run_import(text, "--dry-run", "--replace").returncode, 0)
        self.assertEqual(self.listed(), {"a": 1101})
        self.assertEqual(self.run_import(text, "--replace").returncode, 0)
        self.assertEqual(contents(client), contents(source))


if __name__ == "__main__":
    harness.main()
