"""Runs a hostile tenant (support/hostile_tenant.py) on three nodes with 512 MiB each. Its victims
are a tenant in the same shard, a tenant in another shard and a native client. No request of a
victim may fail with a deadline of two seconds, no live lease may be lost, an abandoned lease must
end within three seconds after its TTL, and no process may be killed.

As root, each node runs in a real cgroup. Otherwise, the test compares the resident memory of each
node with the limit. The attack lasts for 30 minutes in the long test, or for NK_HOSTILE_SECONDS.
A second test deletes a million keys with one request beside the same victims."""

import collections
import contextlib
import itertools
import os
import queue
import re
import subprocess
import sys
import threading
import time
import unittest

import grpc

from support import clients, etcd, harness, sharding
from support.cgroups import Cgroup
from support.cluster import Cluster
from support.keys import Keys, bearer, settings

MIB = 1 << 20
LIMIT_BYTES = 512 * MIB
QUOTA = "256MiB"
SECONDS = os.environ.get("NK_HOSTILE_SECONDS", "1800" if harness.LONG else "20")
DELETED_KEYS = 1_000_000 if harness.LONG else 30_000
SHARDS = 4
DEADLINE_S = 2
TTL_S = 5
EXPIRATION_S = 3
LISTED_KEYS = 20


class Tenant:
    """The operations of a victim that uses the etcd API."""

    def __init__(self, client):
        self.client = client
        self.watch = client.open("Watch")
        self.watch.send(create_request={"key": b"watched"})
        assert self.watch.receive().created
        client.timeout_s = DEADLINE_S

    def put(self, key, value):
        self.client.call("Put", key=key, value=value)

    def get(self, key):
        return next((each.value for each in self.client.call("Range", key=key).kvs), None)

    def count_listed(self):
        return len(self.client.call("Range", **etcd.prefix(b"listed")).kvs)

    def receive_event(self):
        event, = self.watch.receive(DEADLINE_S).events
        return event.kv.value

    def acquire(self, key):
        lease = self.client.call("LeaseGrant", TTL=TTL_S).ID
        self.client.call("Put", key=key, value=b"held", lease=lease)
        return lease

    def renew(self, lease):
        assert self.client.call("LeaseKeepAlive", ID=lease).TTL == TTL_S, "the lease was lost"


class NativeClient:
    """The same operations in the native API, in which a lock is a key with a TTL."""

    def __init__(self, client):
        self.client = client
        self.events = queue.Queue()
        watch = client.watch(timeout=None, key=b"watched")
        next(response for response in watch if response.synced)
        threading.Thread(target=self.read_events, args=(watch,), daemon=True).start()

    def read_events(self, watch):
        try:
            for response in watch:
                for event in response.events:
                    self.events.put(event.kv.value)
        except grpc.RpcError as error:
            self.events.put(error)

    def put(self, key, value):
        self.client.put(DEADLINE_S, key=key, value=value)

    def get(self, key):
        return self.client.get(DEADLINE_S, key=key).value or None

    def count_listed(self):
        return len(self.client.scan(DEADLINE_S, range={"prefix": b"listed/"}).items)

    def receive_event(self):
        return self.events.get(timeout=DEADLINE_S)

    def acquire(self, key):
        self.client.put(DEADLINE_S, key=key, value=b"held", ttl_ms=TTL_S * 1000)
        return key

    def renew(self, key):
        self.client.touch(DEADLINE_S, key=key, ttl_ms=TTL_S * 1000)


class Victim:
    """Checks and times the operations of a Tenant or a NativeClient. Each function in `activities`
    must be repeated on its own thread."""

    def __init__(self, name, api):
        self.name, self.api = name, api
        self.activities = (self.use_keys, self.keep_lease, self.abandon_lease)
        self.numbers = itertools.count()
        self.latencies_s = []
        self.overdue_s = 0
        self.lease = None
        for number in range(LISTED_KEYS):
            api.put(b"listed/%d" % number, bytes(100))

    def call(self, operation, *arguments):
        started = time.monotonic()
        try:
            return getattr(self.api, operation)(*arguments)
        except grpc.RpcError as error:
            raise AssertionError(f"{operation}: {error.code().name}: {error.details()}") from None
        except queue.Empty:
            raise AssertionError("the watch received no event") from None
        finally:
            self.latencies_s.append(time.monotonic() - started)

    def expect(self, expected, operation, *arguments):
        result = self.call(operation, *arguments)
        assert result == expected, f"{operation}{arguments} returned {result}, not {expected}"

    def use_keys(self):
        value = b"%d" % next(self.numbers)
        self.call("put", b"watched", value)
        self.expect(value, "receive_event")
        self.expect(value, "get", b"watched")
        self.expect(LISTED_KEYS, "count_listed")
        time.sleep(0.05)

    def keep_lease(self):
        self.lease = self.lease or self.call("acquire", b"kept")
        self.call("renew", self.lease)
        self.expect(b"held", "get", b"kept")
        time.sleep(TTL_S / 5)

    def abandon_lease(self):
        """The TTL starts between the two times, and a get sees the key at or after its start."""
        requested = time.monotonic()
        self.call("acquire", b"abandoned")
        acquired = time.monotonic()
        while True:
            overdue_s = time.monotonic() - acquired - TTL_S
            if self.call("get", b"abandoned") is None:
                break
            self.overdue_s = max(self.overdue_s, overdue_s)
            assert overdue_s < EXPIRATION_S, "an abandoned lease has not ended"
            time.sleep(0.1)

        # The log clock has a resolution of a millisecond, and may drift slightly.
        assert time.monotonic() - requested > TTL_S - 0.05, "a lease ended before its TTL"

    def describe(self):
        ordered = sorted(self.latencies_s)
        p99_s = ordered[len(ordered) * 99 // 100]
        return (f"{self.name}: {len(ordered):,} requests; p99 {p99_s * 1000:.0f} ms, worst "
                f"{ordered[-1] * 1000:.0f} ms; abandoned leases outlived their TTL by up to "
                f"{self.overdue_s:.1f} s")


def keyspace_in(shard, stem):
    names = (f"{stem}-{number}" for number in itertools.count())
    return next(name for name in names if sharding.shard_of(name.encode(), SHARDS) == shard)


@unittest.skipIf(harness.SANITIZED, "a sanitizer multiplies the latencies and the memory usage")
class HostileTenant(unittest.TestCase):
    def setUp(self):
        harness.print_replay_command()
        self.keys = Keys()
        self.cgroups = []
        with contextlib.suppress(unittest.SkipTest):
            self.cgroups = [Cgroup(self, LIMIT_BYTES) for _ in range(3)]
        flags = () if self.cgroups else settings(memory__limit_bytes=LIMIT_BYTES)
        self.cluster = Cluster(self, *flags, shards=SHARDS, credentials=self.keys)
        for node, cgroup in zip(self.cluster.nodes, self.cgroups):
            node.wrapper = cgroup.wrapper
        self.nodes = self.cluster.bootstrap()
        self.cluster.wait_leaders_balanced()
        self.processes = [node.processes() for node in self.nodes]
        self.peak_bytes = 0
        self.failures = []

    def add_tenant(self, keyspace, *flags):
        """Returns the token of a new user, which every gateway accepts."""
        token = self.keys.tenant(self.nodes[0], keyspace, *flags)
        for node in self.nodes:
            client = self.connect(node, token)
            clients.retry(lambda client=client: client.call("Status"),
                          (*clients.TRANSIENT_CODES, grpc.StatusCode.UNAUTHENTICATED))
        return token

    def connect(self, node, token):
        return etcd.Client(self, node.endpoint, [("token", token)], self.keys.channel)

    def add_victims(self):
        """Each victim uses another gateway."""
        token = self.keys.user(self.nodes[0], "add", "native", "--read", "", "--write", "")
        native = clients.StubClient(self.keys.channel(self.nodes[2].endpoint, token))
        self.addCleanup(native.close)
        same, other = (self.connect(node, self.add_tenant(keyspace_in(shard, "victim")))
                       for shard, node in enumerate(self.nodes[:2]))
        return [Victim("tenant in the same shard", Tenant(same)),
                Victim("tenant in another shard", Tenant(other)),
                Victim("native client", NativeClient(native))]

    def start_attacker(self, token):
        """The attacker has a low priority, because it stands for clients on other machines."""
        attacker = self.enterContext(subprocess.Popen(
            harness.with_parent_death_signal(
                "nice", sys.executable, "-B", "-m", "support.hostile_tenant", self.keys.directory,
                token, str(harness.SEED), SECONDS, *self.cluster.addresses()),
            env={**os.environ, "PYTHONPATH": str(harness.SOURCE / "tests/system")}))
        self.addCleanup(attacker.kill)
        return attacker

    def repeat(self, victim, activity):
        """Returns a context that repeats the activity until any activity has failed."""
        def attempt():
            try:
                if not self.failures:
                    activity()
            except AssertionError as failure:
                self.failures.append(f"{victim.name}: {failure}")
        return harness.repeating(attempt)

    def check_processes(self):
        for node, processes in zip(self.nodes, self.processes):
            try:
                usage_bytes = sum(map(harness.anonymous_bytes, processes))
            except OSError:
                self.failures.append(f"a process of {node.node_id} has exited:\n{node.log_tail()}")
                continue
            self.peak_bytes = max(self.peak_bytes, usage_bytes)
            if usage_bytes > LIMIT_BYTES:
                self.failures.append(f"{node.node_id} uses {usage_bytes // MIB} MiB")
        if any(cgroup.kills() for cgroup in self.cgroups):
            self.failures.append("a node has exceeded the memory limit of its cgroup")

    def sample_processes(self):
        self.check_processes()
        time.sleep(0.1)

    def longest_iteration(self, role):
        """Returns the bounds in seconds of the highest bucket that is in use on any node."""
        counts = collections.Counter()
        for node in self.nodes:
            page = node.http(role, "GET", "/metrics", headers=bearer(self.keys.root)).body.decode()
            for labels, bound, count in re.findall(
                    r'(?m)^norikv_loop_iteration_seconds_bucket{(.*)le="(.+?)".*} (\d+)$', page):
                if "role=" not in labels or f'role="{role}"' in labels:
                    counts[float(bound)] += int(count)
        total = max(counts.values())
        return (max((bound for bound in counts if counts[bound] < total), default=0),
                min(bound for bound in counts if counts[bound] == total))

    @contextlib.contextmanager
    def observe_victims(self):
        """Runs the victims during the context, and then reports and checks their results."""
        victims = self.add_victims()
        with contextlib.ExitStack() as activities:
            for victim in victims:
                for activity in victim.activities:
                    activities.enter_context(self.repeat(victim, activity))
            yield
        self.check_processes()
        print(*(victim.describe() for victim in victims),
              f"peak private memory of a node: {self.peak_bytes // MIB} MiB "
              f"{'in' if self.cgroups else 'without'} a cgroup", sep="\n", flush=True)
        for role in ("gateway", "shardhost"):
            # A process that has been killed serves no metrics.
            with contextlib.suppress(OSError):
                low_s, high_s = self.longest_iteration(role)
                print(f"longest event loop iteration of a {role}: {low_s} to {high_s} s",
                      flush=True)
        self.assertEqual(self.failures, [])

    def test_the_victims_see_no_error(self):
        token = self.add_tenant(keyspace_in(0, "hostile"), "--quota", QUOTA)
        with self.observe_victims():
            attacker = self.start_attacker(token)
            while attacker.poll() is None and not self.failures:
                self.sample_processes()
            attacker.kill()
        self.assertEqual(attacker.wait(), 0)

    def delete_keys(self, client, method, **fields):
        """Puts the keys with lease 1, and deletes them with one request, in one revision."""
        def put_keys(first):
            puts = [{"request_put": {"key": b"many/%07d" % (number * 7919 % DELETED_KEYS),
                                     "lease": 1}} for number in range(first, first + 125)]
            return client.call("Txn", success=puts).header.revision
        revision = max(harness.concurrently(put_keys, range(0, DELETED_KEYS, 125), 4))
        watch = client.open("Watch")
        watch.send(create_request={**etcd.prefix(b"many"), "fragment": True})
        self.assertTrue(watch.receive().created)
        started = time.monotonic()
        self.assertEqual(client.call(method, **fields).header.revision, revision + 1)
        print(f"{method} of {DELETED_KEYS:,} keys: {time.monotonic() - started:.1f} s", flush=True)
        revisions = collections.Counter()
        for response in iter(watch.receive, None):
            revisions.update(event.kv.mod_revision for event in response.events)
            if not response.fragment:
                break
        watch.close()
        self.assertEqual(revisions, {revision + 1: DELETED_KEYS})
        self.assertEqual(client.call("Range", **etcd.ALL_KEYS, count_only=True).count, 0)

    def test_large_deletions_harm_no_victim(self):
        client = self.connect(self.nodes[0], self.add_tenant(keyspace_in(0, "large")))
        client.call("LeaseGrant", ID=1, TTL=3600)
        with self.observe_victims(), harness.repeating(self.sample_processes):
            self.delete_keys(client, "DeleteRange", **etcd.prefix(b"many"))
            self.delete_keys(client, "LeaseRevoke", ID=1)


if __name__ == "__main__":
    harness.main()
