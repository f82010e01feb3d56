"""Checks that memory usage is stable under a mixed load and when clients abandon connections,
including in the middle of a request.

Write buffers, caches and idempotency records are configured with small limits and are filled
before the first measurement, so any later growth indicates a leak."""

import os
import random
import resource
import socket
import threading
import time
import unittest

import grpc

from support import clients, harness, http2

# The minimum duration of the measured load.
SOAK_SECONDS = 600 if harness.LONG else 0
# The number of connections to abandon in each round.
CONNECTIONS = 10000 if harness.LONG else 1000
THREADS = 4
# The number of requests in one round of load, summed over all threads.
REQUESTS = 20000
KEYS = 2000
VALUE_BYTES = 512
GROWTH_BYTES_MAX = 12 << 20
# The number of connections that are open at the same time.
MAX_OPEN = 200
# The number of warm-up rounds of connections before memory usage is measured.
WARMUP_ROUNDS = 3

FLAGS = ("--total-shards", "8", "--set", "limits.idempotency_ttl_ms=100",
         "--set", "lsm.memtable_bytes=256KiB", "--set", "lsm.write_buffer_total_bytes=2MiB",
         "--set", "lsm.block_cache_bytes=4MiB", "--set", "raft.segment_bytes=4MiB",
         "--set", "watch.history_bytes=1MiB", "--log-level", "warn")
# AddressSanitizer holds freed memory in a quarantine. Keep the quarantine small so that it fills up
# during the first round.
ENVIRONMENT = {"ASAN_OPTIONS": "quarantine_size_mb=1:thread_local_quarantine_size_kb=64:"
                               + os.environ.get("ASAN_OPTIONS", "")}


def open_files(pid):
    return len(os.listdir(f"/proc/{pid}/fd"))


class Memory(unittest.TestCase):
    def setUp(self):
        self.node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1]), *FLAGS,
                                 keep_ports=True, environment=ENVIRONMENT)
        self.addCleanup(self.node.kill)
        self.node.start()
        self.pids = {role: self.node.pid(role) for role in harness.ROLES}
        self.pids["server"] = self.node.process.pid

    def measure(self, measure_process):
        return {role: measure_process(pid) for role, pid in self.pids.items()}

    def expect_stable(self, before, after):
        grown = {role: after[role] - before[role] for role in before}
        print("resident MiB before, after: " + ", ".join(
            f"{role} {before[role] / 2**20:.1f} {after[role] / 2**20:.1f}" for role in before),
            flush=True)
        for role, growth in grown.items():
            self.assertLess(growth, GROWTH_BYTES_MAX, f"{role} grew by {growth} bytes: {grown}")
        self.assertEqual({role: self.node.pid(role) for role in harness.ROLES},
                         {role: self.pids[role] for role in harness.ROLES}, "a process restarted")

    def load(self, until):
        """Sends mixed requests from several threads. Each thread stops when until(n) is true, where
        n is the number of requests that it has sent."""
        problems = []

        def work(number):
            rng = random.Random(number)
            with clients.channel(self.node.rpc_address) as channel:
                client = clients.StubClient(channel)
                serial = 0
                while not until(serial):
                    try:
                        self.request(client, rng, f"{number}/{serial}")
                    except grpc.RpcError as error:
                        problems.append(f"{error.code()} {error.details()}")
                        return
                    serial += 1

        threads = [threading.Thread(target=work, args=(number,)) for number in range(THREADS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.assertEqual(problems, [])

    @staticmethod
    def request(client, rng, unique):
        key = b"key-%d" % rng.randrange(KEYS)
        kind = rng.randrange(20)
        if kind < 8:
            client.put(key=key, value=rng.randbytes(VALUE_BYTES))
        elif kind < 10:
            client.put(key=key, value=rng.randbytes(VALUE_BYTES), idempotency_key=unique)
        elif kind < 11:
            client.put(key=key, value=b"short-lived", ttl_ms=100)
        elif kind < 12:
            client.delete(key=key)
        elif kind < 13:
            call = client.method("Kv", "Get").future(client.request("Kv", "Get", {"key": key}))
            call.cancel()
        else:
            client.get(key=key, consistency=rng.choice(("", "linearizable", "stale_ok")))

    def test_memory_is_stable_under_mixed_load(self):
        # Warm up until all buffers and caches have reached their limits.
        for _ in range(2):
            self.load(lambda serial: serial >= REQUESTS // THREADS)
        before = self.measure(harness.resident_bytes)
        deadline = time.monotonic() + SOAK_SECONDS
        self.load(lambda serial: serial >= REQUESTS // THREADS and time.monotonic() >= deadline)
        self.expect_stable(before, self.measure(harness.resident_bytes))

    def test_abandoned_connections_do_not_leak(self):
        """Checks that memory usage stops growing after the warm-up rounds.

        The warm-up fills the allocator's cache for each gRPC thread. It takes several rounds
        because connections are assigned to threads unpredictably. Usage has been observed to grow
        from 34 to 50 MiB between rounds and then to stay at or below 50 MiB."""
        for _ in range(WARMUP_ROUNDS):
            self.abandon(CONNECTIONS)
            self.wait_closed()
        before = self.measure(harness.resident_bytes)
        self.abandon(CONNECTIONS)
        self.wait_closed()
        self.expect_stable(before, self.measure(harness.resident_bytes))
        with clients.channel(self.node.rpc_address) as channel:
            client = clients.StubClient(channel)
            client.put(key=b"a", value=b"1")
            self.assertEqual(client.get(key=b"a").value, b"1")

    def wait_closed(self):
        """Waits until every process has closed the connections that its clients abandoned."""
        harness.wait_for(lambda: max(self.measure(open_files).values()) < MAX_OPEN // 2,
                         "the connections to be closed")

    def abandon(self, count):
        """Opens and abandons `count` connections in various protocol states, MAX_OPEN at a time.
        Half of the connections are closed with a TCP reset."""
        targets = [("grpc", self.node.rpc_address)]
        targets += [("http", self.node.http_address(role)) for role in harness.ROLES]
        prefixes = {
            "http": (b"", b"GET", b"GET /health HTTP/1.1\r\nHost: [::1]\r\n", b"\0" * 100,
                     b"PUT /kv/a HTTP/1.1\r\nHost: [::1]\r\nContent-Length: 1000\r\n\r\nhalf",
                     b"PUT /kv/a HTTP/1.1\r\nHost: [::1]\r\nTransfer-Encoding: chunked\r\n\r\n"
                     b"ffff\r\n",
                     b"GET /metrics HTTP/1.1\r\nHost: [::1]\r\n\r\n"),
            "grpc": (b"", b"PRI", http2.PREFACE, http2.PREFACE + b"\0\0\0\4\0\0\0\0\0",
                     http2.PREFACE + b"\0\0\0\4\0\0\0\0\0\0\0\x20\1\4\0\0\0\1half",
                     b"GET / HTTP/1.1\r\n\r\n"),
        }
        rng = random.Random(count)
        connections = []
        for number in range(count):
            kind, address = targets[number % len(targets)]
            host, port = address.rsplit(":", 1)
            connection = socket.create_connection((host, int(port)), timeout=60)
            connection.sendall(rng.choice(prefixes[kind]))
            connections.append(connection)
            if len(connections) == MAX_OPEN:
                self.close_all(connections)
        self.close_all(connections)

    @staticmethod
    def close_all(connections):
        for number, connection in enumerate(connections):
            if number % 2 == 0:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            connection.close()
        connections.clear()


if __name__ == "__main__":
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    harness.main()
