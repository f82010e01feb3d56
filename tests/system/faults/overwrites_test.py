"""Overwrites the data on three small disks while all kinds of background work compete for the
remaining space. Puts may be slowed down, but none may fail with DISK_FULL.

The disks are tmpfs file systems, so the tests require root."""

import collections
import concurrent.futures
import contextlib
import itertools
import random
import shutil
import threading
import time
import unittest

import grpc

from support import clients, etcd, harness, keys, namespaces
from support.cluster import Cluster

DISK_MIB = 64
OVERWRITES = 5 if harness.LONG else 1
VALUE_BYTES = 64 << 10

# The largest tenant can use 81% of a disk, because of the reserve and the other tenant's margin.
LIVE_VALUES = (DISK_MIB << 20) * 64 // 100 // VALUE_BYTES
PAGE_VALUES = 16
WRITERS = 4


def retry_unless_full(request):
    """Repeats request() after the errors that a client retries without an operator's help."""
    def attempt():
        try:
            return [request()]
        except grpc.RpcError as error:
            is_full = "DISK_FULL" in error.details() or "space exceeded" in error.details()
            if is_full or error.code() not in clients.TRANSIENT_CODES:
                raise
            return None
    return harness.wait_for(attempt, "a request to succeed")[0]


class Workload(unittest.TestCase):
    """Subclasses implement put(), get() and list_keys()."""

    def start_cluster(self, shards):
        # A follower that has missed a sixteenth of the disk needs snapshots.
        flags = keys.settings(disk__reserve_bytes=0, raft__entry_cache_bytes=DISK_MIB << 16,
                              raft__retained_log_bytes=0,
                              backup__target=harness.make_directory(f"backups-{self.id()}"))
        self.cluster = Cluster(self, *flags, shards=shards)
        self.nodes = self.cluster.bootstrap(
            lambda node: namespaces.mount_tmpfs(self, node.data_dir, f"{DISK_MIB}m"))
        self.rng = random.Random(harness.SEED)
        self.completed = collections.Counter()
        self.written = {}
        self.put_count = 0

        # The first node serves the clients and is never stopped.
        self.client = clients.connect(self, self.nodes[0].endpoint)
        self.etcd = etcd.Client(self, self.nodes[0].endpoint)
        for number in range(8):
            retry_unless_full(lambda number=number: self.etcd.call(
                "Put", key=b"small%d" % number, value=self.rng.randbytes(VALUE_BYTES // 8)))
        self.small_backup = self.cluster.back_up()

    # ---- Background work ----
    #
    # Each method returns whether the work has completed, and fails unless a refusal has a reason.

    def run_command(self, *words, reasons):
        result = self.cluster.ctl(*words, via=self.nodes[0])
        if result.returncode != 0:
            self.assertRegex(result.stdout + result.stderr, reasons)
        return result.returncode == 0

    def compact(self):
        return self.run_command("compact", self.rng.randrange(self.cluster.shards),
                                reasons="disk is too full|no healthy replica|a node is down")

    def compare(self):
        return self.run_command("compare", "--shards", self.rng.randrange(self.cluster.shards),
                                reasons="disk space|catching up|is down|did not respond")

    def back_up(self):
        completed = self.run_command("backup", "create", reasons="disk is too full")
        for backup in self.cluster.backups().keys() - {self.small_backup}:
            self.cluster.json("backup", "delete", backup)
        return completed

    def restore(self):
        return self.run_command("restore", self.small_backup, "--keyspace", "default", "--as",
                                "second", "--replace", "--yes", reasons="DISK_FULL")

    def send_snapshots(self):
        """Stops a node until it has missed some writes. It must catch up under the load."""
        node = self.rng.choice(self.nodes[1:])
        self.cluster.stop(node)
        missed_count = self.put_count + LIVE_VALUES // 5
        harness.wait_for(lambda: self.put_count >= missed_count or self.writers.done(), "puts")
        self.cluster.start(node)
        self.cluster.wait_ok_to_stop(self.nodes[0])
        return node.metric("shardhost_snapshots_installed_total") > 0

    # ---- Runs ----

    def overwrite(self, names):
        """Writes all keys OVERWRITES times with background work. Further writes follow at a falling
        rate until every kind of work has completed during the writes. Work that pins a whole shard
        must finish before the writes have used up the headroom, which is a few MiB."""
        def write(name):
            value = random.randbytes(VALUE_BYTES)
            self.put(name, value)
            self.written[name] = value[:16]
            self.put_count += 1

        def run(work):
            time.sleep(self.rng.uniform(0, 1))
            self.completed[work.__name__] += work()

        def all_work_has_completed():
            write(random.choice(names))
            time.sleep(next(pauses_ms) / 1000)
            return all(self.completed[work.__name__]
                       for work in (*operations, *readers, self.send_snapshots))

        def write_rounds():
            for _ in range(OVERWRITES):
                harness.concurrently(write, random.sample(names, len(names)), WRITERS)
            print(f"completed at the full rate: {dict(self.completed)}", flush=True)
            has_slowed.set()
            harness.wait_for(all_work_has_completed, "each kind of work to complete")

        harness.concurrently(write, names, WRITERS)
        pauses_ms = itertools.count()
        has_slowed = threading.Event()
        operations = (self.compact, self.back_up, self.restore)
        readers = (self.compare, self.list_keys)
        with contextlib.ExitStack() as stack:
            # The cluster runs one operation at a time in any case.
            stack.enter_context(harness.repeating(
                lambda: [run(work) for work in self.rng.sample(operations, len(operations))]))
            for work in readers:
                stack.enter_context(harness.repeating(lambda work=work: run(work)))
            pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(1))
            self.writers = pool.submit(write_rounds)

            # A node is killed when the thread that started it ends, so this thread restarts them.
            # At the falling rate, a node would be down almost all the time, and comparisons and
            # compactions would be refused for that reason.
            while not (self.writers.done() or
                       (has_slowed.is_set() and self.completed["send_snapshots"])):
                run(self.send_snapshots)
            self.writers.result()
        self.cluster.wait_healthy()
        harness.wait_for(lambda: self.cluster.ctl("compare", "--all").returncode == 0,
                         "all replicas to be identical")
        for node in self.nodes:
            self.assertEqual(node.log_fields("disk full; rejecting puts"), [], node.node_id)
        for name, start in self.written.items():
            self.assertEqual(self.get(name)[:16], start)
        shutil.rmtree(harness.work_directory() / f"backups-{self.id()}")


class NativeKeys(Workload):
    def put(self, name, value):
        retry_unless_full(lambda: self.client.put(key=name, value=value))

    def get(self, name):
        return retry_unless_full(lambda: self.client.get(key=name)).value

    def list_keys(self):
        fields = {"range": {"prefix": self.prefix}, "limit": PAGE_VALUES, "prefer_snapshot": True}
        token = b""
        try:
            while token := retry_unless_full(
                    lambda: self.client.scan(page_token=token, **fields)).next_page_token:
                pass
        except grpc.RpcError as error:
            self.assertIn("SNAPSHOT_LOST", error.details())
            return False
        return True

    def overwrite_keys(self, shards, prefix):
        self.prefix = prefix
        self.start_cluster(shards)
        self.overwrite([prefix + b"%05d" % number for number in range(LIVE_VALUES)])

    def test_under_one_hash_tag(self):
        self.overwrite_keys(1, b"{tag}")

    def test_across_all_shards(self):
        self.overwrite_keys(16, b"key")


class Keyspace(Workload):
    """The keys occupy nearly half of the disk. The client compacts whenever their history has
    reached a fifth of the disk, and does not wait for the space to be reclaimed."""

    KEY_COUNT = LIVE_VALUES * 5 // 7

    def call(self, method, **fields):
        return retry_unless_full(lambda: self.etcd.call(method, **fields))

    def put(self, name, value):
        revision = self.call("Put", key=name, value=value).header.revision
        with self.compacting:
            if revision - self.compacted >= LIVE_VALUES - self.KEY_COUNT - WRITERS:
                self.compact_history(revision)

    def compact_history(self, revision):
        # This read fails if the server has compacted more history than the client has.
        self.call("Range", key=b"small0", revision=self.compacted)
        self.compacted = revision
        try:
            self.call("Compact", revision=revision)
        except grpc.RpcError as error:
            # An attempt with an unknown outcome has succeeded.
            self.assertIn("has been compacted", error.details())

    def get(self, name):
        return self.call("Range", key=name).kvs[0].value

    def list_keys(self):
        fields = {"range_end": b"kez", "limit": PAGE_VALUES}
        page = self.call("Range", key=b"key", **fields)
        revision = page.header.revision
        try:
            while page.more:
                page = self.call("Range", key=page.kvs[-1].key + b"\0", revision=revision, **fields)
        except grpc.RpcError as error:
            self.assertIn("has been compacted", error.details())
            self.assertLess(revision, self.compacted)
            return False
        return True

    def test_with_a_client_that_compacts(self):
        self.compacting = threading.Lock()
        self.compacted = 1
        self.start_cluster(1)
        self.overwrite([b"key%05d" % number for number in range(self.KEY_COUNT)])


if __name__ == "__main__":
    namespaces.main()
