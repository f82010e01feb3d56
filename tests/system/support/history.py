"""A workload that records its history, and the checks of that history after faults.

Writers continuously issue plain puts, puts with idempotency keys, and compare-and-set increments of
counters. Every operation writes a unique value, so the final value of a key identifies the
operation, and its version shows when the operation was applied. These invariants must hold:

  1. The version of a key is never lower than an acknowledged version, so no write was lost.
  2. An acknowledged value has exactly the acknowledged version. A retry that was applied twice
     would have a later version.
  3. All responses for the same idempotency key have the same version.
  4. A counter equals the number of its acknowledged increments, each of which is retried until its
     outcome is known.
  5. A write that was rejected with a definite error has no effect.
  6. A reader never sees the version of a key decrease."""

import collections
import itertools
import random
import statistics
import threading
import time
import unittest

import grpc

from support import clients, harness

# The number of threads that issue plain and idempotent puts.
WRITERS = 6
# The number of threads that increment the shared counters.
COUNTER_WRITERS = 2
KEYS_PER_WRITER = 12
COUNTERS = 3
CALL_SECONDS = 10

DEFINITE_ERRORS = ("NOT_LEADER", "QUORUM_UNAVAILABLE", "OVERLOADED", "DISK_FULL")


class Operation:
    """One logical write. `version` is the acknowledged version, and `rejected` is set if the write
    definitely had no effect."""

    def __init__(self, key, value, idempotency_key=""):
        self.key = key
        self.value = value
        self.idempotency_key = idempotency_key
        self.version = None
        self.rejected = False


class Load:
    """Runs the writer and reader threads and records their history."""

    def __init__(self, address):
        self.address = address
        self.stopping = threading.Event()
        self.acknowledged_count = 0
        self.failed_count = 0
        self.last_acknowledged = time.monotonic()
        # The longest interval between two acknowledgments since the last reset, in seconds.
        self.longest_gap = 0.0
        self.lock = threading.Lock()
        # Maps each key to a dictionary from value to Operation.
        self.by_key = collections.defaultdict(dict)
        # Maps each key to its highest acknowledged version.
        self.min_version = collections.defaultdict(lambda: (0, 0))
        self.increments = collections.Counter()
        self.violations = []
        self.threads = []

    def start(self):
        jobs = [(self._write, number) for number in range(WRITERS)]
        jobs += [(self._count, number) for number in range(COUNTER_WRITERS)]
        jobs.append((self._read, 0))
        for job, number in jobs:
            self.threads.append(threading.Thread(target=self._run, args=(job, number),
                                                 daemon=True))
        for thread in self.threads:
            thread.start()

    def finish(self):
        """Waits for the operations in progress to finish and joins the threads."""
        self.stopping.set()
        for thread in self.threads:
            thread.join(harness.TIMEOUT_S)
            if thread.is_alive():
                self.violation("a writer did not finish")

    def _run(self, job, number):
        with clients.channel(self.address, ("grpc.lb_policy_name", "round_robin")) as channel:
            try:
                job(clients.StubClient(channel), number, random.Random(harness.SEED * 100 + number))
            # Record the exception, because it would not otherwise fail the test.
            except Exception as error:
                self.violation(f"{job.__name__} {number}: {error!r}")

    def violation(self, text):
        with self.lock:
            self.violations.append(text)

    def acknowledge(self, operation, version):
        with self.lock:
            if operation.version not in (None, version):
                self.violations.append(f"{operation.key}: {operation.idempotency_key} returned "
                                       f"both {operation.version} and {version}")
            operation.version = version
            self.min_version[operation.key] = max(self.min_version[operation.key], version)
            self.acknowledged_count += 1
            now = time.monotonic()
            self.longest_gap = max(self.longest_gap, now - self.last_acknowledged)
            self.last_acknowledged = now

    def attempt(self, client, operation, **fields):
        """Sends the put once. Returns True if it was acknowledged, False if it definitely had no
        effect, or None if the outcome is unknown."""
        try:
            response = client.put(key=operation.key, value=operation.value,
                                  idempotency_key=operation.idempotency_key, timeout=CALL_SECONDS,
                                  **fields)
        except grpc.RpcError as error:
            with self.lock:
                self.failed_count += 1
            if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
                return False
            if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED,
                                    grpc.StatusCode.RESOURCE_EXHAUSTED):
                self.violation(f"{operation.key}: {error.code()} {error.details()}")
            return False if error.details().startswith(DEFINITE_ERRORS) else None
        self.acknowledge(operation, (response.version.term, response.version.index))
        return True

    def record(self, operation):
        with self.lock:
            self.by_key[operation.key][operation.value] = operation

    def _write(self, client, number, rng):
        """Writes to this writer's own keys. Half of the puts have an idempotency key and are
        retried until acknowledged. Some are replayed later, after the key has been overwritten."""
        old = collections.deque(maxlen=50)
        for serial in itertools.count():
            if self.stopping.is_set():
                break
            key = b"w%d-%d" % (number, rng.randrange(KEYS_PER_WRITER))
            operation = Operation(key, b"%d/%d" % (number, serial))
            if rng.random() < 0.5:
                operation.idempotency_key = f"{number}/{serial}"
            self.record(operation)
            done = self.attempt(client, operation)
            if operation.idempotency_key:
                while done is not True and not self.violations:
                    done = self.attempt(client, operation)
                old.append(operation)
                if rng.random() < 0.2:
                    self.attempt(client, rng.choice(old))
            elif done is False:
                operation.rejected = True

    def _count(self, client, number, rng):
        """Increments the shared counters, retrying each increment until its outcome is known."""
        for serial in itertools.count():
            if self.stopping.is_set():
                break
            key = b"counter-%d" % rng.randrange(COUNTERS)
            try:
                now = client.get(key=key, consistency="linearizable", timeout=CALL_SECONDS)
            except grpc.RpcError:
                continue
            value = b"%d" % (int(now.value or b"0") + 1)
            operation = Operation(key, value, f"count/{number}/{serial}")
            done = None
            while done is None and not self.violations:
                done = self.attempt_increment(client, operation, now)
            if done:
                with self.lock:
                    self.increments[key] += 1

    def attempt_increment(self, client, operation, now):
        """Returns True if the increment was applied, False if another writer won the race, or None
        if the outcome is unknown. Other definite errors also return None, because an earlier
        attempt may have been applied."""
        try:
            response = client.put(key=operation.key, value=operation.value,
                                  idempotency_key=operation.idempotency_key, timeout=CALL_SECONDS,
                                  if_match=(now.version.term, now.version.index))
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.FAILED_PRECONDITION,
                                grpc.StatusCode.ALREADY_EXISTS):
                return False
            return None
        self.acknowledge(operation, (response.version.term, response.version.index))
        return True

    def _read(self, client, _, rng):
        """Checks that no read returns a version older than a previous read or acknowledged
        write."""
        seen = {}
        while not self.stopping.is_set():
            key = b"w%d-%d" % (rng.randrange(WRITERS), rng.randrange(KEYS_PER_WRITER))
            with self.lock:
                min_version = max(self.min_version[key], seen.get(key, (0, 0)))
            try:
                response = client.get(key=key, consistency=rng.choice(("", "linearizable")),
                                      timeout=CALL_SECONDS)
            except grpc.RpcError:
                continue
            version = (response.version.term, response.version.index)
            if version < min_version:
                self.violation(f"{key}: read {version} after {min_version}")
            seen[key] = version


class HistoryTest(unittest.TestCase):
    """Base class for tests that compare the final state with the writers' history."""

    FLAGS = ("--set", "limits.request_timeout_ms=5000", "--set", "raft.segment_bytes=4MiB",
             "--set", "lsm.memtable_bytes=64KiB", "--set", "lsm.write_buffer_total_bytes=256KiB")
    SHARDS = 16

    @staticmethod
    def wait_acknowledged(load, more):
        """Waits for `more` acknowledged writes and returns the longest gap between them."""
        wanted = load.acknowledged_count + more
        load.longest_gap = 0.0
        harness.wait_for(lambda: load.acknowledged_count >= wanted or load.violations,
                         f"{more} writes")
        return load.longest_gap

    def verify(self, load):
        self.assertEqual(load.violations, [])
        contents = {}
        with clients.channel(load.address) as channel:
            client = clients.StubClient(channel)
            harness.wait_for(lambda: self.is_serving(client), "the cluster to serve reads")
            for key in sorted(load.by_key):
                contents[key] = self.verify_key(client, load, key)
            for number in range(COUNTERS):
                key = b"counter-%d" % number
                response = client.get(key=key, consistency="linearizable")
                self.assertEqual(int(response.value or b"0"), load.increments[key], key)
                contents[key] = response.value
        return contents

    @staticmethod
    def is_serving(client):
        try:
            return client.get(key=b"counter-0", consistency="linearizable") is not None
        except grpc.RpcError:
            return False

    def verify_key(self, client, load, key):
        response = client.get(key=key, consistency="linearizable")
        version = (response.version.term, response.version.index)
        self.assertGreaterEqual(version, load.min_version[key],
                                f"{key}: an acknowledged write was lost")
        if version != (0, 0):
            operation = load.by_key[key].get(response.value)
            self.assertIsNotNone(operation,
                                 f"{key} holds {response.value}, which was never written")
            self.assertFalse(operation.rejected, f"{key}: a rejected write was applied")
            if operation.version is not None:
                self.assertEqual(version, operation.version, f"{key}: applied twice or changed")
        return response.value, version

    @staticmethod
    def report(load, outages):
        durations = sorted(itertools.chain.from_iterable(outages.values()))
        print(f"{len(durations)} faults, {load.acknowledged_count} acknowledged writes, "
              f"{load.failed_count} failed calls; write stall per fault: "
              f"median {statistics.median(durations):.3f} s, longest {durations[-1]:.3f} s")
        for victim, times in sorted(outages.items()):
            print(f"  {victim}: {len(times)} times, median {statistics.median(times):.3f} s, "
                  f"longest {max(times):.3f} s")
