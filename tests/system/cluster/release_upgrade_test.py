"""Upgrades a cluster of the last release to this build under load. The first upgrade holds the
cluster version and is rolled back, and the second one is final.

No native or etcd request may fail, because every node is taken out of the load balancer before
it stops.

A node that cannot read a file or a command could be repaired by its peers without any effect on the
clients. The test therefore also rejects every sign of a repair, and lets the old norikvctl read the
files that the new programs have written."""

import collections
import contextlib
import itertools
import json
import random
import subprocess
import sys
import threading
import unittest

import grpc

from support import clients, etcd, faults, harness, keys, releases, sharding
from support.bank import Bank
from support.cluster import Cluster
from support.records import Records
from support.watch_workload import Watcher, WatchWorkload

SHARDS = 3
HOUR_MS = 60 * 60 * 1000

# Memtables and logs are small, so that the load causes flushes and compactions, and so that a node
# needs snapshots after it has missed MISSED_BYTES.
FLAGS = keys.settings(raft__verify_interval_ms=200, raft__retained_log_bytes=0,
                      raft__entry_cache_bytes="1MiB", raft__segment_bytes="4MiB",
                      lsm__memtable_bytes="512KiB")
MISSED_BYTES = 6_000_000
BULK_VALUE_BYTES = 100_000

# Each of these metrics must exist and be zero. The labels select the series.
FAULT_METRICS = (("shardhost_digest_mismatches_total", {}), ("shardhost_diverged_shards", {}),
                 ("shardhost_quarantined_shards", {}),
                 ("norikv_frames_dropped_total", {"reason": "invalid"}))

# The values of a log line's `error` field which mean that a process could not read some data.
UNREADABLE_ERRORS = ("corrupt", "format_too_new", "unsupported")

# Uses each kind of call of a Python client. The argument is the address of a gateway.
PYTHON_PROGRAM = """
import sys
from norikv_client import Client, Put

with Client(sys.argv[1]) as kv:
    with kv.watch("python/{a}key", initial_state=False) as updates:
        version = kv.put("python/{a}key", "one")
        assert next(updates).events[0].value == b"one"
    assert kv.touch("python/{a}key", 3600) and kv.get("python/{a}key").version == version
    kv.txn([Put("python/{a}key", "two"), Put("python/{a}other", "three")])
    assert kv.increment("python/{a}sum", 4).value == 4
    assert [each.value for each in kv.scan("python/{a}", page_size=1)] == [b"two", b"three", b"4"]
    with kv.lock("python/lock", wait=10) as lock:
        assert lock.held
    kv.delete("python/{a}key")
    assert kv.get("python/{a}key") is None
"""


class MixedCluster(Cluster):
    """A cluster in which each node has a `release`, whose norikvctl is used for that node."""

    def ctl(self, *words, via=None):
        node = self._gateway(via)
        return harness.ctl(node.endpoint, *words, path=node.release.ctl)


class LoadBalancer(clients.Client):
    """Sends each request once, to a random node that is in service. A transient error raises
    AssertionError, so that the workloads cannot retry it. The class also takes the place of the
    faults.Driver that the workloads expect. Thread-safe."""

    def __init__(self, case, nodes):
        super().__init__(None)
        self.gateways = [self]
        self._clients = {node: clients.connect(case, node.endpoint) for node in nodes}
        self._etcd_clients = {node: etcd.Client(case, client.channel, connect=lambda same: same)
                              for node, client in self._clients.items()}
        self._in_service = list(nodes)
        self._drain_counts = collections.Counter()
        self._in_flight = collections.Counter()
        self._lock = threading.Lock()

    def call(self, request):
        return request(self)

    @contextlib.contextmanager
    def without(self, node):
        """Takes a node out of service for the duration of the `with` block."""
        with self._lock:
            self._in_service.remove(node)
        harness.wait_for(lambda: self._in_flight[node] == 0, f"{node.node_id} to be drained")
        self._drain_counts[node] += 1
        yield
        # The channel must have reconnected before it receives requests that may not fail.
        grpc.channel_ready_future(self._clients[node].channel).result(harness.TIMEOUT_S)
        with self._lock:
            self._in_service.append(node)

    @contextlib.contextmanager
    def _choose(self):
        with self._lock:
            node = random.choice(self._in_service)
            self._in_flight[node] += 1
        try:
            yield node
        finally:
            with self._lock:
                self._in_flight[node] -= 1

    def watch(self, *arguments, **fields):
        with self._choose() as node:
            return self._clients[node].watch(*arguments, **fields)

    def call_etcd(self, method, **fields):
        with self._choose() as node:
            return self._etcd_clients[node].call(method, **fields)

    def watch_etcd(self, **fields):
        """Returns the stream of a new watch, and a function that returns whether the stream's node
        has been taken out of service since."""
        with self._choose() as node:
            stream, count = self._etcd_clients[node].open("Watch"), self._drain_counts[node]
            stream.send(create_request=fields)
            assert stream.receive().created
        return stream, lambda: self._drain_counts[node] > count

    def _call(self, service, method, fields, timeout):
        # The timeout is replaced, because the workloads choose short ones to provoke retries.
        with self._choose() as node:
            client = self._clients[node]
            description = f"{method} through {node.node_id} ({node.release.version})"
            try:
                response = client.method(service, method)(client.request(service, method, fields),
                                                          timeout=harness.TIMEOUT_S)
            except grpc.RpcError as error:
                assert error.code() not in faults.RETRYABLE, f"{description}: {error.details()}"
                raise
        assert method != "Batch" or response.failed_count == 0, f"{description}: {response}"
        return response


class EtcdLoad:
    """A single writer, which therefore knows the revision of each write and every event."""

    LEASE_TTL_S = 20
    KEYS = etcd.prefix(b"etcd")

    def __init__(self, case, balancer):
        self._case = case
        self._balancer = balancer
        self._lease = balancer.call_etcd("LeaseGrant", TTL=self.LEASE_TTL_S).ID
        self._revision = balancer.call_etcd("Put", key=b"etcd/leased",
                                            lease=self._lease).header.revision
        self._counter_revision = 0
        self._open_watch(self._revision + 1)

    def _open_watch(self, revision):
        self._stream, self._was_drained = self._balancer.watch_etcd(**self.KEYS,
                                                                    start_revision=revision)

    def _expect_write(self, response, key, value):
        self._revision += 1
        self._case.assertEqual(response.header.revision, self._revision)
        while True:
            try:
                event, = self._stream.receive_events(1)
                break
            except grpc.RpcError as error:
                assert error.code() == grpc.StatusCode.UNAVAILABLE and self._was_drained(), error
                self._open_watch(self._revision)
        self._case.assertEqual((event.kv.key, event.kv.value, event.kv.mod_revision),
                               (key, value, self._revision))

    def step(self):
        call, value = self._balancer.call_etcd, b"%d" % self._revision
        self._expect_write(call("Put", key=b"etcd/put", value=value), b"etcd/put", value)
        response = call("Txn", compare=[{"key": b"etcd/txn", "target": "MOD",
                                         "mod_revision": self._counter_revision}],
                        success=[{"request_put": {"key": b"etcd/txn", "value": value}}])
        self._case.assertTrue(response.succeeded)
        self._expect_write(response, b"etcd/txn", value)
        self._counter_revision = self._revision
        self._case.assertEqual(call("LeaseKeepAlive", ID=self._lease).TTL, self.LEASE_TTL_S)
        self._case.assertEqual(
            [(each.key, each.value, each.lease) for each in call("Range", **self.KEYS).kvs],
            [(b"etcd/leased", b"", self._lease), (b"etcd/put", value, 0), (b"etcd/txn", value, 0)])


@harness.long_only("upgrade")
class SkippedRelease(unittest.TestCase):
    def test_a_new_process_exits_until_the_previous_upgrade_is_finalized(self):
        releases.expect_to_be_too_old(self, releases.versions()[-2], releases.last(),
                                      releases.current())


@harness.long_only("upgrade")
class OldShardhost(clients.Assertions):
    def test_a_snapshot_fails_until_the_leader_has_been_upgraded(self) -> None:
        cluster = Cluster(self, shards=1)
        for node in cluster.nodes:
            node.command_path = releases.last().server
        cluster.bootstrap()
        leader = harness.wait_for(lambda: cluster.leaders().get(0), "a leader")
        upgraded, old = (node for node in cluster.nodes if node.node_id != leader)
        cluster.stop(upgraded)
        upgraded.command_path = releases.current().server
        cluster.start(upgraded).wait_healthy()
        client = etcd.Client(self, upgraded.endpoint)
        client.call("Put", key=b"k", value=b"exported")
        self.expect_status("UNIMPLEMENTED", "finish the upgrade",
                           lambda: list(client.stream_snapshot()))
        for node, message in ((upgraded, "finish the upgrade"),
                              (old, "this version does not support")):
            result = node.ctl("export", "--keyspace", "default")
            self.assertEqual((result.returncode, result.stdout), (2, ""))
            self.assertIn(message, result.stderr)
        cluster.json("transfer", 0, upgraded.node_id)
        self.assertIn(b"exported", b"".join(each.blob for each in client.stream_snapshot()))


@harness.long_only("upgrade")
class ReleaseUpgrade(WatchWorkload):
    def setUp(self):
        self.old, self.new = releases.last(), releases.current()
        self.assertNotEqual(self.old.version, self.new.version, "raise the project's version")
        self.cluster = MixedCluster(
            self, *FLAGS, *keys.settings(backup__target=harness.make_directory("backups")),
            shards=SHARDS)
        self.nodes = self.cluster.bootstrap(lambda node: self.install(node, self.old))
        self.driver = LoadBalancer(self, self.nodes)
        self.numbers = itertools.count()
        self.workers = None

        # The values of the keys that are never overwritten, and the writes that created them, as
        # (method, fields, response).
        self.markers = {}
        self.marker_writes = []
        # The markers that each backup must contain, by backup ID.
        self.backups = {}

    def new_id(self):
        return str(next(self.numbers))

    # ---- Checks ----

    def expect_no_logged_fault(self, node):
        for line in node.log():
            self.assertFalse(line["level"] == "ERROR" or
                             line.get("fields", {}).get("error") in UNREADABLE_ERRORS or
                             line["message"].startswith("child process has exited"),
                             f"{node.node_id} logged {line}")

    def expect_no_fault(self, node):
        for name, labels in FAULT_METRICS:
            self.assertEqual(set(node.series(name, **labels)), {0}, f"{name} of {node.node_id}")
        self.expect_no_logged_fault(node)
        for name in ("lost", "diverged"):
            self.assertEqual(list(node.data_dir.glob(f"{name}/*")), [])

    def expect_old_release_to_read_files(self, node):
        for words, pattern in ((("shard", "--check"), "lsm/shard-*"), (("log",), "raft/*.log")):
            result = harness.ctl(node.endpoint, "inspect", *words, *node.data_dir.glob(pattern),
                                 path=self.old.ctl)
            self.assertEqual(result.returncode, 0, result.stdout[-2000:] + result.stderr)

    def wait_for_comparisons(self):
        """Waits until every node has compared as many digests as it has shards, under load."""
        def count(node):
            self.expect_no_fault(node)
            return node.metric("shardhost_digest_matches_total")
        for node, before in [(node, count(node)) for node in self.nodes]:
            harness.wait_for(lambda: count(node) >= before + SHARDS,
                             f"{node.node_id} to compare its replicas")

    def wait_for_version(self, release, held):
        def is_reported(node):
            status = self.cluster.json("status", code=None, via=node)
            return (status.get("version"), status.get("version_held")) == (release.version, held)
        harness.wait_for(lambda: all(map(is_reported, self.nodes)),
                         f"cluster version {release.version}, held: {held}")

    def write_markers(self):
        """Writes keys with a long TTL, which every later state of the cluster must retain."""
        for _ in range(SHARDS):
            put, txn, counter = (f"marker/{self.new_id()}".encode() for _ in range(3))
            self.markers |= {put: put, txn: txn, counter: b"7"}
            for method, fields in (
                    ("put", {"key": put, "value": put, "ttl_ms": HOUR_MS}),
                    ("txn", {"ops": [{"put": {"key": txn, "value": txn, "ttl_ms": HOUR_MS}}]}),
                    ("increment", {"key": counter, "delta": 7, "ttl_ms": HOUR_MS})):
                fields["idempotency_key"] = self.new_id()
                self.marker_writes.append((method, fields, getattr(self.driver, method)(**fields)))

    def expect_markers(self, markers, prefix=b""):
        page = self.driver.scan(range={"prefix": prefix + b"marker/"}, limit=1000)
        self.assertEqual({item.key.removeprefix(prefix): item.value for item in page.items},
                         markers)
        for item in page.items:
            self.assertIn(item.ttl_ms, range(1, HOUR_MS + 1), item.key)

    def check_data(self):
        """Retries the writes of all earlier states, which must return their original responses."""
        self.workers.wait_for_progress()
        for method, fields, response in self.marker_writes:
            self.assertEqual(getattr(self.driver, method)(**fields), response)
        self.write_markers()
        self.expect_markers(self.markers)
        self.wait_for_comparisons()

    def check_backups(self):
        for backup_id, markers in self.backups.items():
            prefix = f"restored/{self.new_id()}/"
            self.cluster.json("restore", backup_id, "--prefix", "marker/", "--to-prefix",
                              f"{prefix}marker/")
            self.expect_markers(markers, prefix.encode())

    def check_old_clients(self):
        """Uses the Python client and the norikvctl of the last release. The load must have stopped,
        because a restore closes its shard."""
        address = self.nodes[0].endpoint
        subprocess.run([sys.executable, "-B", "-c", PYTHON_PROGRAM, address], check=True,
                       cwd=releases.last_sources() / "proto/clients/python",
                       timeout=harness.TIMEOUT_S)

        def ctl(*words):
            result = harness.ctl(address, *words, path=self.old.ctl)
            self.assertEqual(result.returncode, 0, result)
            return result.stdout
        ctl("put", "ctl/key", "value")
        ctl("touch", "--ttl", "1h", "ctl/key")
        ctl("lock", "ctl/lock", "--", "true")
        self.assertIn("ctl/key", ctl("scan", "ctl/"))
        self.assertIn(f"version {self.new.version}\n", ctl("status"))
        self.assertIn("default", ctl("keyspace", "list"))
        backup_id = json.loads(ctl("backup", "create", "--json"))["backup_id"]
        ctl("delete", "ctl/key")
        ctl("restore", backup_id, "--shards", str(sharding.shard_of(b"ctl/key", SHARDS)),
            "--replace", "--yes")
        self.assertEqual(ctl("get", "ctl/key").strip(), "value")

    # ---- Operator actions ----

    @staticmethod
    def install(node, release):
        node.release, node.command_path = release, release.server

    def write_bulk_data(self):
        for number in range(MISSED_BYTES // BULK_VALUE_BYTES):
            self.driver.put(key=b"bulk/%d" % (number % 20),
                            value=random.randbytes(BULK_VALUE_BYTES))

    def restart(self, node, release, *, needs_snapshot=False, crash=False):
        """Restarts a node with a release. With `crash`, the node is killed once it leads no shard,
        so that the release has to replay the log."""
        print(f"{node.node_id}: {node.release.version} to {release.version}", flush=True)
        with self.driver.without(node):
            self.expect_no_fault(node)
            if crash:
                self.cluster.wait_ok_to_stop(node)
                self.cluster.json("transfer", "--from", node.node_id)
                self.workers.wait_for_progress()
                node.kill()
            else:
                self.cluster.stop(node)
            if (node.release, release) == (self.new, self.old):
                self.expect_old_release_to_read_files(node)
            if needs_snapshot:
                self.write_bulk_data()
            self.install(node, release)
            node.start(wait=False)

            def is_ready():
                self.expect_no_logged_fault(node)
                return node.is_ready("shardhost")
            harness.wait_for(is_ready, f"{node.node_id} to be ready")
            self.cluster.wait_healthy()
        if needs_snapshot:
            harness.wait_for(lambda: node.metric("shardhost_snapshots_installed_total"),
                             f"{node.node_id} to install a snapshot")
        self.check_data()

    def maintain(self, leader):
        """Makes one node lead all shards, and flushes, compacts and backs up through that node."""
        print(f"{leader.node_id} ({leader.release.version}) leads all shards", flush=True)
        others = [node.node_id for node in self.nodes if node is not leader]
        for node_id in others:
            self.cluster.json("transfer", "--from", node_id)
        harness.wait_for(lambda: list(self.cluster.leaders().values()) == [leader.node_id] * SHARDS,
                         f"{leader.node_id} to lead all shards")
        self.check_data()
        for command in ("flush", "compact"):
            result = self.cluster.ctl(command, "--all", via=leader)
            self.assertEqual(result.returncode, 0, result)
        backup_id = self.cluster.json("backup", "create", via=leader)["backup_id"]
        self.backups[backup_id] = dict(self.markers)
        self.check_data()
        for node_id in others:
            self.cluster.json("transfer", "--to", node_id)

    # ---- The test ----

    def upgrade_with_held_version(self):
        first, second, third = self.nodes
        self.cluster.json("cluster-version", "hold")
        self.restart(first, self.new, needs_snapshot=True)
        self.maintain(leader=first)
        self.restart(second, self.new)
        self.restart(third, self.old, needs_snapshot=True)
        self.maintain(leader=third)
        self.restart(third, self.new)
        self.maintain(leader=second)
        self.wait_for_version(self.old, held=True)

    def roll_back(self):
        first, second, third = self.nodes
        self.restart(first, self.old, crash=True)
        self.restart(second, self.old)
        self.restart(third, self.old)
        self.wait_for_version(self.old, held=True)
        self.check_backups()

    def upgrade_for_good(self):
        first, second, third = self.nodes
        self.cluster.json("cluster-version", "release", "--yes")
        self.restart(third, self.new)
        self.restart(second, self.new, crash=True)
        self.wait_for_version(self.old, held=False)
        self.restart(first, self.new)
        self.wait_for_version(self.new, held=False)
        self.maintain(leader=first)
        self.restart(second, self.new, needs_snapshot=True)
        self.check_backups()

        # Each replica has been written by both releases, at different times.
        result = self.cluster.ctl("compare", "--all")
        self.assertEqual(result.returncode, 0, result)
        self.assertTrue(any(node.metric("shardhost_data_matches_total") for node in self.nodes))

    def test_upgrade_rollback_and_final_upgrade(self):
        bank, records = Bank(self, self.driver, b"north"), Records(self)
        watchers = [Watcher(self, self.driver.gateways, b"data/", reconnects=reconnects)
                    for reconnects in (False, True)]
        self.workers = faults.Workers(*bank.workers(), records.step, self.increment,
                                      self.write_other_keys, EtcdLoad(self, self.driver).step,
                                      interval_s=0.05)
        with self.workers:
            self.check_data()
            self.upgrade_with_held_version()
            self.roll_back()
            self.upgrade_for_good()
        print(f"calls of each worker: {self.workers.counts}")
        bank.expect_each_write_counted_once()
        records.expect_scan(Records.KEYS)
        self.expect_copies_to_converge(watchers)
        for node in self.nodes:
            self.expect_no_fault(node)
        self.check_old_clients()

        node = self.nodes[0]
        self.cluster.stop(node)
        self.install(node, self.old)
        node.start(wait=False)
        self.assertEqual(node.wait_for_exit(), 78, node.log_tail())


if __name__ == "__main__":
    harness.main()
