"""Compares the reported usage of keyspaces with what their clients have sent, and with the CPU time
of the servers. The long test reports the cost of the counters for many keyspaces."""

import base64
import hashlib
import itertools
import json
import os
import re
import subprocess
import time

import grpc

from support import etcd, harness
from support.etcd import ALL_KEYS
from support.keys import Keys, bearer, settings
from support.keyspace_usage import Tenant, UsageTest, counts_of


# ---- Workloads ----

def get_keys(tenant: Tenant) -> None:
    """Costs more than some tenants whose requests take much longer on the shardhost."""
    for _ in range(60):
        calls = [tenant.clients[0].start("Range", key=b"k") for _ in range(100)]
        tenant.sent["range", "success"] += len([call.result() for call in calls])
    tenant.call("Range")
    tenant.call("Status")


def list_keys(tenant: Tenant) -> None:
    """Each response takes several pages and slices."""
    tenant.fill(4000, 600)
    for _ in range(10):
        tenant.case.assertEqual(len(tenant.call("Range", **ALL_KEYS).kvs), 4000)


def count_keys(tenant: Tenant) -> None:
    """Sends few requests with tiny responses, each of which reads many keys."""
    tenant.fill(4000, 1)
    for _ in range(4):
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


class ThreeNodes(UsageTest):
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
            self.assertEqual(counters["list_keys"]["read_bytes"] // (10 * 4000 * 600), 1)
            self.assertEqual(counters["watch_keys"]["read_bytes"] // (300 * 1000), 1)
            self.assertEqual(sum(counters["get_keys"]["latency_buckets"]), 6002)
            self.assertEqual((usage["list_keys"]["keys"], usage["use_leases"]["leases"],
                              usage["watch_keys"]["watches"], usage["exceed_quota"]["quota_bytes"]),
                             (4000, 4, 30, 100 << 10))

        # The reported time is an estimate, and the CPU time includes the idle work of the nodes.
        # Only large differences must therefore agree.
        with self.subTest("ranking"):
            reported_s = {name: each["counters"]["time_us"] / 1e6 for name, each in usage.items()}
            for name in sorted(usage, key=measured_s.get):
                print(f"{name}: {measured_s[name]:.3f} s of CPU, {reported_s[name]:.3f} s reported")
            pairs = [(costly, cheap) for costly, cheap in itertools.permutations(usage, 2)
                     if measured_s[costly] > max(3 * measured_s[cheap], 0.2)]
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


@harness.long_only("keyspace-usage")
class ManyKeyspaces(UsageTest):
    def add_tenant(self, name: str) -> str:
        """Calls the Admin service directly, because norikvctl would take most of the time."""
        token = os.urandom(16).hex()
        self.cluster.admin("CreateKeyspace", name=name)
        self.cluster.admin("AddUser", name=name,
                           token_sha256=hashlib.sha256(token.encode()).digest(),
                           keyspace={"name": name, "read": [b""], "write": [b""]})
        return token

    def use_keyspace(self, token: str) -> None:
        with self.keys.channel(self.cluster.nodes[0].endpoint, token) as channel:
            client = etcd.Client(self, "", connect=lambda _: channel)
            for method in ("Put", "Range", "DeleteRange"):
                client.call(method, key=b"k")
            client.call("Txn")

    def measure(self, count: int) -> list:
        """Adds tenants until there are `count`, and returns the sizes of both pages."""
        names = {f"tenant-{number:04}" for number in range(count)} - self.usage().keys()
        tokens = harness.concurrently(self.add_tenant, names, threads=4)
        harness.wait_for(lambda: all(self.get("/meta/user", token).status == 200
                                     for token in tokens[-16:]), "the last users")
        harness.concurrently(self.use_keyspace, tokens, threads=4)
        harness.wait_for(lambda: sum(each["counters"]["request_count"]
                                     for each in self.usage().values()) == 4 * count, "all counts")
        sizes = []
        for path, token in (("/meta/usage", self.keys.root), ("/metrics/keyspaces", self.scraper)):
            started_s, cpu_s = time.monotonic(), self.cpu_s()
            sizes.append(max(len(self.get(path, token).body) for _ in range(10)))
            self.assertGreater(sizes[-1], 100 * count)
            print(f"{count} keyspaces, {path}: {sizes[-1]} bytes, "
                  f"{(time.monotonic() - started_s) * 100:.0f} ms, "
                  f"{(self.cpu_s() - cpu_s) * 100:.0f} ms of CPU")
        print({role: harness.anonymous_bytes(self.cluster.nodes[0].pid(role)) >> 20
               for role in ("gateway", "shardhost")}, "MiB")
        return sizes

    def test_pages_grow_linearly(self) -> None:
        token_file = Keys().metrics_token_file
        self.scraper = token_file.read_text("utf-8").strip()
        self.start(1, *settings(auth__metrics_token_file=token_file))
        for few, many in zip(self.measure(200), self.measure(2000)):
            self.assertLess(many, 10.5 * few)


if __name__ == "__main__":
    harness.main()
