"""Load generators and measurements shared by the slow-network tests and benchmark."""

import concurrent.futures
import contextlib
import itertools
import os
import threading
import time

from support import harness, keys, network
from support.cluster import Cluster

MIB = 1 << 20


def snapshot_flags(log_mib):
    """Returns flags that force a node to catch up from snapshots if it has missed more than
    `log_mib` MiB of log entries."""
    return keys.settings(raft__retained_log_bytes=0, raft__entry_cache_bytes=f"{log_mib}MiB")


def wait_for_stable_leaders(nodes, stable_s=10):
    """Waits for leader balancing to finish, which is detected by a period without leader
    changes."""
    count, since = None, None

    def stable():
        nonlocal count, since
        time.sleep(0.5)
        if (current := harness.elections(nodes)) != count:
            count, since = current, time.monotonic()
        return time.monotonic() - since >= stable_s
    harness.wait_for(stable, "the leaders to be stable")


class Requests:
    """Sends requests on a fixed schedule and never retries them. A slow response does not delay
    later requests, so that stalls are fully visible in the percentiles.

    `send` gets the number of a request, and returns None or a description of the error."""

    def __init__(self, send, interval_s):
        self.errors = []
        self.durations_s = []
        self._send = send
        self._interval_s = interval_s

    def _measure(self, number, due):
        if (error := self._send(number)) is not None:
            self.errors.append(error)
        self.durations_s.append(time.monotonic() - due)

    def _schedule(self, stopping):
        started = time.monotonic()
        calls = []
        with concurrent.futures.ThreadPoolExecutor(128) as pool:
            for number in itertools.count():
                due = started + number * self._interval_s
                if stopping.wait(due - time.monotonic()):
                    break
                calls.append(pool.submit(self._measure, number, due))
        for call in calls:
            call.result()

    @contextlib.contextmanager
    def running(self):
        stopping = threading.Event()
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            scheduler = pool.submit(self._schedule, stopping)
            try:
                yield self
            finally:
                stopping.set()
            scheduler.result()

    def percentile_ms(self, percent):
        ordered = sorted(self.durations_s)
        return 1000 * ordered[min(len(ordered) * percent // 100, len(ordered) - 1)]

    def __str__(self):
        return (f"{len(self.errors)} of {len(self.durations_s)} failed, "
                f"p50 {self.percentile_ms(50):.0f} ms, p99 {self.percentile_ms(99):.0f} ms, "
                f"max {self.percentile_ms(100):.0f} ms")


def put_once(node, key, value):
    """Sends one put over HTTP. Returns None or a description of the error."""
    status, body = node.request("PUT", key, value,
                                {"Idempotency-Key": os.urandom(8).hex()})
    return None if status == 200 else f"put through {node.node_id}: {status} {body}"


def run_mixed_size_load(nodes, put, seconds, mbit_per_s):
    """Sends small puts and 1 MiB puts to the nodes round-robin, and returns the two Requests
    objects.

    All large puts write the same key, and are paced so that replicating them to two followers uses
    half of the leader's bandwidth. `put` must have the same signature and return value as
    put_once."""
    value = os.urandom(MIB)
    small = Requests(lambda n: put(nodes[n % len(nodes)], f"small{n}", bytes(256)), 0.05)
    large = Requests(lambda n: put(nodes[n % len(nodes)], "large", value),
                     4 * MIB * 8 / (mbit_per_s * 1e6))
    with small.running(), large.running():
        time.sleep(seconds)
    return small, large


def fill(nodes, put, total_bytes, count):
    """Writes `count` incompressible values, retrying as a client would."""
    def write(number):
        value = os.urandom(total_bytes // count)
        harness.wait_for(lambda: put(nodes[number % len(nodes)], f"fill{number}", value) is None,
                         "a put to succeed")
    harness.concurrently(write, range(count))


class SnapshotUnderLoad:
    """Three NoriKV nodes with limited bandwidth, one of which fetches snapshots under load."""

    # This many values also force etcd, which retains 5,000 log entries, to send a snapshot.
    FILL_COUNT = 8000

    def __init__(self, case, shards=1024):
        self.cluster = Cluster(case, *snapshot_flags(32), shards=shards,
                               network=network.Network(case))
        *self.serving, self.lagging = self.cluster.bootstrap()

    @staticmethod
    def fill_bytes(seconds, mbit_per_s):
        """Returns a number of bytes that two nodes need more than `seconds` to send."""
        return int(2 * (seconds + 10) * mbit_per_s * 1e6 / 8)

    def received_bytes(self):
        return self.lagging.metric("shardhost_snapshot_received_bytes_total")

    def start_snapshots(self, seconds, mbit_per_s):
        """Starts a snapshot transfer that will last at least `seconds`, and returns once it has
        begun."""
        self.lagging.kill()
        fill(self.serving, put_once, self.fill_bytes(seconds, mbit_per_s), self.FILL_COUNT)
        network.limit_bandwidth(*self.cluster.nodes, mbit_per_s=mbit_per_s)
        wait_for_stable_leaders(self.serving)
        self.lagging.start(wait=False)
        wait_for_snapshot(self.lagging)


def wait_for_snapshot(node):
    """Waits until a node that is starting has received the first bytes of a snapshot."""
    harness.wait_for(node.readyz_state, "the shardhost to respond")
    harness.wait_for(lambda: node.metric("shardhost_snapshot_received_bytes_total"),
                     "a snapshot transfer to begin")
