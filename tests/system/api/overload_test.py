"""Tests admission control. Most tests freeze the shardhost to keep requests in flight."""

import contextlib
import itertools
import pathlib
import time
import unittest

import grpc

from support import clients, harness, http2
from support.keys import Keys

Code = grpc.StatusCode
SHORTEST_PAUSE_S = 0.25
LARGE_BATCH = {"ops": [{"get": {"key": b"%d" % i}} for i in range(1000)]}


def start_calls(client, method, fields, count):
    request = client.request("Kv", method, fields)
    return [client.method("Kv", method).future(request, timeout=600) for _ in range(count)]


def canceled_calls(streams):
    """Returns the frames that open and cancel the streams. All but the first stream refer to the
    HPACK table, so that even gRPC's first read of 8 KiB contains enough calls for a pause."""
    fields = http2.header_fields(http2.PUT)
    first = b"".join(http2.literal(name, value, indexed=True) for name, value in fields.items())
    # The newest entry has index 62 (RFC 7541, section 2.3.3).
    others = bytes(0x80 | index for index in reversed(range(62, 62 + len(fields))))
    return b"".join(http2.frame(http2.HEADERS, http2.END_HEADERS, stream, block)
                    + http2.frame(http2.RST_STREAM, 0, stream, http2.CANCEL)
                    for stream, block in zip(streams, itertools.chain([first],
                                                                      itertools.repeat(others))))


def count_full_sockets(address):
    """Returns the number of sockets on the port of `address` that have 32 KiB of unread data."""
    return sum(each.unread_bytes >= 32 * 1024 for each in http2.server_sockets(address))


def link_target(path):
    """Returns the target of a symbolic link, or None if the link no longer exists."""
    with contextlib.suppress(FileNotFoundError):
        return str(path.readlink())
    return None


class Admission(unittest.TestCase):
    def setUp(self):
        self.node = harness.Node(harness.make_directory(self._testMethodName),
                                 "--total-shards", "2").start()
        self.addCleanup(self.node.stop)
        self.client = self.connect()
        self.client.put(key=b"key", value=b"value")

    def connect(self):
        return clients.connect(self, self.node.rpc_address)

    def metric(self, name):
        return self.node.metric(f"gateway_{name}", "gateway")

    def wait_for_waiting(self, count):
        harness.wait_for(lambda: self.metric("admission_waiting_requests") == count,
                         f"{count} waiting requests")

    def wait_for_inflight(self, count):
        """Allows for one more request, because the metric includes the gateway's probe."""
        harness.wait_for(lambda: self.metric("inflight_requests") in (count, count + 1),
                         f"{count} requests in flight")

    def test_batches_of_one_connection_do_not_exhaust_the_gateway(self):
        with self.node.paused("shardhost"):
            calls = start_calls(self.client, "Batch", LARGE_BATCH, 20)
            self.wait_for_waiting(18)
            calls += start_calls(self.connect(), "Batch", LARGE_BATCH, 1)
            self.wait_for_inflight(3000)
        self.assertEqual([call.result().failed_count for call in calls], [0] * 21)

    def test_batches_of_many_connections_leave_capacity_for_a_light_client(self):
        with self.node.paused("shardhost"):
            calls = [call for _ in range(9)
                     for call in start_calls(self.connect(), "Batch", LARGE_BATCH, 2)]
            harness.wait_for(lambda: self.metric("inflight_requests") >= 14000
                             and sum(call.done() for call in calls) == 4, "four rejections")
            gets = start_calls(self.client, "Get", {"key": b"key"}, 10)
            self.wait_for_inflight(14010)
        self.assertEqual({call.code() for call in gets}, {Code.OK})
        self.assertCountEqual([call.code() for call in calls],
                              [Code.OK] * 14 + [Code.RESOURCE_EXHAUSTED] * 4)

    def test_a_batch_that_is_canceled_while_waiting_has_no_effect(self):
        with self.node.paused("shardhost"):
            calls = start_calls(self.client, "Batch", LARGE_BATCH, 3)
            self.wait_for_waiting(1)
            [delete] = start_calls(self.client, "Batch", {"ops": [{"delete": {"key": b"key"}}]}, 1)
            self.wait_for_waiting(2)
            delete.cancel()
            self.wait_for_waiting(1)
        self.assertEqual([call.code() for call in calls], [Code.OK] * 3)
        self.assertEqual(self.client.get(key=b"key").value, b"value")

    def test_a_call_that_would_miss_its_deadline_is_rejected(self):
        # These gets raise the average latency to at least one second.
        with self.node.paused("shardhost"):
            calls = start_calls(self.client, "Get", {"key": b"key"}, 300)
            self.wait_for_inflight(300)
            self.assertRaises(grpc.RpcError, self.client.get, key=b"key", timeout=1)
        self.assertEqual({call.code() for call in calls}, {Code.OK})

        with self.node.paused("shardhost"):
            calls = start_calls(self.client, "Get", {"key": b"key"}, 40)
            self.wait_for_inflight(40)
            with self.assertRaises(grpc.RpcError) as raised:
                self.client.get(key=b"key", timeout=5)
        self.assertEqual(raised.exception.code(), Code.RESOURCE_EXHAUSTED)
        self.assertRegex(raised.exception.details(), "^OVERLOADED: .* deadline")
        self.assertEqual(self.metric("admission_rejected_total"), 1)
        self.assertEqual({call.code() for call in calls}, {Code.OK})
        self.assertEqual(self.client.get(key=b"key", timeout=5).value, b"value")

    def test_batches_whose_operations_time_out_do_not_cause_rejections(self):
        small_batch = {"ops": [{"get": {"key": b"key"}}]}
        request = self.client.request("Kv", "Batch", small_batch)
        batch = self.client.method("Kv", "Batch")
        with self.node.paused("shardhost"):
            # Without a deadline, the operations expire after limits.request_timeout_ms.
            calls = [batch.future(request) for _ in range(300)]
            self.assertEqual({call.result().failed_count for call in calls}, {1})
            calls = start_calls(self.client, "Batch", small_batch, 40)
            self.wait_for_inflight(40)
            calls.append(batch.future(request, timeout=20))
            # The gateway decides on the calls of a connection in order.
            calls += start_calls(self.client, "Batch", small_batch, 10)
            harness.wait_for(lambda: self.metric("inflight_requests") >= 50, "the last batches")
        self.assertEqual({call.code() for call in calls}, {Code.OK})

    def test_closing_established_streams_causes_no_pause(self):
        connection = http2.Connection(self.node.rpc_address)
        self.addCleanup(connection.socket.close)
        watches = range(1, 800, 2)
        connection.send(b"".join(http2.call(stream, http2.HEALTH_WATCH, http2.message(b""))
                                 for stream in watches))
        harness.wait_for(lambda: connection.pump() or sum(
            kind == http2.HEADERS for kind, *_ in connection.frames) == len(watches),
            "the watches to be established")
        puts = range(801, 1000, 2)
        connection.send(
            b"".join(http2.call(stream, http2.PUT, http2.message(http2.VALID_PUT))
                     for stream in puts)
            + b"".join(http2.frame(http2.RST_STREAM, 0, stream, http2.CANCEL)
                       for stream in watches))
        connection.sync()
        self.assertEqual(self.metric("admission_pauses_total"), 0)

    def test_a_connection_that_cancels_its_calls_is_paused_and_resumed(self):
        connection = http2.Connection(self.node.rpc_address)
        self.addCleanup(connection.socket.close)
        streams = itertools.count(1, 2)

        def send_canceled_calls():
            """Returns the time until the gateway responded again if it paused the connection."""
            started = time.monotonic()
            connection.send(canceled_calls(itertools.islice(streams, 600)))
            # gRPC may read the first ping together with the calls, but not the second ping.
            for _ in range(2):
                self.assertEqual(self.client.get(key=b"key").value, b"value")
                connection.frames.clear()
                connection.sync()
            return self.metric("admission_pauses_total") > 0 and time.monotonic() - started

        self.assertGreaterEqual(harness.wait_for(send_canceled_calls, "a pause"), SHORTEST_PAUSE_S)
        stream = next(streams)
        connection.send(http2.call(stream, http2.PUT, http2.message(http2.VALID_PUT)))
        self.assertEqual(connection.status(stream), http2.OK)


class Backlogs(unittest.TestCase):
    """Tests paused connections whose clients continue to open and cancel streams."""

    def start(self, keys=None):
        """Starts a node and connects to it, using TLS if `keys` is given."""
        flags, tls_context = (keys.tls, keys.context()) if keys else ((), None)
        self.node = harness.Node(harness.make_directory(self._testMethodName),
                                 "--total-shards", "2", *flags).start()
        self.addCleanup(self.node.stop)
        self.connection = http2.Connection(self.node.rpc_address, tls_context=tls_context)
        self.addCleanup(self.connection.socket.close)

    def send_canceled_calls(self, count):
        """Opens and cancels `count` streams, and returns the next stream ID."""
        # The gateway is frozen so that its first read includes as many calls as possible.
        with self.node.paused("gateway"):
            self.connection.unsent += canceled_calls(range(1, 2 * count, 2))
            self.connection.pump()
        return 2 * count + 1

    def check_that_a_short_backlog_is_read(self):
        stream = self.send_canceled_calls(1800)
        self.connection.send(http2.call(stream, http2.PUT, http2.message(http2.VALID_PUT)))
        self.assertEqual(self.connection.status(stream), http2.OK)
        self.assertGreater(self.node.metric("gateway_admission_pauses_total", "gateway"), 0)

    def check_that_a_long_backlog_is_discarded(self):
        stream = self.send_canceled_calls(12000)
        self.connection.send(http2.call(stream, http2.PUT, http2.message(http2.VALID_PUT)))
        self.assertIsNone(self.connection.status(stream))
        harness.wait_for(lambda: "canceled during a pause" in self.node.log_path.read_text("utf-8"),
                         "the audit record")

    def test_a_short_plaintext_backlog_is_read(self):
        self.start()
        self.check_that_a_short_backlog_is_read()

    def test_a_short_tls_backlog_is_read(self):
        self.start(Keys())
        self.check_that_a_short_backlog_is_read()

    def test_a_long_plaintext_backlog_is_discarded(self):
        self.start()
        self.check_that_a_long_backlog_is_discarded()

    def test_a_long_tls_backlog_is_discarded(self):
        self.start(Keys())
        self.check_that_a_long_backlog_is_discarded()

    def test_heartbeats_continue_during_a_pause(self):
        self.start()
        connection = self.connection
        connection.send(http2.call(1, "/norikv.v1.Kv/Heartbeat", http2.message(b"")))
        harness.wait_for(lambda: connection.pump() or any(
            kind == http2.DATA for kind, *_ in connection.frames), "the first heartbeat")
        streams = itertools.count(3, 2)

        def count_heartbeats_in_next_pause():
            pauses = self.node.metric("gateway_admission_pauses_total", "gateway")
            # The batch is small, because no heartbeat is sent while gRPC processes it.
            with self.node.paused("gateway"):
                connection.unsent += canceled_calls(itertools.islice(streams, 300))
                connection.pump()
            harness.wait_for(
                lambda: self.node.metric("gateway_admission_pauses_total", "gateway") > pauses,
                "a pause")
            connection.pump()
            connection.frames.clear()
            # The gateway reads this ping only after the pause.
            connection.sync()
            self.assertTrue(connection.open)
            return sum(kind == http2.DATA and stream == 1
                       for kind, _, stream, _ in connection.frames)

        # A pause has a random length, and can end while gRPC is still processing the calls that
        # caused it. Consecutive pauses grow exponentially, so one of them spans three heartbeats.
        harness.wait_for(lambda: count_heartbeats_in_next_pause() >= 3,
                         "three heartbeats within one pause")

    def test_a_paused_connection_is_closed_when_its_client_disconnects(self):
        self.start()
        port = self.connection.socket.getsockname()[1]
        [inode] = {each.inode for each in http2.server_sockets(self.node.rpc_address)
                   if each.client_port == port}
        descriptors = pathlib.Path(f"/proc/{self.node.pid('gateway')}/fd")
        [descriptor] = [path for path in descriptors.iterdir()
                        if link_target(path) == f"socket:[{inode}]"]
        self.send_canceled_calls(1800)
        harness.wait_for(lambda: self.node.metric("gateway_admission_pauses_total", "gateway"),
                         "a pause")
        self.connection.close(reset=True)
        # The timeout is shorter than the keepalive interval, after which gRPC would notice anyway.
        harness.wait_for(lambda: link_target(descriptor) != f"socket:[{inode}]",
                         "the socket to be closed", timeout_s=40)


class Turns(unittest.TestCase):
    def check_that_all_calls_complete(self, open_channel, *flags):
        node = harness.Node(harness.make_directory(self._testMethodName), "--total-shards", "2",
                            *flags).start()
        self.addCleanup(node.stop)
        connections = [clients.StubClient(open_channel(node.rpc_address)) for _ in range(3)]
        for client in connections:
            self.addCleanup(client.close)
            client.put(key=b"key", value=b"value")

        # The calls accumulate in the sockets, so that the gateway reads them in bursts.
        with node.paused("gateway"):
            calls = [call for client in connections
                     for call in start_calls(client, "Get", {"key": b"key"}, 1500)]
            harness.wait_for(lambda: count_full_sockets(node.rpc_address) == len(connections),
                             "the calls to reach the gateway's sockets")
        self.assertEqual({call.code() for call in calls}, {Code.OK})
        self.assertGreaterEqual(node.metric("gateway_connection_resumes_total", "gateway"),
                                len(connections))
        self.assertEqual(node.metric("gateway_admission_pauses_total", "gateway"), 0)

    def test_plaintext_connections_are_resumed_after_bursts(self):
        self.check_that_all_calls_complete(clients.channel)

    def test_tls_connections_are_resumed_after_bursts(self):
        keys = Keys()
        self.check_that_all_calls_complete(keys.channel, *keys.tls)


if __name__ == "__main__":
    harness.main()
