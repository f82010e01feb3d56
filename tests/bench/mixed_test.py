"""Checks that the mixed benchmark runs every workload and detects incorrect results.

The smoke tests run for a few seconds and do not measure performance. The other tests run the
workloads against faulty stores in memory."""

import asyncio
import json
import shutil
import subprocess
import sys
import time
import types
import unittest
from unittest import mock

import grpc

import mixed_runner
import mixed_workloads as workloads
from mixed_runner import Settings
from mixed_stores import NoriKV, norikv_client
from support import harness
from support.keys import Keys, settings

OPERATIONS = {"sessions.create", "sessions.renew", "sessions.read", "counter.increment",
              "queue.enqueue", "queue.dequeue", "config.put", "config.list", "config.watch",
              "documents.put", "documents.get", "import.batch", "export.export"}
SMALL = Settings(seconds=2, watchers=4, export_keys=1200)
FEW_SHARDS = settings(cluster__total_shards=8)


class SmokeTest(unittest.TestCase):
    def start_node(self, *flags):
        node = harness.Node(harness.make_directory(self.id()), *FEW_SHARDS, *flags).start()
        self.addCleanup(node.stop)
        return node

    def run_script(self, *arguments):
        result = subprocess.run(
            [sys.executable, "-B", harness.SOURCE / "tests/bench/mixed", "--seconds", "2",
             "--watchers", str(SMALL.watchers), "--export-keys", str(SMALL.export_keys),
             *arguments], capture_output=True, text=True, check=False, timeout=300)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def check_report(self, report):
        self.assertEqual(mixed_runner.failures(report), [])
        results = report["operations"]
        self.assertEqual(results.keys(), OPERATIONS)
        self.assertEqual(results["counter.increment"]["count"], 100)
        self.assertEqual(results["config.watch"]["count"],
                         SMALL.watchers * results["config.put"]["count"])
        self.assertGreater(results["config.watch"]["p99_ms"], 0)

    def test_function_runs_every_workload_on_a_secured_node(self):
        keys = Keys()
        node = self.start_node(*keys.secure_flags)
        store = NoriKV([node.rpc_address], norikv_client.TLS(keys.ca), keys.root)
        self.check_report(mixed_runner.run(store, SMALL))
        with norikv_client.Client(store.endpoints, tls=store.tls, token=store.token) as client:
            self.assertEqual(list(client.scan("mixed/")), [])

    def test_script_reports_on_a_running_node(self):
        node = self.start_node()
        output = self.run_script("--endpoint", node.rpc_address, "--data-dir", node.data_dir,
                                 "--workloads", "export")
        for pattern in ("norikv, alone", "norikv, together", r"memory_mib [1-9]",
                        r"disk_mib [0.]*[1-9]", "the median export takes"):
            self.assertRegex(output, pattern)

    @unittest.skipUnless(shutil.which("etcd"),
                         "requires etcd, which `deploy/install-deps bench` installs")
    def test_script_compares_new_clusters(self):
        output = self.run_script("--build", harness.BUILD, "--only", "together", "--json")
        reports = [json.loads(line) for line in output.splitlines()]
        self.assertEqual([report["system"] for report in reports], ["norikv", "etcd"])
        for report in reports:
            self.check_report(report)


class MemoryStore:
    """A correct store, except that sessions expire only when `expire` is called."""

    def __init__(self):
        self.values, self.sessions = {}, set()

    def get(self, key):
        return self.values.get(key)

    def put(self, key, value):
        self.values[key] = value

    def put_batch(self, pairs):
        self.values.update(pairs)

    def create_session(self, key, value, _):
        self.values[key] = value
        self.sessions.add(key)

    def renew_session(self, _):
        pass

    def expire(self):
        self.values = {key: value for key, value in self.values.items() if key not in self.sessions}

    def increment(self, key):
        self.values[key] = self.read_counter(key) + 1
        return self.values[key]

    def read_counter(self, key):
        return self.values.get(key, 0)

    def pages(self, prefix, _=None):
        return [[types.SimpleNamespace(key=key, value=value)
                 for key, value in sorted(self.values.items()) if key.startswith(prefix)]]

    def delete_unchanged(self, item):
        del self.values[item.key]


def ignore(*_):
    pass


def get_corrupt(store, key):
    return store.values[key][:-1]


def increment_twice(store, key):
    MemoryStore.increment(store, key)
    return MemoryStore.increment(store, key)


def pages_without_first_key(store, prefix, _=None):
    return [MemoryStore.pages(store, prefix)[0][1:]]


def put_corrupt_batch(store, pairs):
    store.values.update((key, value[:-1]) for key, value in pairs)


def put_only_new_keys(store, key, value):
    store.values.setdefault(key, value)


def put_and_time_out(store, key, value):
    MemoryStore.put(store, key, value)
    raise norikv_client.Error(grpc.StatusCode.DEADLINE_EXCEEDED, "timeout")


class VerificationTest(unittest.TestCase):
    def setUp(self):
        # A frozen clock prevents a slow machine from excusing an early expiration.
        clock = types.SimpleNamespace(monotonic=lambda: 100, monotonic_ns=time.monotonic_ns,
                                      sleep=ignore)
        self.enterContext(mock.patch.object(workloads, "time", clock))
        self.enterContext(mock.patch.object(workloads, "wait_until", lambda condition: condition()))

    def violations(self, workload_class, **faults):
        """Runs a workload on a store in which the given methods are replaced."""
        store = type("FaultyStore", (MemoryStore,), faults)()
        workload = workload_class(store, b"test/", SMALL)
        workload.prepare()
        for number in range(10):
            for operation in workload.rates:
                getattr(workload, operation)(number, ignore)
        store.expire()
        workload.verify()
        return set(workload.violations)

    def test_correct_store_passes(self):
        for workload_class, *_ in workloads.WORKLOADS.values():
            self.assertEqual(self.violations(workload_class), set(), workload_class)

    def test_every_check_detects_a_fault(self):
        for workload_class, method, fault, violation in (
                (workloads.Sessions, "get", ignore, "a session expired early"),
                (workloads.Sessions, "get", get_corrupt, "a value is corrupt"),
                (workloads.Sessions, "expire", ignore, "a session did not expire"),
                (workloads.Counter, "increment", increment_twice, "an increment was applied twice"),
                (workloads.Counter, "increment", ignore, "an increment was lost"),
                (workloads.Counter, "increment", ignore, "two increments had one result"),
                (workloads.Queue, "put", ignore, "a job was lost"),
                (workloads.Queue, "put_batch", put_corrupt_batch, "a value is corrupt"),
                (workloads.Queue, "pages", pages_without_first_key, "a job was skipped"),
                (workloads.Queue, "delete_unchanged", ignore, "a job was delivered twice"),
                (workloads.Queue, "delete_unchanged", ignore, "a consumed job still exists"),
                (workloads.Config, "pages", pages_without_first_key,
                 "a listing has the wrong keys"),
                (workloads.Config, "put", put_only_new_keys, "a read returned a stale value"),
                (workloads.Documents, "put", put_only_new_keys, "a read returned a stale value"),
                (workloads.Documents, "get", get_corrupt, "a value is missing or corrupt"),
                (workloads.Import, "put_batch", ignore, "an imported key is missing or corrupt"),
                (workloads.Export, "pages", pages_without_first_key,
                 "an export differs from the stored keys")):
            with self.subTest(workload=workload_class.__name__, violation=violation):
                self.assertIn(violation, self.violations(workload_class, **{method: fault}))

    def test_failed_requests_are_reported_but_are_not_violations(self):
        store = MemoryStore()
        config = workloads.Config(store, b"test/", SMALL)
        config.prepare()
        store.put = types.MethodType(put_and_time_out, store)
        config.run(workloads.time.monotonic())
        config.verify()
        self.assertEqual(config.violations, [])
        report = {"operations": {"put": mixed_runner.summarize([config.measurements["put"]])},
                  "violations": {}}
        self.assertEqual(mixed_runner.failures(report), ["put: DEADLINE_EXCEEDED (count: 4)"])

    def watch_violations(self, select_events):
        """Overwrites a key three times, and delivers the selected values to a watcher."""
        store = MemoryStore()
        config = workloads.Config(store, b"test/", SMALL)
        config.prepare()
        watchers = workloads.SampledWatchers(store, config.prefix, SMALL)
        copy = watchers.copies[0] = workloads.Copy(watchers)
        copy.load(dict(store.values), 1)
        key, values = config.keys[0], []
        for _ in range(3):
            config.put(0, ignore)
            values.append(store.get(key))
        for value in select_events(*values):
            copy.apply(key, value)
        watchers.verify()
        return watchers.violations

    def test_every_watch_check_detects_a_fault(self):
        for select_events, expected in (
                (lambda a, b, c: (a, b, c), []),
                (lambda a, b, c: (a, c), ["a watch skipped an event"]),
                (lambda a, b, c: (a, b, b, c), ["a watch repeated an event"]),
                (lambda a, b, c: (a, b, b[:-1], c), ["a watched value is corrupt"]),
                (lambda a, b, c: (a, b), ["a watcher's copy differs from the store"])):
            self.assertEqual(self.watch_violations(select_events), expected)

    def test_watch_failures_and_resets_are_counted(self):
        statuses = [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.OUT_OF_RANGE]
        positions = []

        async def watch(_channel, _prefix, copy):
            positions.append(copy.position)
            copy.position = b"token"
            raise norikv_client.Error(statuses.pop(0), "") if statuses else EOFError

        store = types.SimpleNamespace(async_channel=mock.MagicMock(), watch=watch)
        store.async_channel.return_value.__aexit__.return_value = False
        watchers = workloads.SampledWatchers(store, b"test/", SMALL)
        with self.assertRaises(EOFError):
            asyncio.run(watchers.follow(0, workloads.Copy(watchers)))
        self.assertEqual(positions, [None, b"token", None])
        self.assertEqual((watchers.events.errors, watchers.events.resets), (["UNAVAILABLE"], 1))


if __name__ == "__main__":
    harness.main()
