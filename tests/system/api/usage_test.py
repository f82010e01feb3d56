"""Tests the usage of keyspaces as `norikvctl top`, /meta/usage and /metrics/keyspaces report it."""

import base64
import collections
import itertools
import json
import os
import pathlib
import re
import subprocess

import grpc

from support import clients, etcd, harness, keyspace_usage
from support.cluster import Cluster
from support.etcd import ALL_KEYS
from support.keys import Keys, bearer, settings

KINDS = {"Range": "range", "Put": "put", "DeleteRange": "delete_range", "Txn": "txn",
         "Compact": "compact", "LeaseGrant": "lease_grant", "LeaseRevoke": "lease_revoke",
         "LeaseKeepAlive": "lease_keep_alive", "LeaseTimeToLive": "lease_read", "Lock": "lock",
         "Unlock": "lock", "Status": "other"}
STATUSES = {"etcdserver: mvcc: database space exceeded": "over_quota",
            "etcdserver: too many requests": "overloaded",
            "etcdserver: permission denied": "denied",
            "etcdserver: key is not provided": "invalid",
            "etcdserver: requested lease not found": "conflict"}


def counts_of(usage: dict) -> dict:
    return {(each["kind"], each["status"]): each["count"] for each in usage["counters"]["requests"]}


class Tenant:
    """A user of a new keyspace, which calls the gateways in turn and counts its requests."""

    def __init__(self, case: "UsageTest", name: str, *grants: str, quota: str = "") -> None:
        self.case, self.name = case, name
        self.token = keyspace_usage.add_tenant(case.cluster, name, *grants, quota=quota)
        self.sent: collections.Counter = collections.Counter()
        self.clients = [etcd.Client(case, node.endpoint, [("token", self.token)], case.keys.channel)
                        for node in case.cluster.nodes]
        self._turns = itertools.cycle(self.clients)

    def wait_until_known(self) -> "Tenant":
        for node in self.case.cluster.nodes:
            harness.wait_for(lambda node=node: node.page(
                "gateway", "/meta/user", bearer(self.token)).get("name"), "the new user")
        return self

    def call(self, method: str, **fields: object) -> object:
        """Returns the response, or None after an error."""
        try:
            response, status = next(self._turns).call(method, **fields), "success"
        except grpc.RpcError as error:
            response, status = None, STATUSES[error.details()]
        self.sent[KINDS[method], status] += 1
        return response

    def fill(self, count: int, value_bytes: int) -> None:
        for first in range(0, count, 100):
            self.call("Txn", success=[
                {"request_put": {"key": b"k%d" % number, "value": os.urandom(value_bytes)}}
                for number in range(first, first + 100)])

    def watch(self, count: int) -> etcd.Stream:
        stream = next(self._turns).open("Watch")
        for _ in range(count):
            stream.send(create_request=ALL_KEYS)
            self.case.assertTrue(stream.receive().created)
        self.sent["watch", "success"] += count
        return stream

    def wait_until_counted(self) -> dict:
        """Returns the usage once it has as many requests as were sent, and compares the counts."""
        def complete_usage() -> dict | bool:
            usage = self.case.usage(self.token)[self.name]
            return usage["counters"]["request_count"] >= self.sent.total() and usage
        usage = harness.wait_for(complete_usage, f"the requests of {self.name}")
        self.case.assertEqual(counts_of(usage), dict(self.sent), self.name)
        return usage


# ---- Workloads ----

def get_keys(tenant: Tenant) -> None:
    for _ in range(60):
        tenant.call("Range", key=b"k")
    tenant.call("Range")
    tenant.call("Status")


def list_keys(tenant: Tenant) -> None:
    """Each response takes several pages and slices."""
    tenant.fill(4000, 600)
    for _ in range(30):
        tenant.case.assertEqual(len(tenant.call("Range", **ALL_KEYS).kvs), 4000)


def count_keys(tenant: Tenant) -> None:
    """Sends few requests with tiny responses, each of which reads many keys."""
    tenant.fill(4000, 1)
    for _ in range(8):
        tenant.call("Txn", success=[{"request_range": {
            **ALL_KEYS, "limit": 1, "min_mod_revision": 1 << 40}}] * 40)


def put_small_values(tenant: Tenant) -> None:
    for number in range(30):
        revision = tenant.call("Put", key=b"k%d" % number).header.revision
    tenant.call("DeleteRange", **ALL_KEYS)
    tenant.call("Compact", revision=revision)


def put_large_values(tenant: Tenant) -> None:
    for number in range(16):
        tenant.call("Put", key=b"k%d" % number, value=os.urandom(1 << 19))


def use_leases(tenant: Tenant) -> None:
    for lease in range(1, 6):
        tenant.call("LeaseGrant", ID=lease, TTL=600)
        tenant.call("LeaseKeepAlive", ID=lease)
        tenant.call("LeaseTimeToLive", ID=lease)
    for _ in range(2):
        tenant.call("LeaseRevoke", ID=1)


def watch_keys(tenant: Tenant) -> None:
    streams = [tenant.watch(10) for _ in range(3)]
    for _ in range(10):
        tenant.call("Put", key=b"k", value=bytes(1000))
    for stream in streams:
        stream.receive_events(100)


def take_locks(tenant: Tenant) -> None:
    """Each call consists of several transactions, which must not be counted."""
    tenant.call("LeaseGrant", ID=1, TTL=600)
    for _ in range(5):
        tenant.call("Unlock", key=tenant.call("Lock", name=b"lock", lease=1).key)


def use_json(tenant: Tenant) -> None:
    body = json.dumps({"key": base64.b64encode(b"k").decode()})
    for node, kind in itertools.product(tenant.case.cluster.nodes, ("put", "range")):
        response = node.http("gateway", "POST", f"/v3/kv/{kind}", body, bearer(tenant.token))
        tenant.case.assertEqual(response.status, 200)
        tenant.sent[kind, "success"] += 1


def exceed_quota(tenant: Tenant) -> None:
    for _ in range(10):
        tenant.call("Put", key=b"k", value=bytes(40_000))


WORKLOADS = (get_keys, list_keys, count_keys, put_small_values, put_large_values, use_leases,
             watch_keys, take_locks, use_json, exceed_quota)


class UsageTest(clients.Assertions):
    maxDiff = None

    def start(self, size: int, *flags: str) -> None:
        self.keys = Keys()
        self.cluster = Cluster(self, *flags, size=size, shards=4, credentials=self.keys)
        self.cluster.bootstrap() if size > 1 else self.cluster.start()

    def get(self, path: str, token: str | None) -> object:
        return self.cluster.running()[0].http("gateway", "GET", path, headers=bearer(token))

    def usage(self, token: str | None = None, query: str = "") -> dict:
        response = self.get(f"/meta/usage{query}", token or self.keys.root)
        self.assertEqual(response.status, 200, response.body)
        return {each["name"]: each for each in json.loads(response.body)["keyspaces"]}

    def series(self, token: str | None = None) -> dict:
        """Returns the values of /metrics/keyspaces by their names with labels."""
        text = self.get("/metrics/keyspaces", token or self.keys.root).body.decode()
        return {name: float(value) for name, value in re.findall(r"(?m)^(\w\S*) (\S+)$", text)}


class ThreeNodes(UsageTest):
    def cpu_s(self) -> float:
        """Returns the CPU time of all shardhosts and gateways."""
        return sum(int(path.read_text("ascii").split()[0]) / 1e9
                   for node in self.cluster.nodes for role in ("shardhost", "gateway")
                   for path in pathlib.Path(f"/proc/{node.pid(role)}/task").glob("*/schedstat"))

    def test_ten_tenants(self) -> None:
        self.start(3)
        self.cluster.wait_leaders_balanced()
        owners = {work: Tenant(self, work.__name__, quota="100KiB" if work is exceed_quota else "")
                  for work in WORKLOADS}
        measured_s = {}
        for work, tenant in owners.items():
            tenant.wait_until_known()
            started_s = self.cpu_s()
            work(tenant)
            measured_s[tenant.name] = self.cpu_s() - started_s
        usage = {tenant.name: tenant.wait_until_counted() for tenant in owners.values()}

        with self.subTest("sizes and gauges"):
            counters = {name: each["counters"] for name, each in usage.items()}
            self.assertEqual(counts_of(usage["exceed_quota"]),
                             {("put", "success"): 3, ("put", "over_quota"): 7})
            self.assertEqual([counters[name]["error_count"]
                              for name in ("exceed_quota", "get_keys", "use_leases")], [7, 1, 0])
            self.assertEqual(counters["exceed_quota"]["written_bytes"] // 40_000, 3)
            self.assertEqual(counters["put_large_values"]["written_bytes"] >> 19, 16)
            self.assertEqual(counters["get_keys"]["written_bytes"], 0)
            self.assertEqual(counters["list_keys"]["read_bytes"] // (30 * 4000 * 600), 1)
            self.assertEqual(counters["watch_keys"]["read_bytes"] // (300 * 1000), 1)
            self.assertEqual(sum(counters["get_keys"]["latency_buckets"]), 62)
            self.assertEqual((usage["list_keys"]["keys"], usage["use_leases"]["leases"],
                              usage["watch_keys"]["watches"], usage["exceed_quota"]["quota_bytes"]),
                             (4000, 4, 30, 100 << 10))

        # The reported time omits TLS and the followers, so only large differences must agree.
        with self.subTest("ranking"):
            reported_s = {name: each["counters"]["time_us"] / 1e6 for name, each in usage.items()}
            for name in sorted(usage, key=measured_s.get):
                print(f"{name}: {measured_s[name]:.3f} s of CPU, {reported_s[name]:.3f} s reported")
            pairs = [(costly, cheap) for costly, cheap in itertools.permutations(usage, 2)
                     if measured_s[costly] > max(4 * measured_s[cheap], 0.2)]
            self.assertGreater(len(pairs), 5)
            self.assertEqual([pair for pair in pairs if reported_s[pair[0]] <= reported_s[pair[1]]],
                             [])

        with self.subTest("top"):
            def costliest() -> list:
                for _ in range(30):
                    owners[get_keys].call("Range", key=b"k")
                count_keys(owners[count_keys])
                return self.cluster.json("top", "--limit", "1")["costliest_keyspaces"]
            harness.wait_for(lambda: costliest()[0]["name"] == "count_keys", "the ranking of top")
            self.assertRegex(self.cluster.ctl("top").stdout,
                             r"KEYSPACE\n\d +n\d +[\d.]+% .* count_keys\n")

        with self.subTest("Prometheus"):
            subprocess.run(["promtool", "check", "metrics"], check=True,
                           input=self.get("/metrics/keyspaces", self.keys.root).body)
            self.assertEqual(sum(value for name, value in self.series().items() if re.match(
                r'norikv_keyspace_requests_total\{keyspace="exceed_quota".*"over_quota"', name)), 7)
            for node in self.cluster.nodes:
                page = node.http("gateway", "GET", "/metrics", headers=bearer(self.keys.root))
                self.assertEqual(page.status, 200)
                self.assertNotIn(b"exceed_quota", page.body)

        with self.subTest("leader change"):
            tenant = owners[put_small_values]
            shard = usage[tenant.name]["shard"]
            follower = next(node for node in self.cluster.nodes
                            if node.node_id != self.cluster.leaders()[shard])
            self.cluster.wait_for_success("transfer", str(shard), follower.node_id)
            put_small_values(tenant)
            tenant.wait_until_counted()

        with self.subTest("outage"):
            for node in self.cluster.nodes[1:]:
                node.kill()
            client = owners[use_json].clients[0]
            client.timeout_s = 0.2

            def has_errors() -> dict | bool:
                self.assertRaises(grpc.RpcError, client.call, "Put", key=b"k")
                found = self.usage().get("use_json")
                return found and found["unavailable"] and found["errors_per_s"] > 0
            harness.wait_for(has_errors, "the errors of a keyspace without a leader")
            series = self.series()
            self.assertEqual(series['norikv_keyspace_available{keyspace="use_json"}'], 0)
            self.assertEqual(series["norikv_keyspace_missing_nodes"], 2)
            self.assertNotIn('norikv_keyspace_size_bytes{keyspace="use_json"}', series)


class OneNode(UsageTest):
    def test_access_rejections_and_deletion(self) -> None:
        self.start(1, *settings(limits__user_requests_per_s=50))
        node = self.cluster.nodes[0]
        operator = self.cluster.json("user", "add", "operator", "--operator")["token"]
        native = self.cluster.json("user", "add", "native", "--read", "")["token"]
        shop = Tenant(self, "shop")
        blog = Tenant(self, "blog", "--read", "a", "--write", "a").wait_until_known()
        shop.call("Put", key=b"k")
        blog.call("Put", key=b"a")
        blog.call("Put", key=b"private-key")

        with self.subTest("access"):
            self.assertLessEqual({"blog", "shop"}, set(self.usage(operator)))
            self.assertEqual(list(self.usage(operator, "?keyspace=blog")), ["blog"])
            self.assertEqual(list(self.usage(shop.token)), ["shop"])
            self.assertNotIn("blog", str(self.series(shop.token)))
            for token, query, status in (
                    (shop.token, "?keyspace=shop", 200), (shop.token, "?keyspace=blog", 403),
                    (shop.token, "?keyspace=none", 403), (native, "", 403), (None, "", 401),
                    (operator, "?keyspace=none", 404), (operator, "?keyspace=", 400),
                    (operator, "?keyspace=shop%00", 400), (operator, "?keyspace=a%22b", 400),
                    (operator, f"?keyspace={'a' * 65}", 400), (operator, "?name=shop", 400)):
                for path in ("/meta/usage", "/metrics/keyspaces"):
                    self.assertEqual(self.get(path + query, token).status, status, path + query)

        with self.subTest("rejections"):
            while shop.sent["range", "overloaded"] < 100:
                shop.call("Range", key=b"k")
            harness.wait_for(lambda: counts_of(self.usage()["shop"]) == dict(shop.sent), "counts")
            lines = node.log_fields("rejected requests")
            self.assertEqual({(line["keyspace"], line["kind"], line["status"]) for line in lines},
                             {("blog", "put", "denied"), ("shop", "range", "overloaded")})
            self.assertLess(len(lines), 10)
            self.assertNotIn("private-key", str(lines))

        with self.subTest("watches"):
            stream = blog.clients[0].open("Watch")
            stream.send(create_request={"key": b"a"})
            harness.wait_for(lambda: self.usage()["blog"]["watches"] == 1, "the watch")
            stream.close()
            harness.wait_for(lambda: self.usage()["blog"]["watches"] == 0, "the end of the watch")

        with self.subTest("deletion"):
            self.cluster.json("user", "remove", "shop")
            self.cluster.json("keyspace", "delete", "shop", "--yes")
            self.assertNotIn("shop", str(self.series()))
            successor = Tenant(self, "shop").wait_until_known()
            successor.call("Put", key=b"k")
            successor.wait_until_counted()


if __name__ == "__main__":
    harness.main()
