"""Tests that tenants are isolated from each other and from native keys, and tests their prefixes
and quotas. access_matrix_test.py checks which methods and routes a tenant may call."""

import json

import grpc

from support import clients, etcd, harness
from support.cluster import Cluster
from support.etcd import ALL_KEYS, prefix
from support.keys import Keys, audit, bearer

DENIED = ("PERMISSION_DENIED", "etcdserver: permission denied")


def outcome(client, method, fields):
    """Returns everything that a caller can observe of a call."""
    try:
        response = client.call(method, **fields)
    except grpc.RpcError as error:
        return error.code().name, error.details()
    if method == "Status":
        # Like Admin.GetLoad, these fields reveal that the shard is busy, but nothing about keys.
        response.raftIndex = response.raftAppliedIndex = 0
    return response


class Tenants(clients.Assertions):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.keys = Keys()
        # All keyspaces share the one shard.
        cls.cluster = Cluster(cls, size=1, shards=1, credentials=cls.keys).start()
        cls.node = cls.cluster.nodes[0]

    def connect(self, token):
        return etcd.Client(self, self.node.endpoint, [("token", token)], self.keys.channel)

    def add_tenant(self, name, *flags, keyspace=None):
        if keyspace is None:
            self.cluster.json("keyspace", "create", name)
        token = self.cluster.json("user", "add", name, "--keyspace", keyspace or name, *flags)
        client = self.connect(token["token"])
        clients.retry(lambda: client.call("Status"), (grpc.StatusCode.UNAUTHENTICATED,))
        return client

    def watch(self, client, **fields):
        stream = client.open("Watch")
        stream.send(create_request=fields)
        return stream, stream.receive()

    def test_a_tenant_cannot_detect_or_change_other_keys_and_leases(self):
        owners = (self.add_tenant("victim"), self.connect(self.keys.root))
        lease = 42
        compares = [{"key": b"k", "target": target, "result": "NOT_EQUAL", field: value}
                    for target, field, value in (("VERSION", "version", 0), ("LEASE", "lease", 0),
                                                 ("VALUE", "value", b""))]
        probes = (
            ("Range", ALL_KEYS), ("Range", {"key": b"k"}), ("Range", {"key": b"k", "revision": 3}),
            ("RangeStream", ALL_KEYS),
            ("Range", {**ALL_KEYS, "count_only": True, "serializable": True}),
            *(("Txn", {"compare": [{**compare, **bounds}]})
              for compare in compares for bounds in ({}, ALL_KEYS)),
            ("Txn", {"success": [{"request_range": ALL_KEYS}]}),
            ("Put", {"key": b"k", "ignore_value": True}), ("Put", {"key": b"k", "lease": lease}),
            ("DeleteRange", {**ALL_KEYS, "prev_kv": True}), ("Compact", {"revision": 3}),
            ("LeaseTimeToLive", {"ID": lease, "keys": True}), ("LeaseKeepAlive", {"ID": lease}),
            ("LeaseRevoke", {"ID": lease}), ("LeaseLeases", {}), ("Status", {}), ("Alarm", {}),
            ("MemberList", {}), ("Defragment", {}),
            ("Watch", {"create_request": {**ALL_KEYS, "start_revision": 1}}))

        # The name of this keyspace is a prefix of the other's.
        spy = self.add_tenant("vic")
        stream, _ = self.watch(spy, **ALL_KEYS, start_revision=1)
        before = [outcome(spy, *probe) for probe in probes]
        self.cluster.put(b"k", b"native")
        for owner in owners:
            owner.call("LeaseGrant", ID=lease, TTL=600)
            for _ in range(3):
                owner.call("Put", key=b"k", value=b"secret", lease=lease)
            owner.call("Compact", revision=2)
        stored = [owner.call("Range", **ALL_KEYS) for owner in owners]
        self.assertEqual([outcome(spy, *probe) for probe in probes], before)

        # The same lease ID and key can be used, and denote other objects.
        spy.call("LeaseGrant", ID=lease, TTL=600)
        self.assertFalse(spy.call("Put", key=b"k", lease=lease, prev_kv=True).HasField("prev_kv"))
        spy.call("LeaseRevoke", ID=lease)
        self.assertEqual([(each.kv.mod_revision, each.kv.value)
                          for each in stream.receive_events(2)], [(2, b""), (3, b"")])
        self.assertEqual([owner.call("Range", **ALL_KEYS) for owner in owners], stored)
        self.assertEqual([each.value for each in stored[1].kvs], [b"secret"])
        self.cluster.expect_acknowledged_writes()

    def test_every_key_of_a_large_lease_must_be_permitted(self) -> None:
        owner = self.add_tenant("fleet")
        client = self.add_tenant("agent", "--write", "b/", "--write", "d/", keyspace="fleet")
        lease = client.call("LeaseGrant", TTL=600).ID
        for start in (b"b/", b"d/"):
            client.call("Txn", success=[{"request_put": {"key": start + b"%d" % i, "lease": lease}}
                                        for i in range(128)])
        put, revocation = {"key": b"b/new", "lease": lease}, {"ID": lease}
        for other in (b"a", b"b0", b"c", b"d0"):
            owner.call("Put", key=other, lease=lease)
            self.assertEqual(outcome(client, "Put", put), DENIED, other)
            self.assertEqual(outcome(client, "LeaseRevoke", revocation), DENIED, other)
            owner.call("DeleteRange", key=other)
            client.call("Put", **put)
        client.call("LeaseRevoke", **revocation)
        self.assertEqual(owner.call("Range", **ALL_KEYS).count, 0)

    def test_prefixes_apply_within_the_keyspace(self):
        owner = self.add_tenant("shared")
        client = self.add_tenant("limited", "--read", "a/", "--read", "r/", "--write", "a/",
                                 "--write", "w/", keyspace="shared")
        foreign = owner.call("LeaseGrant", TTL=600).ID
        owner.call("Put", key=b"other", lease=foreign)
        nested = etcd.rpc.TxnRequest(failure=[{"request_range": {"key": b"w/1"}}])
        for method, fields in (
                ("Range", ALL_KEYS), ("Range", {"key": b"w/1"}),
                ("Range", {"key": b"a/", "range_end": b"r0"}), ("Put", {"key": b"r/1"}),
                ("Put", {"key": b"w/1", "prev_kv": True}), ("DeleteRange", prefix(b"r")),
                ("DeleteRange", {**prefix(b"w"), "prev_kv": True}),
                ("DeleteRange", {"key": b"w/", "range_end": b"\0"}),
                ("Txn", {"compare": [{"key": b"other"}]}),
                ("Txn", {"failure": [{"request_put": {"key": b"other"}}]}),
                ("Txn", {"success": [{"request_txn": nested.SerializeToString()}]}),
                ("Compact", {"revision": 1}), ("LeaseRevoke", {"ID": foreign}),
                ("Put", {"key": b"a/1", "lease": foreign}),
                ("Txn", {"failure": [{"request_put": {"key": b"a/%d" % lease, "lease": lease}}
                                     for lease in (1, foreign)]}),
                ("LeaseTimeToLive", {"ID": foreign, "keys": True})):
            self.assertEqual(outcome(client, method, fields), DENIED, (method, fields))
        self.assertEqual(owner.call("Status").header.revision, 2)
        self.expect_status("NOT_FOUND", "etcdserver: requested lease not found", client.call,
                           method="Put", key=b"a/1", lease=1)

        stream, refused = self.watch(client, **ALL_KEYS)
        self.assertTrue(refused.canceled and DENIED[1] in refused.cancel_reason, refused)
        stream.send(create_request=prefix(b"a"))
        self.assertFalse(stream.receive().canceled)
        lease = client.call("LeaseGrant", TTL=600).ID
        for key in (b"a/1", b"w/1"):
            client.call("Put", key=key, lease=lease)
        self.assertEqual(client.call("LeaseRevoke", ID=lease).header.revision, 5)
        self.assertEqual([each.kv.key for each in stream.receive_events(2)], [b"a/1"] * 2)

        # A stream ends when one of its watches is no longer permitted.
        self.cluster.json("user", "set", "limited", "--read", "r/", "--no-write")
        self.expect_status(*DENIED, stream.receive)
        self.expect_status(*DENIED, client.call, method="LeaseGrant", TTL=600)

    def test_a_mistyped_name_changes_nothing(self):
        client = self.add_tenant("prod")
        client.call("Put", key=b"k")
        self.cluster.json("keyspace", "create", "staging")
        for words, text in (
                (("user", "set", "prod", "--keyspace", "prd"), "cannot be moved"),
                (("user", "set", "prod", "--keyspace", "staging"), "cannot be moved"),
                (("user", "add", "new", "--keyspace", "prd"), "no keyspace prd"),
                (("keyspace", "set", "prd", "--quota", "1"), "no keyspace prd"),
                (("keyspace", "scan", "prd"), "no such keyspace"),
                (("keyspace", "create", "prod"), "already exists"),
                (("keyspace", "create", "staging"), "already exists"),
                (("keyspace", "create", "default"), "already exists"),
                (("keyspace", "delete", "prod", "--yes"), "has the user prod")):
            result = self.cluster.ctl(*words)
            self.assertEqual((result.returncode, text in result.stderr), (1, True), result)
        self.assertEqual(client.call("Range", key=b"k").count, 1)
        page = self.node.http("gateway", "GET", "/meta/keyspaces", headers=bearer(self.keys.root))
        listed = {each["name"]: (each["state"], each["written"])
                  for each in json.loads(page.body)["keyspaces"]}
        self.assertEqual([listed.get(name) for name in ("prod", "staging", "prd")],
                         [("READY", True), ("READY", False), None])

    def test_an_administrator_reads_the_keys_of_a_tenant(self):
        client = self.add_tenant("read")
        values = {b"a/%02d" % number: b"%d" % number * 100_000 for number in range(12)}
        for key, value in {**values, b"a0": b"\x1b\xff"}.items():
            client.call("Put", key=key, value=value)
        self.assertEqual(self.cluster.ctl("keyspace", "scan", "read", "a/").stdout,
                         "".join(f"{key.decode()}\t{value.decode()}\n"
                                 for key, value in values.items()))
        self.assertEqual(self.cluster.ctl("keyspace", "scan", "read", "--keys-only").stdout.split(),
                         [*map(bytes.decode, values), "a0"])
        self.assertEqual(self.cluster.json("keyspace", "get", "read", "a0")["value_base64"], "G/8=")
        self.assertEqual(self.cluster.ctl("keyspace", "get", "read", "a").returncode, 1)
        harness.wait_for(lambda: ("root", "ReadKeyspace read") in
                         [(line.get("user"), line.get("action")) for line in audit(self.node)],
                         "the audit record")

    def test_the_quota_belongs_to_the_keyspace(self):
        self.add_tenant("small")
        self.cluster.json("keyspace", "set", "small", "--quota", "1MiB")
        client = self.add_tenant("second", keyspace="small")
        self.cluster.json("user", "remove", "small")
        for number in range(11):
            client.call("Put", key=b"%d" % number, value=bytes(100_000))
        self.assertEqual(client.call("Status").dbSizeQuota, 1 << 20)
        for method, fields in (("Put", {"key": b"k"}), ("LeaseGrant", {"TTL": 1})):
            self.assertEqual(outcome(client, method, fields),
                             ("RESOURCE_EXHAUSTED", "etcdserver: mvcc: database space exceeded"))
        self.assertEqual(client.call("DeleteRange", key=b"0").deleted, 1)
        for state, count in (("near", 2), ("exceeded", 4)):
            self.assertEqual(
                self.node.metric("gateway_etcd_quota_writes_total", "gateway", state=state), count)
        self.assertFalse(any(self.node.series("kv_requests_total", "gateway", status="disk_full")))
        self.assertRegex(self.cluster.ctl("keyspace", "list").stdout,
                         r"small +0 +13 +10 +0 +1.0 MiB +1.0 MiB +104%")
        self.assertRegex(self.cluster.ctl("user", "list").stdout, r"second .* small +1.0 MiB")
        self.assertEqual(self.cluster.wait_for_success("status")["keyspaces_over_quota"], ["small"])
        self.assertIn("quota   keyspace small exceeds its quota of 1.0 MiB",
                      self.cluster.ctl("status").stdout)

        # A user who may not list the keyspaces still receives the status.
        token_file = self.keys.directory / "reader.token"
        token_file.touch(0o600)
        token_file.write_text(self.cluster.json("user", "add", "reader", "--read", "")["token"])
        harness.wait_for(lambda: self.keys.ctl(self.node, "count", "--token-file", token_file,
                                               use_secret=False).returncode == 0, "the user")
        status = self.keys.ctl(self.node, "status", "--token-file", token_file, use_secret=False)
        self.assertEqual((status.returncode, status.stderr), (0, ""))
        self.assertNotIn("quota", status.stdout)

        # A command changes only what it names.
        self.cluster.json("user", "set", "second", "--read", "k")
        result = self.cluster.ctl("user", "set", "second", "--keyspace", "small", "--quota", "2MiB")
        self.assertIn("keyspace set small --quota", result.stderr)
        for flags, mib in (((), 1), (("--quota", "0"), 0), (("--quota", "2MiB"), 2)):
            self.assertEqual(self.cluster.json("keyspace", "set", "small", *flags)["quota_bytes"],
                             mib << 20)
        self.assertEqual(self.cluster.json("user", "set", "second", "--keyspace", "small")
                         ["keyspace"],
                         {"name": "small", "read": ["k"], "write": [""], "quota_bytes": 2 << 20})
        harness.wait_for(lambda: not isinstance(outcome(client, "Put", {"key": b"k"}), tuple),
                         "puts to resume")
        self.assertEqual(self.cluster.json("status")["keyspaces_over_quota"], [])

    def test_adding_a_certificate_user_without_a_client_ca_prints_a_warning(self):
        result = self.cluster.ctl("user", "add", "certified", "--certificate")
        self.assertEqual(result.returncode, 0)
        self.assertIn("cannot log in until it has an issuer", result.stderr)

    def test_a_tenant_has_no_other_role(self):
        self.cluster.json("keyspace", "create", "x")
        for words in (("add", "x", "--keyspace", "x", "--admin"), ("add", "x", "--keyspace", "a/b"),
                      ("add", "x", "--keyspace", "x", "--operator"), ("add", "x", "--quota", "1"),
                      ("add", "x", "--keyspace", "x", "--quota", "1GB")):
            self.assertEqual(self.cluster.ctl("user", *words).returncode, 2, words)


if __name__ == "__main__":
    harness.main()
