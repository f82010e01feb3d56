"""Tests many keyspaces beside a greedy one, and one keyspace that exceeds etcd's size limit. The
tests run only in `tests/run long`."""

import hashlib
import itertools
import os
import pathlib
import random
import time

import grpc

from support import clients, etcd, harness
from support.cluster import Cluster
from support.commands import report
from support.etcd import ALL_KEYS, prefix
from support.keys import Keys

MIB = 1 << 20
GIB = 1 << 30
TENANTS = 200
TTL_S = 15
IDLE_S = 15


def cpu_s(pids):
    return sum(int(path.read_text("ascii").split()[0]) for pid in pids
               for path in pathlib.Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def idle_costs(*groups):
    """Returns the resident MiB and the percentage of a core for each group of processes."""
    before = [cpu_s(pids) for pids in groups]
    time.sleep(IDLE_S)
    return [(sum(map(harness.resident_bytes, pids)) / MIB, (cpu_s(pids) - cpu) / IDLE_S * 100)
            for pids, cpu in zip(groups, before)]


def report_costs(empty, full, of_etcd):
    report(f"three nodes without keyspaces: {empty[0]:.0f} MiB, {empty[1]:.2f}% of a core")
    report(f"each of {TENANTS} keyspaces: {(full[0] - empty[0]) / TENANTS:.2f} MiB, "
           f"{(full[1] - empty[1]) / TENANTS:.3f}% of a core")
    report(f"three etcd members: {of_etcd[0]:.0f} MiB, {of_etcd[1]:.2f}% of a core")


def put_many(client, keys, size):
    for first in range(0, len(keys), 100):
        client.call("Txn", success=[{"request_put": {"key": key, "value": os.urandom(size)}}
                                    for key in keys[first:first + 100]])


def describe(latencies):
    ordered = sorted(latencies)
    return (f"{len(ordered):,} requests; median {ordered[len(ordered) // 2] * 1000:.1f} ms, p99 "
            f"{ordered[len(ordered) * 99 // 100] * 1000:.1f} ms, worst {ordered[-1] * 1000:.0f} ms")


class Tenant:
    """A client with 100 keys of 1 KB, a watch and a lease."""

    def __init__(self, client):
        self.client = client
        put_many(client, [b"data/%d" % number for number in range(100)], 1000)
        self.lease = client.call("LeaseGrant", TTL=TTL_S).ID
        self.revision = client.call("Put", key=b"k", lease=self.lease).header.revision
        self.renewals = client.open("LeaseKeepAlive")
        self.watch = client.open("Watch")
        self.watch.send(create_request={"key": b"k"})
        assert self.watch.receive().created

    def work(self):
        """Makes a conditional update, awaits its event, and lists the other keys."""
        response = self.client.call(
            "Txn", compare=[{"key": b"k", "target": "MOD", "mod_revision": self.revision}],
            success=[{"request_put": {"key": b"k", "lease": self.lease}}])
        self.revision += 1
        assert response.succeeded and response.header.revision == self.revision, response
        assert [each.kv.mod_revision for each in self.watch.receive().events] == [self.revision]
        assert len(self.client.call("Range", **prefix(b"data"), limit=10).kvs) == 10


@harness.long_only("many-keyspaces")
class ManyKeyspaces(clients.Assertions):
    def add_user(self, name, quota_bytes):
        token = os.urandom(16).hex()
        self.cluster.admin("CreateKeyspace", name=name, quota_bytes=quota_bytes)
        self.cluster.admin(
            "AddUser", name=name, token_sha256=hashlib.sha256(token.encode()).digest(),
            keyspace={"name": name, "read": [b""], "write": [b""]})
        return token

    def connect(self, token):
        client = etcd.Client(self, random.choice(self.cluster.nodes).endpoint, [("token", token)],
                             self.keys.channel)
        clients.retry(lambda: client.call("Status"), (grpc.StatusCode.UNAUTHENTICATED,))
        return client

    def keep_alive(self, tenants):
        """Returns a context that renews each lease of a growing list three times per TTL. Tenants
        are independent, so a renewal does not wait for the response to the previous tenant."""
        def renew_all():
            started = time.monotonic()
            present = list(tenants)
            for position, tenant in enumerate(present):
                time.sleep(max(0, started + position * TTL_S / 3 / TENANTS - time.monotonic()))
                tenant.renewals.send(ID=tenant.lease)
            for tenant in present:
                self.assertEqual(tenant.renewals.receive().TTL, TTL_S)
            time.sleep(max(0, started + TTL_S / 3 - time.monotonic()))
        return harness.repeating(renew_all)

    def misbehave(self, client):
        for _ in range(20):
            stalled = client.open("Watch")
            for _ in range(10):
                stalled.send(create_request={**ALL_KEYS, "prev_kv": True})
        put_many(client, [b"many/%d" % number for number in range(10_000)], 1000)

        def fill_quota(number):
            while True:
                try:
                    client.call("Put", key=b"large/%d" % number, value=os.urandom(MIB))
                except grpc.RpcError as error:
                    if "database space exceeded" in error.details():
                        return
                    self.assertEqual(error.details(), "etcdserver: too many requests")
        harness.concurrently(fill_quota, range(8))
        report("the greedy tenant has filled its quota")
        deletion = client.call("DeleteRange", **prefix(b"many"), prev_kv=True)
        self.assertEqual(len(deletion.prev_kvs), 10_000)

        # Each of these small requests scans 900,000 deleted keys.
        def scan_deleted_keys(number):
            scans = {"compare": [prefix(b"many")] * 90} if number % 2 else {
                "success": [{"request_delete_range": prefix(b"many")}] * 90}
            try:
                client.call("Txn", **scans)
            except grpc.RpcError as error:
                self.assertEqual(error.details(), "etcdserver: request timed out")
        harness.concurrently(scan_deleted_keys, range(200), 200)
        report("the greedy tenant has ended its flood of scans")
        client.call("Compact", revision=deletion.header.revision)
        harness.wait_for(lambda: client.call("Status").dbSize < 10 * MIB, "the collection",
                         timeout_s=180, interval_s=1)
        client.call("Put", key=b"k")
        report("the greedy tenant can write again")

    def work_beside(self, greedy, *others):
        latencies = []

        def work(group):
            tenant = next(group)
            started = time.monotonic()
            tenant.work()
            latencies.append(time.monotonic() - started)
        groups = [itertools.cycle(others[first::2]) for first in range(2)]
        with harness.repeating(lambda: work(groups[0])), harness.repeating(lambda: work(groups[1])):
            self.misbehave(greedy.client)
        report(f"update, event and list of the other tenants: {describe(latencies)}")
        self.assertGreater(len(latencies), 10 * TENANTS)

    def test_a_greedy_tenant_fails_no_request_of_another(self):
        self.keys = Keys()
        # Every keyspace shares its shard with the greedy one.
        self.cluster = Cluster(self, shards=1, credentials=self.keys).start()
        self.cluster.wait_healthy()
        pids = [pid for node in self.cluster.nodes for pid in harness.processes_of(node.data_dir)]
        tokens = [self.add_user(f"tenant-{number}", 256 * MIB) for number in range(TENANTS)]
        addresses, etcd_pids = etcd.start_cluster(self, "etcd")
        tenants = [Tenant(etcd.Client(self, addresses[0]))]
        with self.keep_alive(tenants):
            empty, of_etcd = idle_costs(pids, etcd_pids)
            for token in tokens:
                tenants.append(Tenant(self.connect(token)))
            report_costs(empty, *idle_costs(pids), of_etcd)
            self.work_beside(*tenants[1:])
        listed = self.cluster.json("keyspace", "list")["keyspaces"]
        self.assertEqual([each["leases"] for each in listed], [1] * TENANTS)


@harness.long_only("large-keyspace")
class LargeKeyspace(clients.Assertions):
    VALUE_BYTES = 8192
    KEYS = 12 * GIB // VALUE_BYTES

    @staticmethod
    def key(number):
        return b"/registry/%04d/%d" % (number % 1000, number)

    def write(self, numbers):
        """Writes each key with a value that starts with the key and its generation."""
        noise = os.urandom(100 * self.VALUE_BYTES)

        def write_batch(first):
            batch = numbers[first:first + 100]
            puts = [{"request_put": {"key": self.key(number), "value": b"%9d %d" % (
                number, self.generation) + noise[i * self.VALUE_BYTES:][:self.VALUE_BYTES - 11]}}
                for i, number in enumerate(batch)]
            self.client.call("Txn", success=puts)
        harness.concurrently(write_batch, range(0, len(numbers), 100), 3)

    def read_random_key(self):
        number = random.randrange(self.KEYS)
        started = time.monotonic()
        stored, = self.client.call("Range", key=self.key(number)).kvs
        self.latencies.append(time.monotonic() - started)
        self.assertEqual(int(stored.value[:9]), number)
        time.sleep(0.01)

    def disk_gib(self):
        return self.node.metric("kv_data_bytes") / GIB

    def report_size(self, step):
        report(f"{step}: {self.client.call('Status').dbSize / GIB:.1f} GiB in the keyspace, "
               f"{self.disk_gib():.1f} GiB of tables")

    def test_twelve_gibibytes_are_overwritten_and_compacted(self):
        cluster = Cluster(self, size=1, shards=1).start()
        self.addCleanup(cluster.destroy)
        self.node = cluster.nodes[0]
        self.client = etcd.Client(self, self.node.endpoint)
        self.generation = 1
        self.write(range(self.KEYS))
        self.report_size("loaded")

        self.generation = 2
        self.latencies = []
        overwritten = random.sample(range(self.KEYS), self.KEYS // 2)
        with harness.repeating(self.read_random_key):
            self.write(overwritten)
            self.report_size("half of the keys overwritten")
            report(f"reads during the overwrites: {describe(self.latencies)}")
            self.latencies = []
            self.client.call("Compact", revision=self.client.call("Status").header.revision)
            harness.wait_for(lambda: self.client.call("Status").dbSize < 12.2 * GIB,
                             "the collection", timeout_s=900, interval_s=1)
            self.report_size("collected")
            harness.wait_for(lambda: self.disk_gib() < 13.5, "the space to be returned",
                             timeout_s=900, interval_s=1)
            self.report_size("reclaimed")
        report(f"reads after the compaction: {describe(self.latencies)}")
        self.assertEqual(self.client.call("Range", **ALL_KEYS, count_only=True).count, self.KEYS)
        for number in overwritten[:1000]:
            self.assertEqual(self.client.call("Range", key=self.key(number)).kvs[0].value[:11],
                             b"%9d 2" % number)


if __name__ == "__main__":
    harness.main()
