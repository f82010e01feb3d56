"""Runs five nodes under every data API operation and random faults, checks the results, and checks
that memory, file descriptors and disk usage level off.

The amount of live data is constant, and the caches and logs are small enough to fill up within the
first two minutes, so any later growth indicates a leak. Because a restart would hide a leak, two of
the nodes are never restarted, although they are subject to all other faults. Memory and file
descriptors are measured for each process of these two nodes, and disk usage for every node.

NK_SOAK_SECONDS sets the duration. The default is 3600, and at least 300 are needed for the warm-up
to end in time. The regular test suite runs only the tests of the leveling check."""

import collections
import contextlib
import itertools
import os
import pathlib
import random
import signal
import time
import unittest

import grpc

from memory_test import resident_bytes
from support import clients, faults, harness, keys, leveling, network, operated_cluster
from support.bank import Bank
from support.watch_workload import Watcher, WatchWorkload

DURATION_S = int(os.environ.get("NK_SOAK_SECONDS", 3600))
NODES = 5
LONG_LIVED_NODES = 2
SHARDS = 16
MIB = 1 << 20

# Nodes are offline so often that the other nodes always retain as much of their log as they may.
FLAGS = keys.settings(
    limits__idempotency_max_per_shard=2000, lsm__memtable_bytes="256KiB",
    lsm__write_buffer_total_bytes="2MiB", lsm__block_cache_bytes="2MiB",
    raft__segment_bytes="4MiB", raft__retained_log_bytes="8MiB", raft__snapshot_log_bytes="2MiB",
    watch__history_bytes="1MiB")

# The absolute tolerances cover normal variation. For example, a shardhost briefly has more file
# descriptors while it reconnects to its peers, and disk usage changes by whole log segments.
TOLERANCES = {"memory (MiB)": leveling.Tolerance(absolute=2, relative=0.05),
              "file descriptors": leveling.Tolerance(absolute=10, relative=0.05),
              "disk (MiB)": leveling.Tolerance(absolute=4, relative=0.1)}


def descriptor_count(pid):
    """Returns the number of file descriptors of a process. Table files are counted only if they
    have been deleted, because the number of live tables rises and falls with each compaction."""
    count = 0
    for link in pathlib.Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            count += not os.readlink(link).endswith(".sst")
    return count


def disk_bytes(directory):
    """Returns the space allocated to the files in a directory, counting hard links once."""
    blocks = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = pathlib.Path(parent, name).lstat()
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


class Usage:
    """Series of measurements, by resource and by the process or node that uses the resource."""

    def __init__(self):
        self.series = collections.defaultdict(list)

    def sample_process(self, name, pid):
        self.series["memory (MiB)", name].append(resident_bytes(pid) / MIB)
        self.series["file descriptors", name].append(descriptor_count(pid))

    def sample_directory(self, name, directory):
        self.series["disk (MiB)", name].append(disk_bytes(directory) / MIB)

    def trends(self):
        return {key: leveling.trend(samples, TOLERANCES[key[0]])
                for key, samples in sorted(self.series.items())}

    def growing(self):
        """Returns the keys of the series that have not leveled off."""
        return [key for key, trend in self.trends().items() if not trend.has_leveled_off]

    def report(self):
        for (resource, name), trend in self.trends().items():
            print(f"{resource:17} {name:16} middle third {trend.earlier:6.1f}, "
                  f"last third {trend.later:6.1f}, limit {trend.limit:6.1f}", flush=True)


class SoakDriver(faults.Driver):
    """A driver that never restarts a process of the nodes in `long_lived`."""

    def __init__(self, case):
        super().__init__(case, *FLAGS, nodes=NODES, shards=SHARDS)
        self.long_lived = self.nodes[:LONG_LIVED_NODES]
        self._restartable = self.nodes[LONG_LIVED_NODES:]

    def _victim(self, node):
        if node in self._restartable:
            return node
        substitute = self.rng.choice(self._restartable)
        print(f"  redirected to {substitute.node_id}", flush=True)
        return substitute

    def kill_process(self, node):
        return super().kill_process(self._victim(node))

    def kill_node(self, node):
        super().kill_node(self._victim(node))

    def stop_node(self, node):
        super().stop_node(self._victim(node))

    def kill_two_nodes(self, _node):
        first, second = self.rng.sample(self._restartable, 2)
        print(f"  redirected to {first.node_id} and {second.node_id}", flush=True)
        first.kill()
        self.kill_node(second)
        first.start(wait=False)

    def move_replica(self, node):
        """Moves a replica and then moves it back, so that each node keeps its share of the data."""
        source, target = super().move_replica(node)
        self.move(target, source)


class Records:
    """A fixed set of keys, and a model of their values and versions. The model is exact, because
    only one thread uses it and every write has an idempotency key."""

    KEYS = [b"record/%04d" % number for number in range(2000)]
    BATCH_SIZE = 40
    VALUE_BYTES = 1024
    SCAN_KEYS = 60
    RETRYABLE_CODES = {code.value[0] for code in faults.RETRYABLE}

    def __init__(self, case):
        self.case = case
        self.call = case.driver.call
        self.model = {}

    def _batch(self, ops):
        """Repeats a batch until all of its operations have succeeded, and returns the results."""
        def attempt():
            response = self.call(lambda client: client.batch(ops=ops, timeout=2))
            self.case.assertLessEqual({result.code for result in response.results},
                                      {0, *self.RETRYABLE_CODES}, response)
            return response.failed_count == 0 and response.results
        return harness.wait_for(attempt, "all operations of a batch to succeed")

    def _record(self, key, value, version):
        if key in self.model:
            self.case.assertGreater(version.index, self.model[key][1][1], key)
        self.model[key] = (value, (version.term, version.index))

    def _expect(self, key, found):
        self.case.assertEqual((found.value, (found.version.term, found.version.index)),
                              self.model.get(key, (b"", (0, 0))), key)

    def write_batch(self):
        deleted, *written = random.sample(self.KEYS, self.BATCH_SIZE)
        values = {key: random.randbytes(self.VALUE_BYTES) for key in written}
        deletion, *puts = self._batch([
            {"delete": {"key": deleted, "idempotency_key": self.case.new_id()}},
            *({"put": {"key": key, "value": value, "idempotency_key": self.case.new_id()}}
              for key, value in values.items())])
        self.case.assertEqual(deletion.delete.tombstoned, self.model.pop(deleted, None) is not None)
        for (key, value), result in zip(values.items(), puts, strict=True):
            self._record(key, value, result.put.version)

    def read_batch(self):
        chosen = random.sample(self.KEYS, 10)
        for key, result in zip(chosen, self._batch([{"get": {"key": key}} for key in chosen]),
                               strict=True):
            self._expect(key, result.get)

    def compare_and_swap(self):
        """Checks that the current version of a key permits exactly one conditional put."""
        key = random.choice(self.KEYS)
        consistency = random.choice(("lease", "linearizable"))
        found = self.call(lambda client: client.get(key=key, consistency=consistency, timeout=2))
        self._expect(key, found)
        fields = {"key": key, "value": b"swapped",
                  "if_match": (found.version.term, found.version.index)}

        def put():
            request_id = self.case.new_id()
            return self.call(
                lambda client: client.put(idempotency_key=request_id, timeout=2, **fields))
        self._record(key, b"swapped", put().version)
        with self.case.assertRaises(grpc.RpcError) as raised:
            put()
        self.case.assertEqual(raised.exception.code().name, "FAILED_PRECONDITION"
                              if found.HasField("version") else "ALREADY_EXISTS")

    def expect_scan(self, expected_keys, reverse=False):
        """Compares a paginated scan of a contiguous part of KEYS with the model."""
        fields = {"range": {"start": expected_keys[0], "end": expected_keys[-1] + b"\0"},
                  "reverse": reverse, "limit": len(expected_keys) // 2}
        items = []
        while True:
            page = self.call(lambda client: client.scan(timeout=2, **fields))
            items += page.items
            fields["page_token"] = page.next_page_token
            if not page.next_page_token:
                break
        self.case.assertEqual([item.key for item in items],
                              sorted(self.model.keys() & expected_keys, reverse=reverse))
        for item in items:
            self._expect(item.key, item)

    def step(self):
        self.write_batch()
        self.read_batch()
        self.compare_and_swap()
        start = random.randrange(len(self.KEYS) - self.SCAN_KEYS)
        self.expect_scan(self.KEYS[start:start + self.SCAN_KEYS], random.choice((False, True)))


@harness.long_only("soak")
class Soak(WatchWorkload):
    def setUp(self):
        self.driver = SoakDriver(self)
        self.numbers = itertools.count()

    def new_id(self):
        return str(next(self.numbers))

    def http(self, method, key, value=None):
        """Retries an HTTP request on new connections, and returns the status and the body."""
        headers = {} if method == "GET" else {"Idempotency-Key": self.new_id()}

        def attempt():
            response = operated_cluster.request(random.choice(self.driver.nodes), method, key,
                                                value, headers)
            return response[0] not in operated_cluster.RETRYABLE and response
        return harness.wait_for(attempt, f"{method} {key} to succeed")

    def use_temporary_keys(self):
        """Deletes one new key and lets another expire. Their space must be reclaimed."""
        key, value = f"temporary-{self.new_id()}", random.randbytes(1024)
        self.assertEqual(self.http("PUT", key, value)[0], 200)
        self.assertEqual(self.http("GET", key), (200, value))
        self.assertEqual(self.http("DELETE", key)[0], 200)
        self.assertEqual(self.http("GET", key)[0], 404)
        self.assertEqual(self.http("PUT", f"{key}-expiring?ttl_ms=1000", value)[0], 200)

    def use_multi_watch(self):
        """Checks that a new MultiWatch call delivers a write, and then cancels the call."""
        def attempt(client):
            key = b"watched/" + self.new_id().encode()
            request = clients.stub_module("norikv.v1.kv_pb2").MultiWatchRequest(
                watch_id=1, create={"key": key})
            call = client.method("Kv", "MultiWatch")(iter([request]), timeout=10)
            try:
                for update in call:
                    if update.HasField("end"):
                        self.assertIn(update.end.code, Records.RETRYABLE_CODES | {
                            grpc.StatusCode.OUT_OF_RANGE.value[0]}, update)
                        return False
                    if update.response.synced:
                        self.write("put", key=key, value=key, ttl_ms=1000)
                    for event in update.response.events:
                        self.assertEqual((event.type, event.kv.value), (event.PUT, key))
                        return True
                return self.fail("the call ended before its watch")
            finally:
                call.cancel()
        harness.wait_for(lambda: self.driver.call(attempt), "MultiWatch to deliver a write")

    def expect_no_crash(self):
        """Checks that the supervisors have restarted only processes that the test killed."""
        for node in self.driver.nodes:
            for fields in operated_cluster.log_fields(node,
                                                      "child process has exited; restarting it"):
                self.assertEqual(fields.get("signal"), signal.SIGKILL, (node.node_id, fields))

    def test_results_are_correct_and_resource_usage_levels_off(self):
        driver = self.driver
        processes = {node: node.processes() for node in driver.long_lived}
        bank, records, usage = Bank(self, driver, b"north"), Records(self), Usage()
        watchers = [Watcher(self, driver.gateways, b"data/"),
                    Watcher(self, driver.gateways, b"data/", reconnects=True)]

        def measure_after_recovery():
            workers.wait_for_progress()
            for watcher in watchers:
                harness.wait_for(lambda watcher=watcher: watcher.synced_copy() is not None,
                                 "a watcher to be synced")
            for node, names in processes.items():
                self.assertEqual(node.processes(), names, f"a process of {node.node_id} exited")
                for pid, name in names.items():
                    usage.sample_process(f"{node.node_id} {name.removeprefix('norikv-')}", pid)
            for node in driver.nodes:
                usage.sample_directory(node.node_id, node.data_dir)

        deadline = time.monotonic() + DURATION_S
        with faults.Workers(*bank.workers(), records.step, self.increment, self.write_other_keys,
                            self.use_temporary_keys, self.use_multi_watch,
                            interval_s=0.05) as workers:
            while time.monotonic() < deadline:
                driver.run(measure_after_recovery, extra=[driver.stop_node])

        print(f"calls of each worker: {workers.counts}")
        usage.report()
        bank.expect_each_write_counted_once()
        records.expect_scan(Records.KEYS)
        self.expect_copies_to_converge(watchers)
        harness.wait_for(lambda: not driver.call(
            lambda client: client.scan(range={"prefix": b"temporary-"})).items,
                         "the temporary keys to expire")
        self.expect_no_crash()
        self.assertEqual(usage.growing(), [], "these resources have not leveled off")


class LevelingCheck(unittest.TestCase):
    """Verifies the leveling check with synthetic series of 600 samples."""

    @staticmethod
    def grows(resource, value_at):
        usage = Usage()
        usage.series[resource, "node"] = [value_at(number) for number in range(600)]
        return usage.growing() == [(resource, "node")]

    def test_warm_up_peaks_and_sawtooth_patterns_are_accepted(self):
        for resource in TOLERANCES:
            self.assertFalse(self.grows(resource, lambda n: min(n, 150)))
            self.assertFalse(self.grows(resource, lambda n: 500 if n > 570 else 40))
            self.assertFalse(self.grows(resource, lambda n: 40 + n % 23))

    def test_a_slow_leak_is_detected_despite_a_sawtooth_pattern(self):
        self.assertTrue(self.grows("memory (MiB)", lambda n: 30 + n % 7 + n / 40))
        self.assertTrue(self.grows("file descriptors", lambda n: 50 + n % 7 + n // 12))
        self.assertTrue(self.grows("disk (MiB)", lambda n: 30 + n % 23 + n / 15))

    def test_a_leak_that_starts_late_is_detected(self):
        for resource in TOLERANCES:
            self.assertTrue(self.grows(resource, lambda n: 40 + max(n - 400, 0) / 5))

    def test_too_few_samples_are_rejected(self):
        with self.assertRaises(ValueError):
            leveling.trend([1] * (leveling.SAMPLES_MIN - 1), TOLERANCES["file descriptors"])

    def test_real_leaks_are_detected(self):
        directory = harness.make_directory("leak")
        usage, memory = Usage(), []
        with contextlib.ExitStack() as files:
            for number in range(30):
                memory.append(random.randbytes(2 * MIB))
                for name in ("first", "second", "third"):
                    file = files.enter_context(open(directory / f"{name}{number}", "wb", 0))
                file.write(memory[-1])
                usage.sample_process("test", os.getpid())
                usage.sample_directory("test", directory)
        self.assertCountEqual(usage.growing(), [(resource, "test") for resource in TOLERANCES])


if __name__ == "__main__":
    network.main()
