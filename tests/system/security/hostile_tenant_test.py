"""Runs three hostile tenants without quotas (tests/hostile) on three nodes that have 512 MiB each,
TLS, small disks and links of 200 Mbit/s. The victims (support/victims.py) use gRPC, JSON and the
native API, in the shards of the hostile tenants and in others.

No request of a victim may fail with a deadline of two seconds, no live lease may be lost, no watch
may fall five seconds behind, and no process may be killed. An abandoned lease must end within three
seconds after its TTL. That of a hostile tenant may also wait for one deletion in its keyspace.

The native API is one tenant. It is a victim during the first three quarters of the test, and then
replaces one of the hostile keyspaces. A second test deletes many keys with one request beside the
same victims. tests/README.md describes the variables."""

import collections
import contextlib
import itertools
import os
import re
import threading
import time
import unittest

import grpc

from support import clients, etcd, harness, namespaces, network, sharding, victims
from support.cgroups import Cgroup
from support.cluster import Cluster
from support.hostile_process import HostileProcess
from support.keys import Keys, bearer, settings
from support.resources import Resources

MIB = 1 << 20
LIMIT_BYTES = 512 * MIB
DISK_MIB = 1024
LINK_MBIT_PER_S = 200
SHARDS = 4
HOSTILE_SHARDS = {"hostile0": 0, "hostile1": 0, "hostile2": 1}
VICTIMS = (("gRPC victim in shard 0", victims.GrpcApi, 0),
           ("JSON victim in shard 1", victims.JsonApi, 1),
           ("gRPC victim in shard 2", victims.GrpcApi, 2),
           ("JSON victim in shard 3", victims.JsonApi, 3),
           ("native victim", victims.NativeApi, None))
SECONDS = float(os.environ.get("NK_HOSTILE_SECONDS", "1800" if harness.LONG else "20"))

# The first opening plan runs alone, because it needs the CPU time of a small machine.
SOLO_S = 6
DELETED_KEYS = 1_000_000 if harness.LONG else 30_000
REPLAYED_PLANS = [line.strip() for line in os.environ.get("NK_HOSTILE_PLANS", "").splitlines()
                  if line.strip()]

# The plans with which the hostile tenants start, so that a short run includes the patterns that
# have harmed other tenants before. The generator rejects a plan that its search could not invent.
OPENING_PLANS = (
    # Many watches of one prefix on one stream.
    "data | etcdserverpb.Watch/Watch callers=1 node=1 messages=4000 key=first range_end=dataset"
    " | etcdserverpb.KV/Put callers=3 node=3 pause_ms=20",
    # Large puts through both protocols.
    "data keys=40 value_bytes=500000 | etcdserverpb.KV/Put callers=600"
    " | etcdserverpb.KV/Put via=http callers=80",
    # Small requests that write 7 MB each.
    "data keys=40 value_bytes=1400000 | etcdserverpb.KV/Txn success=5 success.case=request_put"
    " success.ignore_value=1",
    # Listings of 1 MB.
    "data value_bytes=2000 | etcdserverpb.KV/Range callers=600 key=first range_end=dataset",
    # Renewals that wait for the revocation of their lease.
    "data keys=600000 value_bytes=0 lease=1 | etcdserverpb.Lease/LeaseRevoke callers=1 rounds=1"
    " | etcdserverpb.Lease/LeaseKeepAlive callers=300 start_ms=200 messages=1000",
    # A queue that is trimmed from its start.
    "data keys=150000 value_bytes=0 | etcdserverpb.KV/Put callers=3 pause_ms=20 key=new"
    " | etcdserverpb.KV/DeleteRange callers=3 key=first range_end=dataset",
    # Many streams that watch one prefix.
    "data | etcdserverpb.Watch/Watch callers=1000 node=2 key=first range_end=dataset"
    " | etcdserverpb.KV/Put callers=3 node=3 pause_ms=20",
    # Large JSON transactions.
    "data keys=10000 value_bytes=0 | etcdserverpb.KV/Txn via=http callers=600 node=1 success=64"
    " success.case=request_txn success.success=64",
    # Many uploads that are rejected for their size.
    "data keys=40 key_bytes=4096 value_bytes=500000 | etcdserverpb.KV/Txn via=http callers=600"
    " node=1 compare=128 success=64 success.case=request_txn success.success=64",
    # Large puts that wait for a revocation.
    "data keys=600000 value_bytes=0 lease=1 | etcdserverpb.Lease/LeaseRevoke callers=1 rounds=1"
    " | etcdserverpb.KV/Put start_ms=200 value=500000 lease=0",
    # Many responses of the victims' size, beside large ones.
    "data value_bytes=8000 | etcdserverpb.KV/Range callers=4000 key=first range_end=dataset limit=2"
    " | etcdserverpb.KV/Range callers=300 key=first range_end=100",
    # Many uploads that do not fit into the budget.
    "data | etcdserverpb.KV/Txn connections=300 node=1 success=5 success.case=request_put"
    " success.value=1400000",
    # Thousands of sorts, which are then canceled together.
    "data keys=10000 value_bytes=0 | etcdserverpb.KV/Range callers=4000 key=first range_end=dataset"
    " limit=1 sort_order=DESCEND sort_target=MOD",
    # Sorts on the event loop of the gateway that has two workers.
    "data value_bytes=0 | etcdserverpb.KV/Range callers=1000 node=3 key=first range_end=dataset"
    " sort_order=DESCEND sort_target=VALUE",
    # Bursts of small calls on many connections.
    "data" + 3 * " | etcdserverpb.KV/Range callers=4000 connections=80 node=1 burst_ms=4000",
    # Scans and batches of the native API.
    "data value_bytes=2000 | norikv.v1.Kv/Scan | norikv.v1.Kv/Batch via=http callers=30 ops=128"
    " ops.case=put",
)


def is_native(plan):
    return "norikv.v1.Kv/" in plan


def keyspace_in(shard, stem):
    names = (f"{stem}-{number}" for number in itertools.count())
    return next(name for name in names if sharding.shard_of(name.encode(), SHARDS) == shard)


class Observer:
    """Collects the delays for the hostile tenants, and prints each failure with its context."""

    def __init__(self, resources):
        self.resources = resources
        self.hostile = []
        self.started = time.monotonic()
        self.lock = threading.Lock()
        self.delay_s = 0
        self.failures = collections.Counter()
        self.explained = None

    def measure(self, delay_s):
        with self.lock:
            self.delay_s = max(self.delay_s, delay_s)

    def report_delay(self):
        with self.lock:
            delay_s, self.delay_s = self.delay_s, 0
        for process in self.hostile:
            process.report_delay(delay_s)

    def fail(self, subject, check, detail):
        with self.lock:
            self.failures[f"{subject}: {check}"] += 1
            lines = [f"FAILED at {time.monotonic() - self.started:.1f} s "
                     f"({time.strftime('%T', time.gmtime())} UTC): {subject}: {check}: {detail}"]

            # One stall fails many requests, whose context is the same.
            stages = [process.describe_stage() for process in self.hostile]
            if stages != self.explained:
                self.explained = stages
                context = "\n".join((*stages, self.resources.describe(seconds=3)))
                lines += (f"    {line}" for line in context.splitlines())
            print("\n".join(lines), flush=True)


@unittest.skipIf(harness.SANITIZED, "a sanitizer multiplies the latencies and the memory usage")
class HostileTenant(unittest.TestCase):
    def setUp(self):
        harness.print_replay_command()
        self.keys = Keys(names=[network.address_of(number) for number in range(3)])

        # The pages of a tmpfs would count against the limit of a cgroup.
        self.cgroups = []
        if os.access("/dev/loop-control", os.W_OK):
            with contextlib.suppress(unittest.SkipTest):
                self.cgroups = [Cgroup(self, LIMIT_BYTES) for _ in range(3)]
        flags = () if self.cgroups else settings(memory__limit_bytes=LIMIT_BYTES)
        self.cluster = Cluster(self, *flags, shards=SHARDS, credentials=self.keys,
                               network=network.Network(self))
        for node, cgroup in itertools.zip_longest(self.cluster.nodes, self.cgroups):
            if cgroup:
                node.wrapper = (*cgroup.wrapper, *node.wrapper)
                namespaces.mount_image(self, node.data_dir, "ext4", DISK_MIB)
            else:
                namespaces.mount_tmpfs(self, node.data_dir, f"{DISK_MIB}m")

        # A single gRPC worker shares the thread of the event loop, but several do not.
        for node, workers in zip(self.cluster.nodes, (1, 1, 2)):
            node.flags += settings(server__gateway_workers=workers)
        for incoming in (False, True):
            network.limit_bandwidth(*self.cluster.nodes, mbit_per_s=LINK_MBIT_PER_S,
                                    incoming=incoming)
        self.nodes = self.cluster.bootstrap()
        self.cluster.wait_leaders_balanced()
        self.leaders = self.cluster.leaders()
        self.processes = [node.processes() for node in self.nodes]
        self.peak_bytes = 0
        self.has_lost_process = False

    def wait_until_accepted(self, token):
        for node in self.nodes:
            with contextlib.closing(clients.StubClient(self.keys.channel(node.endpoint,
                                                                         token))) as client:
                # A user without permission for a method has been authenticated.
                def is_known(client=client):
                    try:
                        client.get(key=b"key")
                        return True
                    except grpc.RpcError as error:
                        return error.code() == grpc.StatusCode.PERMISSION_DENIED
                harness.wait_for(is_known, f"{node.node_id} to accept a new user")
        return token

    def add_user(self, name, shard):
        """Returns a token that every gateway accepts. The user has a keyspace in the shard, or uses
        the native API if that is None."""
        return self.wait_until_accepted(
            self.keys.user(self.nodes[0], "add", name, "--read", "", "--write", "") if shard is None
            else self.keys.tenant(self.nodes[0], keyspace_in(shard, name)))

    def add_users(self, **shards):
        """Adds these users and the victims, and sets `tokens`."""
        shards |= {f"victim{number}": shard for number, (_, _, shard) in enumerate(VICTIMS)}
        self.tokens = dict(zip(shards, harness.concurrently(lambda user: self.add_user(*user),
                                                            shards.items())))

    def connect(self, node, token):
        return etcd.Client(self, node.endpoint, [("token", token)], self.keys.channel)

    def add_victims(self):
        """Creates the observer too."""
        self.resources = Resources(self.nodes, LINK_MBIT_PER_S)
        self.observer = Observer(self.resources)
        return [victims.Victim(name, self.observer,
                               [api(self, self.keys, node, self.tokens[f"victim{number}"])
                                for node in self.nodes])
                for number, (name, api, _) in enumerate(VICTIMS)]

    def check_processes(self):
        for node, processes in zip(self.nodes, self.processes):
            try:
                usage_bytes = sum(map(harness.anonymous_bytes, processes))
            except OSError:
                self.has_lost_process = True
                self.observer.fail(node.node_id, "a process has exited", f"\n{node.log_tail()}")
                continue
            if usage_bytes > max(self.peak_bytes, LIMIT_BYTES):
                self.observer.fail(node.node_id, "memory", f"{usage_bytes // MIB} MiB")
            self.peak_bytes = max(self.peak_bytes, usage_bytes)
        for node, cgroup in zip(self.nodes, self.cgroups):
            if cgroup.kills():
                self.has_lost_process = True
                self.observer.fail(node.node_id, "memory", "the cgroup has killed a process")

    def observe(self):
        self.check_processes()
        self.resources.sample()
        self.observer.report_delay()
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

    def report(self, *participants):
        leaders = ", ".join(f"{shard} on {node}" for shard, node in self.leaders.items())
        print(*(each.describe() for each in participants), f"leaders at the start: {leaders}",
              self.resources.describe(),
              f"the servers were saturated for {self.resources.saturated_share():.0%} of the time",
              f"peak private memory of a node: {self.peak_bytes // MIB} MiB "
              f"{'in' if self.cgroups else 'without'} a cgroup", sep="\n", flush=True)
        for role in ("gateway", "shardhost"):
            # A process that has been killed serves no metrics.
            with contextlib.suppress(OSError, ValueError):
                low_s, high_s = self.longest_iteration(role)
                print(f"longest event loop iteration of a {role}: {low_s} to {high_s} s",
                      flush=True)
        self.assertFalse(self.observer.failures, "the output above describes each failure")

    def new_hostile_process(self, number, name, token, plans, *flags):
        """Returns None if other plans are being replayed."""
        if REPLAYED_PLANS and not plans:
            return None
        return HostileProcess(
            name, self.cluster.network.machine(len(self.nodes) + number), self.keys, self.nodes,
            token, *flags, "--seed", (harness.SEED * 4 + number) % (1 << 32),
            *(word for plan in plans for word in ("--plan", plan)),
            *(("--no-search",) if REPLAYED_PLANS else ()))

    def start_hostile_process(self, stack, process):
        if process:
            self.observer.hostile.append(stack.enter_context(process))
            stack.callback(self.observer.hostile.remove, process)
            self.resources.clients[process.name] = process.process.pid

    def observe_for(self, seconds):
        end = time.monotonic() + seconds
        while time.monotonic() < end and not self.has_lost_process:
            self.observe()
            for process in self.observer.hostile:
                self.assertIsNone(process.process.poll(), f"{process.name} has exited")

    def test_the_victims_see_no_error(self):
        plans = REPLAYED_PLANS or (() if os.environ.get("NK_HOSTILE_OPENING") == "0"
                                   else OPENING_PLANS)
        etcd_plans = list(itertools.filterfalse(is_native, plans))
        self.add_users(**HOSTILE_SHARDS, native=None)
        tokens = {name: self.tokens[name] for name in HOSTILE_SHARDS}
        hostile = [self.new_hostile_process(number, name, token, etcd_plans[number::len(tokens)])
                   for number, (name, token) in enumerate(tokens.items())]
        native = self.new_hostile_process(len(tokens), "hostile-native", self.tokens["native"],
                                          list(filter(is_native, plans)), "--native")
        *tenants, native_victim = self.add_victims()
        probes = [victims.LeaseProbe(name, self.observer,
                                     [self.connect(node, token) for node in self.nodes])
                  for name, token in tokens.items()]

        native_s = 0 if not native else SECONDS if REPLAYED_PLANS else SECONDS / 4
        with contextlib.ExitStack() as whole_test:
            for each in (*tenants, *probes):
                whole_test.enter_context(each)
            with native_victim, contextlib.ExitStack() as first_phase:
                solo_s = SOLO_S if plans is OPENING_PLANS else 0
                self.start_hostile_process(whole_test if REPLAYED_PLANS else first_phase,
                                           hostile[0])
                self.observe_for(solo_s)
                for process in hostile[1:]:
                    self.start_hostile_process(whole_test, process)
                self.observe_for(SECONDS - native_s - solo_s)
            self.start_hostile_process(whole_test, native)
            self.observe_for(native_s)
        hostile = list(filter(None, (*hostile, native)))
        self.report(*tenants, native_victim, *probes, *hostile)

        for process in hostile:
            self.assertEqual(process.process.returncode, 0, process.name)
            self.assertGreater(process.successes.total(), 0, process.name)
        if harness.LONG and not REPLAYED_PLANS:
            self.assertGreater(self.resources.saturated_share(), 0.25)
            for probe in probes:
                self.assertGreater(probe.ended_count, 0, probe.name)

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
        self.add_users(large=0)
        client = self.connect(self.nodes[0], self.tokens["large"])
        client.call("LeaseGrant", ID=1, TTL=3600)
        all_victims = self.add_victims()
        with contextlib.ExitStack() as stack:
            for each in (*all_victims, harness.repeating(self.observe)):
                stack.enter_context(each)
            self.delete_keys(client, "DeleteRange", **etcd.prefix(b"many"))
            self.delete_keys(client, "LeaseRevoke", ID=1)
        self.report(*all_victims)


if __name__ == "__main__":
    network.main()
