"""Runs five secured nodes under every data API operation, the workloads of the mixed benchmark,
two keyspaces, backups, changes of credentials and random faults. Checks the results, and checks
that memory, file descriptors and disk usage level off.

The amount of live data is constant, and the caches and logs are small enough to fill up within the
first minutes, so continued growth indicates a leak. Because a restart would hide a leak, two of the
nodes are never restarted, although they are subject to all faults that do not end a process. Memory
and file descriptors are measured for each process of these two nodes, and disk usage for every
node. The usage is sampled after each fault, and appended to SAMPLES_FILE.

NK_SOAK_SECONDS sets the minimum duration. The default is 3600. A shorter run may report the
warm-up as a leak. The test also injects a minimum number of faults, so it takes longer on a slow or
busy machine. NK_SOAK_FAULTS overrides that number. The regular test suite runs only the tests of
the leveling check."""

import collections
import contextlib
import csv
import ctypes
import fnmatch
import itertools
import json
import math
import os
import pathlib
import random
import signal
import time
import unittest

import grpc

from support import bus, clients, faults, harness, keys, leveling, network, slow_disk
from support.bank import Bank
from support.keyspace_load import KeyspaceLoad
from support.mixed_load import MixedLoad
from support.records import Records
from support.watch_workload import Watcher, WatchWorkload

DURATION_S = int(os.environ.get("NK_SOAK_SECONDS", 3600))
# The warm-up depends on the amount of work, not on the time. The allocator of a shardhost retains
# the peak of each thread's heap. Most of that growth occurs during the first several hundred
# faults, although later peaks still add a few MiB per hour. With 1,200 faults, the leveling check
# ignores the first 400.
FAULTS_MIN = max(int(os.environ.get("NK_SOAK_FAULTS", DURATION_S // 3)), leveling.SAMPLES_MIN)
SAMPLES_FILE = harness.BUILD / "tests/system/soak-samples.csv"
NODES = 5
LONG_LIVED_NODES = 2
SHARDS = 16
MIB = 1 << 20
SEGMENT_MIB = 4
RETAINED_LOG_MIB = 8
# Idempotency records count as live data, and their number is proportional to the write rate, which
# varies with the load of the machine. A short retention keeps that variation below the limits, but
# still exceeds the time for which a fault can delay a retry.
IDEMPOTENCY_TTL_MS = 60_000

# Nodes are offline so often that the other nodes always retain as much of their log as they may.
FLAGS = keys.settings(
    limits__idempotency_ttl_ms=IDEMPOTENCY_TTL_MS, lsm__memtable_bytes="256KiB",
    lsm__write_buffer_total_bytes="2MiB", lsm__block_cache_bytes="2MiB",
    raft__segment_bytes=f"{SEGMENT_MIB}MiB", raft__retained_log_bytes=f"{RETAINED_LOG_MIB}MiB",
    raft__entry_cache_bytes="2MiB", watch__history_bytes="1MiB")

# The first pattern that matches the name of a series determines its limits. File descriptors are
# counted, and all other resources are in MiB. In a run of one hour, a steady leak fails the check
# if it exceeds 2.25 times the drift limit per hour.
LIMITS = {
    # The memtables, the block cache, the log cache and the watch history are full after the
    # warm-up. However, each worker thread's allocator retains that thread's peak, and a new peak
    # can add the 4 MiB of one subcompaction.
    "memory * shardhost": leveling.Limits(drift=3, growth=8),
    # The admin process of n0 is active. Its threads retain the small blocks of backups.
    "memory n0 admin": leveling.Limits(drift=2.5, growth=6),
    # The other admin process is active only while n0 is unreachable, so it can warm up at any time.
    "memory * admin": leveling.Limits(ceiling=24),
    "memory *": leveling.Limits(drift=1, growth=3),
    # Temporary connections for snapshots, backups and relaying are open most of the time.
    "descriptors * shardhost": leveling.Limits(drift=6, growth=16),
    "descriptors *": leveling.Limits(drift=2, growth=8),
    # The log has four closed segments, an active segment, two recycled segments and the retained
    # segments. Its size changes by whole segments, so only the ceiling is informative.
    "log *": leveling.Limits(ceiling=7 * SEGMENT_MIB + RETAINED_LOG_MIB),
    # A node has about ten replicas. Each has a manifest that grows by 64 KiB before it is
    # rewritten, and up to three 256 KiB tables that await compaction.
    "tables *": leveling.Limits(drift=1, growth=3),
    # Each replica retains its last snapshot of at most 1 MiB for a minute, and a restart resets
    # that timer.
    "snapshots *": leveling.Limits(ceiling=12),
    # The rest of a data directory has a fixed size.
    "metadata *": leveling.Limits(drift=0.125, growth=0.5),
    # The target holds two backups of about 10 MiB each, which may share tables.
    "backups *": leveling.Limits(drift=4, growth=10),
}


def limits_of(name):
    return next(limits for pattern, limits in LIMITS.items() if fnmatch.fnmatch(name, pattern))


def disable_huge_pages():
    """Disables transparent huge pages for all processes that this program starts. Otherwise, the
    kernel can make several MiB of unused heap resident at any time."""
    pr_set_thp_disable = 41
    assert ctypes.CDLL(None).prctl(*map(ctypes.c_ulong, (pr_set_thp_disable, 1, 0, 0, 0))) == 0


def descriptor_count(pid):
    """Returns the number of file descriptors of a process. Table files are counted only if they
    have been deleted, because the number of live tables rises and falls with each compaction."""
    count = 0
    for link in pathlib.Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            count += not os.readlink(link).endswith(".sst")
    return count


def disk_bytes(directory, excluded=()):
    """Returns the space allocated to the files in a directory, counting hard links once. Skips the
    subdirectories whose names are in `excluded`."""
    blocks = {}
    for parent, directories, names in os.walk(directory):
        directories[:] = set(directories).difference(excluded)
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = pathlib.Path(parent, name).lstat()
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


def measure_process(name, pid):
    return {f"memory {name}": harness.anonymous_bytes(pid) / MIB,
            f"descriptors {name}": descriptor_count(pid)}


def measure_data_dir(name, directory):
    """Measures the parts separately, because the variation of the log would hide a leak."""
    parts = {"log": "raft", "tables": "lsm", "snapshots": "fetched"}
    return {**{f"{resource} {name}": disk_bytes(directory / part) / MIB
               for resource, part in parts.items()},
            f"metadata {name}": disk_bytes(directory, excluded=parts.values()) / MIB}


class Usage:
    """Series of measurements. Each is named after a resource and the process or node that uses the
    resource, as in "memory n0 gateway"."""

    def __init__(self):
        self.series = collections.defaultdict(list)
        self.sample_count = 0

    def add(self, sample):
        self.sample_count += 1
        for name, value in sample.items():
            self.series[name].append(value)

    def growing(self):
        """Returns the names of the series that have not leveled off."""
        return [name for name, samples in self.series.items()
                if not leveling.trend(samples).is_within(limits_of(name))]

    def print_latest(self):
        lines = collections.defaultdict(list)
        for name, samples in self.series.items():
            resource, user = name.split(" ", 1)
            lines[resource].append(f"{user} {round(samples[-1], 2)}")
        for resource, values in lines.items():
            print(f"  {resource}: {', '.join(values)}", flush=True)

    def print_trends(self):
        for name, samples in sorted(self.series.items()):
            if len(samples) >= leveling.SAMPLES_MIN:
                trend = leveling.trend(samples)
                print(f"{name:24}", *(f"{level:6.2f}" for level in trend.levels),
                      f" drift {trend.drift:5.2f}, growth {trend.growth:5.2f}, {limits_of(name)}",
                      flush=True)


class SoakDriver(faults.Driver):
    """A driver that never restarts a process of the nodes in `long_lived`."""

    def __init__(self, case):
        self.backup_target = harness.make_directory("backups")
        self._disks = {}
        super().__init__(
            case, *FLAGS, *keys.settings(backup__target=self.backup_target), nodes=NODES,
            shards=SHARDS, credentials=keys.Keys(names=[*map(network.address_of, range(NODES))]),
            prepare=lambda node: self._disks.update({node: slow_disk.SlowDisk(node)}))
        self.long_lived = self.nodes[:LONG_LIVED_NODES]
        self._restartable = self.nodes[LONG_LIVED_NODES:]
        self._checked_log_bytes = dict.fromkeys(self.nodes, 0)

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

    def slow_down_disk(self, node):
        with self._disks[node].delayed(50_000):
            self._hold()

    def stall_disk(self, node):
        with self._disks[node].delayed(slow_disk.HANG):
            self._hold()

    def fail_syncs(self, node):
        """Makes every sync fail until the shardhost exits, and then restarts the node."""
        node = self._victim(node)
        self.expect_no_crash(node)
        pid = node.pid("shardhost")
        with self._disks[node].delayed(slow_disk.BROKEN):
            harness.wait_for(lambda: node.pid("shardhost") != pid, "the shardhost to exit")
            node.kill()
        self.expect_no_crash(node, may_exit=True)
        node.start(wait=False)

    def corrupt_table(self, node):
        """Flips a bit in a table while the node is down. The scrub detects it after the restart."""
        node = self._victim(node)
        node.kill()
        if tables := sorted(path for path in node.data_dir.glob("lsm/shard-*/*.sst")
                            if path.stat().st_size):
            table = self.rng.choice(tables)
            contents = bytearray(table.read_bytes())
            contents[self.rng.randrange(len(contents))] ^= 1
            table.write_bytes(contents)
        node.start(wait=False)

    def run_round(self, after_each_fault):
        self.run(after_each_fault, extra=[self.stop_node, self.slow_down_disk, self.stall_disk,
                                          self.fail_syncs, self.corrupt_table])
        for node in self.nodes:
            self.expect_no_crash(node)

    def expect_no_crash(self, node, may_exit=False):
        """Checks that, since the previous call, the node's supervisor has restarted only processes
        that the test killed. If `may_exit` is set, an exit without a signal is also accepted."""
        with open(node.log_path, "rb") as log:
            log.seek(self._checked_log_bytes[node])
            lines = [line for line in log if line.endswith(b"\n")]
        self._checked_log_bytes[node] += sum(map(len, lines))
        for line in lines:
            if b'"child process has exited; restarting it"' in line:
                self.case.assertIn(json.loads(line)["fields"].get("signal"),
                                   (signal.SIGKILL, None) if may_exit else (signal.SIGKILL,),
                                   (node.node_id, line))


class Operator:
    """Performs routine administration. Backups run on a schedule, and therefore during faults."""

    def __init__(self, case):
        self.case = case
        self.driver = case.driver
        self.cluster = case.driver.cluster
        self.backup_ids = set()
        self._last_backup_at = time.monotonic()
        self.ctl("backup", "schedule", "set", "create", "@every 20s", "--keep-last", "2")
        self.ctl("backup", "schedule", "set", "verify", "@every 60s", "--verify")

    def ctl(self, *words):
        """Repeats a command until it succeeds, and returns its output."""
        return self.cluster.wait_for_success(*words)

    def cluster_id(self):
        """Waits for the first backup, and returns the cluster ID that it records, as bytes."""
        backups = harness.wait_for(lambda: self.ctl("backup", "list")["backups"], "a backup")
        return bytes.fromhex(backups[0]["cluster_id"])

    def check_backups(self):
        """A fault may cause a backup to fail, but not to be corrupt, and later backups succeed."""
        backups = self.ctl("backup", "list")["backups"]
        self.case.assertNotIn("corrupt", [backup["state"] for backup in backups], backups)
        if new := {backup["id"] for backup in backups
                   if backup["state"] == "good"} - self.backup_ids:
            self.backup_ids |= new
            self._last_backup_at = time.monotonic()
        self.case.assertLess(time.monotonic() - self._last_backup_at, 5 * harness.TIMEOUT_S,
                             "the schedule no longer creates backups")

    def change_credentials(self):
        """Replaces the server certificate, and adds and removes a user."""
        credentials = self.driver.credentials
        credentials.issue("server", *credentials.names)

        def add_user():
            # Each attempt uses a new name, because a failed attempt may have added the user.
            name = f"user{self.case.new_id()}"
            result = self.cluster.ctl("user", "add", name, "--read", "permitted", "--json")
            return result.returncode == 0 and (name, json.loads(result.stdout)["token"])
        name, token = harness.wait_for(add_user, "a user to be added")
        for node in self.driver.nodes:
            self.driver.wait_for_status(node, "permitted", token, 404)
            self.driver.wait_for_status(node, "other", token, 403)
        harness.wait_for(lambda: self.cluster.ctl("user", "remove", name).returncode in (0, 1),
                         "a user to be removed")
        for node in self.driver.nodes:
            self.driver.wait_for_status(node, "permitted", token, 401)

    def expect_backup_to_contain(self, values, prefix):
        """Creates an incremental backup, and compares its keys under a prefix with `values`."""
        backup_id = self.ctl("backup", "create")["backup_id"]
        self.ctl("restore", backup_id, "--prefix", prefix, "--to-prefix", f"restored/{prefix}")
        restored, fields = {}, {"range": {"prefix": b"restored/"}}
        while True:
            page = self.driver.call(lambda client: client.scan(**fields))
            restored.update((item.key.removeprefix(b"restored/"), item.value)
                            for item in page.items)
            fields["page_token"] = page.next_page_token
            if not page.next_page_token:
                break
        self.case.assertEqual([key for key in restored | values
                               if restored.get(key) != values.get(key)], [])


@harness.long_only("soak")
class Soak(WatchWorkload):
    def setUp(self):
        disable_huge_pages()
        self.driver = SoakDriver(self)
        self.numbers = itertools.count()

    def new_id(self):
        return str(next(self.numbers))

    def http(self, method, key, value=None):
        """Retries an HTTP request on new connections, and returns the status and the body."""
        headers = keys.bearer(self.driver.token)
        if method != "GET":
            headers["Idempotency-Key"] = self.new_id()

        def attempt():
            response = random.choice(self.driver.nodes).request(method, key, value, headers)
            return response[0] not in harness.RETRYABLE_STATUSES and response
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

    def use_new_connection(self):
        with contextlib.closing(self.driver.connect(random.choice(self.driver.nodes))) as client:
            self.assertIn(keys.status_of(client.get, key=b"missing", timeout=2),
                          ["OK", *(code.name for code in faults.RETRYABLE)])

    def use_new_bus_connections(self, cluster_id):
        """Opens and closes a connection to each long-lived shardhost.

        ZeroMQ does not report closed connections, so a shardhost retains a record of its last
        NK_PEERS_MAX peers. Faults and backups alone would need about an hour to reach that limit,
        and the memory would grow until then. These connections reach it during the warm-up. They
        also amplify any leak that occurs once per connection."""
        for node in self.driver.long_lived:
            bus.probe_shardhost(node, cluster_id)

    def measure(self, processes):
        """Returns a sample. `processes` maps each long-lived node to its original processes."""
        sample = {"backups target": disk_bytes(self.driver.backup_target) / MIB}
        for node, names in processes.items():
            self.assertEqual(node.processes(), names, f"a process of {node.node_id} exited")
            for pid, name in names.items():
                sample |= measure_process(f"{node.node_id} {name.removeprefix('norikv-')}", pid)
        for node in self.driver.nodes:
            sample |= measure_data_dir(node.node_id, node.data_dir)
        return sample

    def test_results_are_correct_and_resource_usage_levels_off(self):
        driver = self.driver
        processes = {node: node.processes() for node in driver.long_lived}
        bank, records, operator = Bank(self, driver, b"north"), Records(self), Operator(self)
        watchers = [Watcher(self, driver.gateways, b"data/"),
                    Watcher(self, driver.gateways, b"data/", reconnects=True)]
        mixed = MixedLoad(self, driver, driver.long_lived)
        keyspaces = [KeyspaceLoad(self, driver, name) for name in ("east", "west")]
        cluster_id = operator.cluster_id()
        usage = Usage()
        self.addCleanup(usage.print_trends)
        samples = csv.writer(self.enterContext(open(SAMPLES_FILE, "w", 1, "utf-8", newline="")))
        samples.writerow(["seconds", *self.measure(processes)])
        print(f"writing the samples to {SAMPLES_FILE}", flush=True)
        started = time.monotonic()

        def measure_after_recovery():
            workers.wait_for_progress(calls=2)
            for watcher in watchers:
                harness.wait_for(lambda watcher=watcher: watcher.synced_copy() is not None,
                                 "a watcher to be synced")
            sample = self.measure(processes)
            usage.add(sample)
            samples.writerow(round(value, 3)
                             for value in (time.monotonic() - started, *sample.values()))

        with faults.Workers(*bank.workers(), records.step, self.increment, self.write_other_keys,
                            self.use_temporary_keys, self.use_multi_watch, self.use_new_connection,
                            lambda: self.use_new_bus_connections(cluster_id),
                            *mixed.workers(), *(each.step for each in keyspaces),
                            interval_s=0.05) as workers:
            while time.monotonic() - started < DURATION_S or usage.sample_count < FAULTS_MIN:
                driver.run_round(measure_after_recovery)
                operator.check_backups()
                operator.change_credentials()
                print(f"usage after {time.monotonic() - started:.0f} s:")
                usage.print_latest()

        print(f"{len(operator.backup_ids)} backups; calls of each worker: {workers.counts}")
        bank.expect_each_write_counted_once()
        records.expect_scan(Records.KEYS)
        self.expect_copies_to_converge(watchers)
        mixed.verify()
        for keyspace in keyspaces:
            keyspace.verify()
        harness.wait_for(lambda: not driver.call(
            lambda client: client.scan(range={"prefix": b"temporary-"})).items,
                         "the temporary keys to expire")
        operator.expect_backup_to_contain(
            {key: value for key, (value, _) in records.model.items()}, "record/")
        for node in driver.nodes:
            driver.expect_no_crash(node)
        self.assertEqual(usage.growing(), [], "these resources have not leveled off")


class LevelingCheck(unittest.TestCase):
    """Verifies the leveling check with synthetic series that represent one hour."""

    # The typical level of a series, the amplitude of its noise, and a leak per hour that the check
    # must detect.
    PROFILES = {"memory n0 shardhost": (28, 1, 7.5), "memory n0 admin": (16, 2, 6.5),
                "memory n0 gateway": (12, 0.2, 2.5), "descriptors n0 shardhost": (81, 30, 20),
                "descriptors n0 gateway": (57, 8, 7), "log n0": (21, 8, 18),
                "tables n0": (6, 1, 2.5), "snapshots n0": (0, 3, 14),
                "metadata n0": (0.2, 0.02, 0.3), "backups target": (20, 8, 12)}

    def grows(self, name, excess_at):
        """Checks a noisy series that exceeds the typical level by excess_at(hours)."""
        level, noise, _ = self.PROFILES[name]
        rng, usage = random.Random(1), Usage()
        for number in range(1800):
            usage.add({name: level + rng.uniform(0, noise) + excess_at(number / 1800)})
        return bool(usage.growing())

    def test_warm_up_peaks_and_sawtooth_patterns_are_accepted(self):
        for name, (level, noise, _) in self.PROFILES.items():
            self.assertFalse(self.grows(name, lambda t: level * min(4 * t - 1, 0)), name)
            self.assertFalse(self.grows(name, lambda t: 500 * (t > 0.97)), name)
            self.assertFalse(self.grows(name, lambda t: noise * (40 * t % 1)), name)

    def test_one_step_is_accepted_unless_it_is_large(self):
        for minute in range(24, 54, 3):
            for step, expected in ((6, False), (9, True)):
                self.assertEqual(self.grows("memory n0 shardhost",
                                            lambda t: step * (60 * t > minute)), expected, minute)

    def test_a_slow_leak_is_detected_despite_noise(self):
        for name, (_, _, leak) in self.PROFILES.items():
            self.assertTrue(self.grows(name, lambda t: leak * t), name)

    def test_a_leak_that_grows_in_steps_is_detected(self):
        self.assertTrue(self.grows("memory n0 gateway", lambda t: 1.25 * math.floor(4 * t)))

    def test_a_leak_that_starts_late_is_detected(self):
        for name, (_, _, leak) in self.PROFILES.items():
            self.assertTrue(self.grows(name, lambda t: 4 * leak * max(t - 2 / 3, 0)), name)

    def test_too_few_samples_are_rejected(self):
        with self.assertRaises(ValueError):
            leveling.trend([1] * (leveling.SAMPLES_MIN - 1))

    def test_real_leaks_are_detected(self):
        directory = harness.make_directory("leak")
        usage, memory = Usage(), []
        with contextlib.ExitStack() as files:
            for number in range(leveling.SAMPLES_MIN):
                memory.append(random.randbytes(MIB))
                for part, size in (("raft", MIB), ("lsm", MIB // 8), ("fetched", MIB // 2),
                                   ("meta", MIB // 64)):
                    (directory / part).mkdir(exist_ok=True)
                    file = files.enter_context(open(directory / part / str(number), "wb", 0))
                    file.write(memory[-1][:size])
                usage.add(measure_process("test", os.getpid())
                          | measure_data_dir("test", directory))
        self.assertCountEqual(usage.growing(), usage.series)


if __name__ == "__main__":
    network.main()
