"""Tests that a node stays within its memory limit, and that it reports a limit that is too small.

The long test runs a node with default settings in a real cgroup, and requires root. It loads
NK_LOAD_MIB of data (5 GiB by default), and then runs the mixed benchmark, bursts of large reads
and writes, and a backup. Finally, it kills the node and restarts it in the same cgroup."""

import collections
import contextlib
import http.client
import os
import resource
import socket
import struct
import subprocess
import sys
import time

import grpc

from support import clients, harness, http2
from support.cgroups import Cgroup
from support.cluster import Cluster
from support.keys import status_of

MIB = 1 << 20
LIMIT_BYTES = 512 * MIB
LIMIT_FLAGS = ("--set", f"memory.limit_bytes={LIMIT_BYTES}")
LOAD_MIB = int(os.environ.get("NK_LOAD_MIB", 5 * 1024))
VALUE_BYTES = 4000
BATCH_KEYS = 250
LARGE_VALUE = os.urandom(1_000_000)


def peak_bytes(node):
    """Returns the sum of the highest resident sizes that the node's processes have had."""
    return sum(map(harness.peak_resident_bytes, node.processes()))


def wait_for_release(node):
    """Waits until only idle connections are charged to the gateway's budget."""
    harness.wait_for(lambda: node.metric("gateway_budget_bytes", "gateway") < MIB,
                     "the memory to be released")


class Reader(clients.Assertions):
    def read_burst(self, node, count):
        """Sends `count` concurrent reads of 1 to 3 MB over six connections, and returns the number
        of calls with each status. The keys must have been written by write_large_values()."""
        client = clients.connect(self, node.rpc_address)
        gets = [[{"get": {"key": b"{%d}large" % tag}}] * 3 for tag in range(8)]
        reads = [(method, client.request("Kv", method, fields).SerializeToString())
                 for ops in gets
                 for method, fields in (("Get", ops[0]["get"]), ("Txn", {"ops": ops}),
                                        ("Batch", {"ops": ops}),
                                        ("Scan", {"range": {"prefix": ops[0]["get"]["key"]}}))]
        channels = [clients.connect(self, node.rpc_address).channel for _ in range(6)]
        calls = []
        for number in range(count):
            method, request = reads[number // len(channels) % len(reads)]
            send = channels[number % len(channels)].unary_unary(f"/norikv.v1.Kv/{method}",
                                                                response_deserializer=len)
            calls.append((method, send.future(request, timeout=harness.TIMEOUT_S)))
        self.assertEqual(client.get(key=b"small").value, b"1")
        statuses = collections.Counter()
        for method, call in calls:
            values = 3 if method in ("Txn", "Batch") else 1
            if call.code() != grpc.StatusCode.OK:
                statuses[call.details().split(":")[0]] += 1
            else:
                statuses["OK" if call.result() > values * len(LARGE_VALUE) else "partial"] += 1
        return statuses

    def write_large_values(self, node):
        client = clients.connect(self, node.rpc_address)
        clients.retry(lambda: client.put(key=b"small", value=b"1"))
        for tag in range(8):
            clients.retry(lambda tag=tag: client.put(key=b"{%d}large" % tag, value=LARGE_VALUE))


class Limit(Reader):
    def new_node(self, *flags):
        node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1]), *flags)
        self.addCleanup(node.kill)
        return node

    def expect_within_limit(self, node):
        # A sanitizer multiplies the memory usage.
        if not harness.SANITIZED:
            self.assertLess(peak_bytes(node), LIMIT_BYTES)

    def test_a_limit_that_is_too_small_prevents_startup(self):
        node = self.new_node("--set", "memory.limit_bytes=128MiB").start(wait=False)
        self.assertEqual(node.wait_for_exit(), 78)
        self.assertIn("memory.limit_bytes is too small", node.log_tail())

    def test_explicit_settings_that_exceed_the_limit_cause_one_warning(self):
        node = self.new_node("--total-shards", "8", "--set", "lsm.block_cache_bytes=1GiB",
                             *LIMIT_FLAGS).start()
        warning, = node.log_fields("explicit settings exceed the memory limit; reduce them or "
                                   "raise the limit")
        self.assertEqual(warning["limit_bytes"], LIMIT_BYTES)
        self.assertEqual(node.log_fields("shardhost memory limits")[0]["block_cache_bytes"],
                         1 << 30)
        self.assertEqual(node.series("norikv_memory_limit_bytes", "gateway"), [LIMIT_BYTES] * 4)
        printed = subprocess.run([*node.command(), "--print-config"], capture_output=True,
                                 text=True, check=True)
        self.assertIn("explicit settings exceed the memory limit", printed.stderr)

    def test_a_burst_of_large_reads_waits_for_memory_in_every_node(self):
        nodes = Cluster(self, *LIMIT_FLAGS).bootstrap()
        self.write_large_values(nodes[0])
        self.assertEqual(self.read_burst(nodes[0], 384), {"OK": 384})
        wait_for_release(nodes[0])
        for node in nodes:
            self.expect_within_limit(node)
            self.assertEqual(node.metric("shardhost_dropped_replies_total"), 0)

    def leave_responses_unread(self, node, count, source=None):
        """Sends `count` gets on a new connection that grants no flow control window."""
        connection = http2.Connection(node.rpc_address, source)
        self.addCleanup(connection.close, reset=True)
        connection.send(http2.frame(http2.SETTINGS, 0, 0,
                                    struct.pack(">HI", http2.INITIAL_WINDOW_SIZE, 0)))
        for first in range(0, count, 30):
            connection.send(b"".join(
                http2.call(2 * number + 1, "/norikv.v1.Kv/Get", http2.message(b"\x0a\x01k"))
                for number in range(first, first + 30)))
            connection.wait_for_headers(first + 30)

    def test_unread_responses_do_not_lock_out_other_clients(self):
        # The gateway's budget holds about 2,200 calls.
        node = self.new_node("--total-shards", "8", "--set", "memory.limit_bytes=256MiB").start()
        client = clients.connect(self, node.rpc_address)
        clients.retry(lambda: client.put(key=b"k", value=b"v"))
        for _ in range(4):
            self.leave_responses_unread(node, 720)

        # A client on the same host must wait until the calls count as stalled, but not until they
        # time out.
        harness.wait_for(lambda: status_of(client.get, key=b"k") == "OK", "a get to succeed", 20)

        node.kill()
        client = clients.connect(self, node.start().rpc_address)
        clients.retry(lambda: client.get(key=b"k"))
        for _ in range(96):
            self.leave_responses_unread(node, 30, "127.0.0.2")
        self.assertEqual(client.get(key=b"k").value, b"v")

    def test_stalled_batches_leave_memory_for_other_connections(self):
        node = self.new_node("--total-shards", "8", *LIMIT_FLAGS).start()
        client = clients.connect(self, node.rpc_address)
        for key, size in (b"large", 50_000), (b"small", 10_000):
            clients.retry(lambda key=key, size=size: client.put(key=key, value=bytes(size)))
        large, small = {"get": {"key": b"large"}}, {"get": {"key": b"small"}}

        # The second source stands for a load balancer, whose clients count as one host.
        for source in "127.0.0.1", "127.0.0.2":
            for ops in [large] * 60, [small] * 300 + [large]:
                with self.subTest(source=source, count=len(ops)):
                    self.expect_get_beside_stalled_batches(
                        node, source, client.request("Kv", "Batch", {"ops": ops}))

    def expect_get_beside_stalled_batches(self, node, source, batch):
        with contextlib.ExitStack() as stack:
            def connect(window_bytes):
                connection = http2.Connection(node.rpc_address, source)
                stack.callback(connection.close, reset=True)
                connection.send(http2.frame(
                    http2.SETTINGS, 0, 0,
                    struct.pack(">HI", http2.INITIAL_WINDOW_SIZE, window_bytes)))
                return connection

            for _ in range(3):
                connect(0).send(http2.for_streams(12, lambda stream: http2.call(
                    stream, "/norikv.v1.Kv/Batch", http2.message(batch.SerializeToString()))))
            harness.wait_for(lambda: node.metric("gateway_reads_waiting_for_memory", "gateway"),
                             "reads to wait for memory")
            for _ in range(10):
                reader = connect(65_535)
                reader.send(http2.call(1, "/norikv.v1.Kv/Get", http2.message(b"\x0a\x05large")))
                harness.wait_for(lambda reader=reader: reader.pump() or 50_000 < sum(
                    len(body) for kind, _, _, body in reader.frames if kind == http2.DATA),
                    "the response to a get", 3)
        wait_for_release(node)

    def test_the_limit_bounds_the_number_of_grpc_connections(self):
        _, file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
        node = self.new_node("--total-shards", "8", "--set", "memory.limit_bytes=256MiB").start()
        host, port = node.rpc_address.rsplit(":", 1)
        descriptors = f"/proc/{node.pid('gateway')}/fd"
        initial_count = len(os.listdir(descriptors))
        with contextlib.ExitStack() as stack:
            for _ in range(2000):
                connection = stack.enter_context(
                    socket.create_connection((host, int(port)), timeout=harness.TIMEOUT_S))
                with contextlib.suppress(ConnectionError):
                    connection.sendall(http2.PREFACE + http2.frame(http2.SETTINGS, 0, 0))
                    connection.recv(1)
            # Each connection has three descriptors.
            count = (len(os.listdir(descriptors)) - initial_count) / 3
            self.assertGreater(count, 1000)
            self.assertLess(count * 32 * 1024, node.metric("gateway_budget_limit_bytes", "gateway"))

            # The gateway closes connections without calls to make space for a new client.
            client = clients.connect(self, node.rpc_address)
            clients.retry(lambda: client.put(key=b"k", value=b"v"))

    def test_http_responses_wait_for_memory(self):
        node = self.new_node("--total-shards", "8", "--set", "limits.request_timeout_ms=60000",
                             *LIMIT_FLAGS).start()
        self.write_large_values(node)
        body = b'{"ops": [%s]}' % b", ".join([b'{"get": {"key": "{0}large"}}'] * 4)

        def read(_):
            connection = http.client.HTTPConnection(node.http_address(), timeout=harness.TIMEOUT_S)
            with contextlib.closing(connection):
                connection.request("POST", "/txn", body)
                response = connection.getresponse()
                return response.status, len(response.read()) > 4 * len(LARGE_VALUE)
        self.assertEqual(set(harness.concurrently(read, range(48), threads=48)), {(200, True)})
        self.assertGreater(node.metric("shardhost_withheld_replies_total"), 0)
        wait_for_release(node)
        self.expect_within_limit(node)

    def test_unread_http_responses_do_not_displace_the_response_to_a_write(self):
        node = self.new_node("--total-shards", "8", *LIMIT_FLAGS).start()
        client = clients.connect(self, node.rpc_address)
        clients.retry(lambda: client.put(key=b"{0}zeros", value=bytes(1_000_000)))
        body = b'{"ops": [{"put": {"key": "{0}x", "value": ""}}, {"get": {"key": "{0}zeros"}}]}'

        # Each response has 6 MB of JSON, and is read only after all others have arrived.
        responses = []
        for _ in range(10):
            connection = http.client.HTTPConnection(node.http_address(), timeout=harness.TIMEOUT_S)
            self.addCleanup(connection.close)
            connection.request("POST", "/batch", body)
            responses.append(connection.getresponse())
        for response in responses:
            self.assertEqual((response.status, response.read().count(b"\\u0000")), (200, 1_000_000))


@harness.long_only("memory-limit")
class RealLimit(Reader):
    def new_node(self, limit_bytes):
        self.cgroup = Cgroup(self, limit_bytes)
        node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1]))
        node.wrapper = self.cgroup.wrapper
        self.addCleanup(node.kill)
        return node

    def finish_phase(self, node, name):
        usage = ", ".join(f"{program} {harness.resident_bytes(pid) // MIB}"
                          for pid, program in node.processes().items())
        print(f"{name}: {time.monotonic() - self.started:.0f} s; sum of peaks "
              f"{peak_bytes(node) // MIB} MiB; resident MiB: {usage}", flush=True)
        self.assertEqual(self.cgroup.kills(), 0)

    def load(self, node):
        """Writes incompressible values, and reads earlier ones to keep the block cache full."""
        client = clients.connect(self, node.rpc_address)

        def write_batch(number):
            ops = [{"put": {"key": b"load/%d/%d" % (number, i), "value": os.urandom(VALUE_BYTES)}}
                   for i in range(BATCH_KEYS)]
            harness.wait_for(lambda: not clients.retry(lambda: client.batch(ops=ops)).failed_count,
                             "a batch to succeed")
            clients.retry(lambda: client.batch(ops=[
                {"get": {"key": b"load/%d/%d" % (number // 2, i)}} for i in range(BATCH_KEYS)]))
            self.assertEqual(self.cgroup.kills(), 0)
        harness.concurrently(write_batch, range(LOAD_MIB * MIB // (VALUE_BYTES * BATCH_KEYS)),
                             threads=4)

    def test_a_cgroup_that_is_too_small_prevents_startup(self):
        node = self.new_node(128 * MIB).start(wait=False)
        self.assertEqual(node.wait_for_exit(), 78)
        self.assertIn("128 MiB are available, but a node", node.log_tail())

    def test_a_node_with_default_settings_is_not_killed(self):
        node = self.new_node(LIMIT_BYTES).start()
        self.started = time.monotonic()
        self.assertEqual(node.log_fields("memory budget")[0]["limit_bytes"], LIMIT_BYTES)
        self.write_large_values(node)
        self.finish_phase(node, "start")
        self.load(node)
        self.finish_phase(node, f"load of {LOAD_MIB} MiB")

        mixed = subprocess.run([sys.executable, "-B", harness.SOURCE / "tests/bench/mixed",
                                "--endpoint", node.rpc_address, "--only", "together",
                                "--seconds", str(max(5, min(60, LOAD_MIB // 80)))], check=False)
        self.finish_phase(node, "mixed benchmark")

        statuses = self.read_burst(node, 1500)
        self.finish_phase(node, f"burst of reads {dict(statuses)}")
        self.assertLessEqual(set(statuses), {"OK", "OVERLOADED"})

        writers = [clients.connect(self, node.rpc_address) for _ in range(6)]
        put = writers[0].request("Kv", "Put", {"key": b"burst", "value": LARGE_VALUE})
        calls = [writer.method("Kv", "Put").future(put, timeout=harness.TIMEOUT_S)
                 for writer in writers * 100]
        statuses = collections.Counter(call.code().name for call in calls)
        self.finish_phase(node, f"burst of writes {dict(statuses)}")

        backup = node.ctl("backup", "create")
        self.finish_phase(node, "backup")
        self.assertEqual(backup.returncode, 0, backup.stderr)

        node.kill()
        self.assertEqual(len(node.start().value_of("load%2F0%2F0")), VALUE_BYTES)
        self.finish_phase(node, "restart")
        self.assertEqual(mixed.returncode, 0, "the mixed benchmark failed")


if __name__ == "__main__":
    harness.main()
