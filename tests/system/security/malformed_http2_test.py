"""Tests the gateway against misbehaving HTTP/2 clients that send partial requests, never read their
streams, declare false lengths or try to exhaust memory. Each such client must receive the
appropriate status, and other clients must be unaffected."""

import contextlib
import http.client
import os
import resource
import select
import signal
import socket
import struct
import time
import unittest

import grpc

from support import clients, harness, tsan
from support.http2 import (ACK, CANCEL, CONTINUATION, DATA, DEADLINE_EXCEEDED, END_HEADERS,
                           END_STREAM, HEADERS, HEALTH_WATCH, INITIAL_WINDOW_SIZE, INVALID_ARGUMENT,
                           OK, PING, PREFACE, PUT, REFLECTION, RESOURCE_EXHAUSTED, RST_STREAM,
                           SETTINGS, UNAVAILABLE, UNIMPLEMENTED, VALID_PUT, WATCH, WINDOW_UPDATE,
                           Connection, call, for_streams, frame, headers, literal, message,
                           open_stream, wait_until_read)

REQUEST_MAX = 2 << 20
# An upper bound on the gateway's budget, given the memory limit of its node.
MEMORY_MAX = 256 << 20
# An allowance for the gateway's other memory, allocator caches and sanitizer overhead.
MEMORY_OVERHEAD = 1 << 30
# ThreadSanitizer adds two bytes of shadow memory to every byte.
RESIDENT_FACTOR = 3 if tsan.is_used(harness.BUILD) else 1

# Each entry holds the bytes to send on a new connection and the expected status of stream 1, or
# None if no status is expected.
SESSIONS = {
    "headers only": (open_stream(1, PUT), None),
    "partial message": (call(1, PUT, message(VALID_PUT)[:7], end=False), None),
    "END_STREAM in a message": (call(1, PUT, message(VALID_PUT)[:7]), INVALID_ARGUMENT),
    "END_STREAM with no message": (frame(HEADERS, END_HEADERS | END_STREAM, 1, headers(PUT)),
                                   INVALID_ARGUMENT),
    "length of 4 GiB": (call(1, PUT, message(b"x", length=2**32 - 1)), INVALID_ARGUMENT),
    "length above the limit": (call(1, PUT, message(b"x" * 16000, length=REQUEST_MAX + 1),
                                    end=False), None),
    "compressed message": (open_stream(1, PUT, grpc_encoding=b"gzip")
                           + frame(DATA, END_STREAM, 1, message(b"x" * 20, compressed=1)),
                           UNIMPLEMENTED),
    "oversized headers": (open_stream(1, PUT, x_large=b"x" * 40000)
                          + frame(DATA, END_STREAM, 1, message(VALID_PUT)),
                          RESOURCE_EXHAUSTED),
    "unterminated headers": (frame(HEADERS, 0, 1, headers(PUT))
                             + frame(CONTINUATION, 0, 1, literal(b"x", b"y" * 16000)) * 50, None),
    "binary path": (open_stream(1, PUT).replace(b"Kv", b"\xff\x01"), UNIMPLEMENTED),
    "non-numeric deadline": (open_stream(1, PUT, grpc_timeout=b"soon")
                             + frame(DATA, END_STREAM, 1, message(VALID_PUT)), OK),
    "expired deadline": (open_stream(1, PUT, grpc_timeout=b"0n")
                         + frame(DATA, END_STREAM, 1, message(VALID_PUT)),
                         DEADLINE_EXCEEDED),
    "immediate reset": (call(1, PUT, message(VALID_PUT)) + frame(RST_STREAM, 0, 1, CANCEL), None),
    "reset in a message": (call(1, PUT, message(VALID_PUT)[:6], end=False)
                           + frame(RST_STREAM, 0, 1, CANCEL), None),
    "many resets": (for_streams(3000, lambda stream: call(stream, PUT, message(VALID_PUT))
                                + frame(RST_STREAM, 0, stream, CANCEL)), None),
    "many partial messages": (for_streams(1500, lambda stream: call(
        stream, PUT, message(VALID_PUT)[:6], end=False)), None),
    "unread watches": (frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, 0))
                       + for_streams(500, lambda stream: call(stream, WATCH, message(b""))),
                       None),
    "health watches": (for_streams(500, lambda stream: call(stream, HEALTH_WATCH, message(b""))),
                       None),
    "idle reflection streams": (for_streams(500, lambda stream: open_stream(stream, REFLECTION)),
                                None),
    "partial reflection request": (call(1, REFLECTION, message(b"\x22\x01x")[:6]), OK),
    "empty reflection request": (call(1, REFLECTION, message(b""), end=False), INVALID_ARGUMENT),
    "malformed reflection request": (call(1, REFLECTION, message(b"\xff\xff"), end=False),
                                     INVALID_ARGUMENT),
    "invalid UTF-8 in reflection": (call(1, REFLECTION, message(b"\x22\x02\xff\xfe"), end=False),
                                    INVALID_ARGUMENT),
    "long reflection request": (call(1, REFLECTION, message(
        b"\x22\xe0\x5d" + b"a" * 12000)), OK),
    "unread reflection responses": (open_stream(1, REFLECTION)
                                    + frame(DATA, 0, 1, message(b"\x3a\x01*") * 2000), None),
    "even stream ID": (open_stream(2, PUT), None),
    "DATA on an idle stream": (frame(DATA, 0, 77, b"x"), None),
    "pings": (frame(PING, 0, 0, b"12345678") * 2000, None),
    "settings": (frame(SETTINGS, 0, 0) * 2000, None),
    "frame of 16 MiB": (b"\xff\xff\xff\0\0\0\0\0\1", None),
    "garbage": (bytes(range(256)) * 8, None),
}


class MemoryHog(Connection):
    """Starts requests close to the maximum size and sends as much as flow control allows, but never
    completes them."""

    CHUNK_BYTES = 16000

    def __init__(self, address, streams):
        super().__init__(address)
        settings = dict(struct.iter_unpack(">HI", self.settings))
        self.connection_window = 65535
        self.initial_window = settings.get(INITIAL_WINDOW_SIZE, 65535)
        self.streams = range(1, 2 * streams, 2)
        self.windows = dict.fromkeys(self.streams, self.initial_window)
        self.remaining = dict.fromkeys(self.streams, REQUEST_MAX - 100)
        self.rejected = set()
        for stream in self.streams:
            self.unsent += open_stream(stream, PUT)

    def step(self):
        self.pump()
        for kind, flags, stream, body in self.frames:
            self.handle_frame(kind, flags, stream, body)
        self.frames.clear()
        for stream in self.streams:
            if len(self.unsent) > 1 << 20 or self.connection_window < self.CHUNK_BYTES:
                break
            if (self.windows[stream] >= self.CHUNK_BYTES and stream not in self.rejected
                    and self.remaining[stream] > self.CHUNK_BYTES):
                chunk = b"x" * self.CHUNK_BYTES
                if self.remaining[stream] == REQUEST_MAX - 100:
                    chunk = message(chunk[5:], length=REQUEST_MAX - 100)
                self.unsent += frame(DATA, 0, stream, chunk)
                self.connection_window -= self.CHUNK_BYTES
                self.windows[stream] -= self.CHUNK_BYTES
                self.remaining[stream] -= self.CHUNK_BYTES

    def handle_frame(self, kind, flags, stream, body):
        if kind == WINDOW_UPDATE and stream == 0:
            self.connection_window += int.from_bytes(body, "big")
        elif kind == WINDOW_UPDATE:
            self.windows[stream] += int.from_bytes(body, "big")
        elif kind == RST_STREAM:
            self.rejected.add(stream)
        elif kind == SETTINGS and not flags & ACK:
            for number, value in struct.iter_unpack(">HI", body):
                if number == INITIAL_WINDOW_SIZE:
                    for each in self.windows:
                        self.windows[each] += value - self.initial_window
                    self.initial_window = value
            self.unsent += frame(SETTINGS, ACK, 0)
        elif kind == PING and not flags & ACK:
            self.unsent += frame(PING, ACK, 0, body)


class MisbehavingClients(harness.NodeTest):
    flags = ("--total-shards", "8", "--set", "memory.limit_bytes=1GiB")
    keep_ports = True

    def setUp(self):
        self.client = clients.connect(self, self.node.rpc_address)
        self.client.put(key=b"a", value=b"1")
        self.gateway = self.node.pid("gateway")

    def expect_service(self):
        self.assertEqual(self.client.get(key=b"a").value, b"1")
        self.assertEqual(self.node.pid("gateway"), self.gateway, "the gateway was restarted")

    def connection(self, source=None):
        connection = Connection(self.node.rpc_address, source)
        self.addCleanup(connection.socket.close)
        return connection

    def test_each_session_gets_the_expected_status_and_service_continues(self):
        for number, (description, (sent, status)) in enumerate(SESSIONS.items()):
            with self.subTest(description):
                connection = self.connection()
                connection.send(sent)
                if status is None:
                    connection.sync()
                else:
                    self.assertEqual(connection.status(1), status)
                self.expect_service()
                connection.close(reset=number % 2 == 0)
        self.expect_service()

    def test_incomplete_requests_use_bounded_memory(self):
        # Without a limit, these requests would use 3 GiB.
        hogs = [MemoryHog(self.node.rpc_address, 250) for _ in range(6)]
        for hog in hogs:
            self.addCleanup(hog.socket.close)
        peak = 0
        rejected = 0
        deadline = time.monotonic() + harness.TIMEOUT_S
        while rejected < 100:
            self.assertLess(time.monotonic(), deadline, "too few streams were rejected")
            select.select([hog.socket for hog in hogs], [], [], 0.05)
            for hog in hogs:
                hog.step()
            rejected = sum(len(hog.rejected) for hog in hogs)
            peak = max(peak, harness.resident_bytes(self.gateway))
            self.assertLess(peak, RESIDENT_FACTOR * MEMORY_MAX + MEMORY_OVERHEAD)
        harness.wait_for(self.is_serving, "other clients to be served")
        for hog in hogs:
            hog.close(reset=False)
        self.wait_for_release()
        self.expect_service()

    def leave_unread(self, source, method, request, count):
        """Makes calls on a new connection whose flow control window admits no response data."""
        connection = self.connection(source)
        connection.send(frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, 0)))
        body = message(self.client.request("Kv", method, request).SerializeToString())
        for stream in range(1, 2 * count, 2):
            connection.send(call(stream, f"/norikv.v1.Kv/{method}", body))
        return connection

    def budget_bytes(self):
        return self.node.metric("gateway_budget_bytes", "gateway")

    def wait_for_release(self):
        """Waits until only a few idle connections are charged."""
        harness.wait_for(lambda: self.budget_bytes() < 1 << 19, "the memory to be released")

    def test_unread_responses_are_limited_and_do_not_block_other_clients(self):
        get = {"key": b"big"}
        self.client.put(**get, value=bytes(1 << 20))
        slow = self.leave_unread("127.0.0.2", "Get", get, 1)
        hogs = [self.leave_unread("127.0.0.2", "Get", get, 400),
                self.leave_unread(None, "Batch", {"ops": [{"get": get}] * 3}, 200)]

        # The reads that do not fit wait until the default timeout, and other clients are served.
        harness.wait_for(lambda: hogs[0].pump() or any(
            kind == HEADERS and b"OVERLOADED" in body for kind, _, _, body in hogs[0].frames),
            "a read to be rejected")
        self.assertLess(self.budget_bytes(),
                        self.node.metric("gateway_budget_limit_bytes", "gateway"))
        self.assertEqual(len(self.client.get(**get).value), 1 << 20)
        slow.send(b"".join(frame(WINDOW_UPDATE, 0, stream, struct.pack(">I", 2 << 20))
                           for stream in (0, 1)))
        self.assertEqual(slow.status(1), OK)
        for hog in hogs:
            hog.sync()
            self.assertTrue(hog.open)
            hog.close(reset=False)
        self.wait_for_release()
        self.expect_service()

    def is_serving(self):
        """Returns whether a get succeeds. Under memory pressure, any stream may be reset."""
        try:
            return self.client.get(key=b"a", timeout=10).value == b"1"
        except grpc.RpcError:
            return False

    def test_a_call_whose_message_arrives_during_shutdown_is_retryable(self):
        """By default, gRPC would fail the call with CANCELLED, which clients do not retry."""
        elapsed_s = 1.0
        # The gateway waits at most 250 ms, so repeat the attempt if the machine was too slow.
        while elapsed_s > 0.2:
            harness.wait_for(self.is_serving, "a gateway")
            connection = self.connection()
            connection.send(open_stream(1, PUT))
            connection.sync()
            stopped = time.monotonic()
            os.kill(self.node.pid("gateway"), signal.SIGTERM)
            while time.monotonic() < stopped + 0.1 and not connection.received_goaway():
                time.sleep(0.001)
            connection.send(frame(DATA, END_STREAM, 1, message(VALID_PUT)))
            elapsed_s = time.monotonic() - stopped
        self.assertEqual(connection.status(1), UNAVAILABLE)
        # The next test needs a running gateway.
        self.node.wait_ready()

    def test_a_response_that_is_being_sent_survives_a_shutdown(self):
        self.client.put(key=b"big", value=bytes(20000))
        slow = self.leave_unread(None, "Get", {"key": b"big"}, 1)
        slow.wait_for_headers(1)
        os.kill(self.gateway, signal.SIGTERM)
        harness.wait_for(slow.received_goaway, "the shutdown to begin")
        slow.send(b"".join(frame(WINDOW_UPDATE, 0, stream, struct.pack(">I", 2 << 20))
                           for stream in (0, 1)))
        self.assertEqual(slow.status(1), OK)
        harness.wait_for(self.is_serving, "a new gateway")
        self.node.wait_ready()

    def test_a_shutdown_does_not_wait_for_misbehaving_clients(self):
        """Shutdown completes regardless of open connections and partial requests."""
        connections = []
        for sent, _ in SESSIONS.values():
            connection = self.connection()
            connection.send(sent)
            connections.append(connection)
        self.assertEqual(self.node.stop(), 0)
        for connection in connections:
            harness.wait_for(lambda connection=connection: connection.pump() or not connection.open,
                             "the connection to close")
            connection.close(reset=False)
        self.node.start()


class DescriptorExhaustion(unittest.TestCase):
    """Tests clients that open more connections than the gateway's descriptor limit allows."""

    def setUp(self):
        self.node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1]),
                                 "--total-shards", "64")
        self.addCleanup(self.node.kill)
        command = self.node.command()
        self.node.command = lambda: ["prlimit", "--nofile=256", "--", *command]
        self.node.start()
        self.gateway = self.node.pid("gateway")

    def expect_service(self, name):
        """Checks that new connections to both ports can access a previously unused shard."""
        with clients.channel(self.node.rpc_address) as channel:
            grpc.channel_ready_future(channel).result(harness.TIMEOUT_S)
            client = clients.StubClient(channel)
            client.put(key=name, value=b"1")
            self.assertEqual(client.get(key=name).value, b"1")
        path = f"/kv/{name.decode()}"
        self.assertEqual(self.node.http("gateway", "GET", path).body, b"1")
        readiness = self.node.http("gateway", "GET", "/readyz")
        self.assertEqual(readiness.status, 200, readiness.body)
        self.assertEqual(self.node.pid("gateway"), self.gateway, "the gateway was restarted")

    def connect(self, address, count, sent):
        host, port = address.rsplit(":", 1)
        connections = []
        for _ in range(count):
            connections.append(socket.create_connection((host, int(port)),
                                                        timeout=harness.TIMEOUT_S))
            self.addCleanup(connections[-1].close)
            with contextlib.suppress(ConnectionError):
                connections[-1].sendall(sent)
        return connections

    def test_both_ports_respond_during_and_after_a_connection_flood(self):
        idle = PREFACE + frame(SETTINGS, 0, 0) + frame(SETTINGS, ACK, 0)
        for number, sent in enumerate((b"", PREFACE[:10], idle)):
            with self.subTest(sent):
                held = self.connect(self.node.rpc_address, 300, sent)
                held += self.connect(self.node.http_address(), 300, b"GET /he"[:number])

                # A connection that is accepted later could displace a client on probation.
                for address in (self.node.rpc_address, self.node.http_address()):
                    wait_until_read(address)
                self.expect_service(b"held%d" % number)
                for connection in held:
                    connection.close()
                self.expect_service(b"free%d" % number)

    def test_idle_connections_remain_open_after_a_flood_has_ended(self):
        def metric(name):
            return int(self.node.metric(name, "gateway"))

        handshake = PREFACE + frame(SETTINGS, 0, 0) + frame(SETTINGS, ACK, 0)
        *flood, active = self.connect(self.node.rpc_address, metric("gateway_connections_limit"),
                                      handshake)
        active.recv(1)
        for connection in flood:
            connection.close()
        # The second connection is the one that reads the metric.
        harness.wait_for(lambda: metric("gateway_connections") == 2, "the flood to end")
        idle, = self.connect(self.node.rpc_address, 1, handshake)
        idle.settimeout(0.2)

        # A connection would count as stalled after one second.
        for _ in range(20):
            active.sendall(frame(WINDOW_UPDATE, 0, 0, (1).to_bytes(4, "big")))
            with contextlib.suppress(socket.timeout):
                self.assertNotEqual(idle.recv(4096), b"", "the idle connection was closed")

    def test_ports_that_cannot_accept_are_not_ready_and_recover(self):
        """Lowers the descriptor limit below the number of descriptors that are already open."""
        host, port = self.node.http_address().rsplit(":", 1)
        monitor = http.client.HTTPConnection(host, int(port), timeout=harness.TIMEOUT_S)
        self.addCleanup(monitor.close)

        def ready():
            monitor.request("GET", "/readyz")
            return monitor.getresponse().read().decode().strip()

        self.assertEqual(ready(), "ok")
        _, hard_limit = resource.prlimit(self.gateway, resource.RLIMIT_NOFILE)
        resource.prlimit(self.gateway, resource.RLIMIT_NOFILE, (3, hard_limit))
        self.connect(self.node.rpc_address, 3, b"")
        harness.wait_for(lambda: ready() == "grpc-port", "/readyz to report the gRPC port")
        resource.prlimit(self.gateway, resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        harness.wait_for(lambda: ready() == "ok", "the port to recover")
        self.expect_service(b"later")


if __name__ == "__main__":
    harness.main()
