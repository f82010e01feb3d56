"""Tests rejection by deadline, bursts of calls and the limit on cancellations. Most tests freeze a
process to keep requests in flight. budget_test.py tests the limits on memory and connections."""

import itertools
import unittest

import grpc

from support import clients, harness, http2
from support.keys import Keys, bearer, settings

Code = grpc.StatusCode
ENHANCE_YOUR_CALM = 11
LARGE_BATCH = {"ops": [{"get": {"key": b"%d" % i}} for i in range(1000)]}


def start_calls(client, method, fields, count, token=None):
    request = client.request("Kv", method, fields)
    metadata = tuple(bearer(token).items())
    return [client.method("Kv", method).future(request, timeout=600, metadata=metadata)
            for _ in range(count)]


def count_full_sockets(address):
    """Returns the number of sockets on the port of `address` that have 32 KiB of unread data."""
    return sum(each.unread_bytes >= 32 * 1024 for each in http2.server_sockets(address))


class InflightTest(unittest.TestCase):
    def start_node(self, *flags):
        self.node = harness.Node(harness.make_directory(self._testMethodName),
                                 "--total-shards", "2", *flags).start()
        self.addCleanup(self.node.stop)
        self.client = self.connect()
        self.client.put(key=b"key", value=b"value")

    def connect(self):
        return clients.connect(self, self.node.rpc_address)

    def metric(self, name):
        return self.node.metric(f"gateway_{name}", "gateway")

    def wait_for_inflight(self, count):
        """Allows for one more request, because the metric includes the gateway's probe."""
        harness.wait_for(lambda: self.metric("inflight_requests") in (count, count + 1),
                         f"{count} requests in flight")


class LargeBatches(InflightTest):
    """The shardhost queues about 16,000 reads. Whether it accepts more depends on how many it
    serves while it is receiving the others, and therefore on the speed of the machine."""

    def setUp(self):
        self.keys = Keys()
        self.start_node(*self.keys.secret, *settings(auth__admin_token_file=self.keys.root_file))

    def test_many_large_batches_do_not_exclude_a_light_client(self):
        with self.node.paused("shardhost"):
            calls = start_calls(self.connect(), "Batch", LARGE_BATCH, 15)
            self.wait_for_inflight(15000)
            gets = start_calls(self.client, "Get", {"key": b"key"}, 10)
            self.wait_for_inflight(15010)
        self.assertEqual({call.code() for call in gets}, {Code.OK})
        self.assertEqual([call.result().failed_count for call in calls], [0] * 15)

    def test_a_full_queue_of_the_shardhost_rejects_only_the_largest_user(self):
        with self.node.paused("shardhost"):
            heavy = start_calls(self.client, "Batch", LARGE_BATCH, 60)
            self.wait_for_inflight(60000)
            light = start_calls(self.connect(), "Batch", LARGE_BATCH, 3, self.keys.root)
            self.wait_for_inflight(63000)
        self.assertEqual([call.result().failed_count for call in light], [0] * 3)
        self.assertLessEqual({result.message for call in heavy for result in call.result().results},
                             {"", "OVERLOADED: too many pending requests of this tenant"})


class Admission(InflightTest):
    def setUp(self):
        self.start_node()

    def test_a_call_that_would_miss_its_deadline_is_rejected(self):
        # These gets raise the average latency to at least one second.
        with self.node.paused("shardhost"):
            calls = start_calls(self.client, "Get", {"key": b"key"}, 300)
            self.wait_for_inflight(300)
            self.assertRaises(grpc.RpcError, self.client.get, key=b"key", timeout=1)
        self.assertEqual({call.code() for call in calls}, {Code.OK})

        # That latency applies to a queue of the same length.
        with self.node.paused("shardhost"):
            calls = start_calls(self.client, "Get", {"key": b"key"}, 300)
            self.wait_for_inflight(300)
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
            calls = start_calls(self.client, "Batch", small_batch, 300)
            self.wait_for_inflight(300)
            calls.append(batch.future(request, timeout=20))
            # The gateway decides on the calls of a connection in order.
            calls += start_calls(self.client, "Batch", small_batch, 10)
            harness.wait_for(lambda: self.metric("inflight_requests") >= 310, "the last batches")
        self.assertEqual({call.code() for call in calls}, {Code.OK})


class Cancellations(unittest.TestCase):
    def check_that_only_a_flood_closes_the_connection(self, tls_context, *flags):
        node = harness.Node(harness.make_directory(self._testMethodName), "--total-shards", "2",
                            *flags).start()
        self.addCleanup(node.stop)
        connection = http2.Connection(node.rpc_address, tls_context=tls_context)
        self.addCleanup(connection.socket.close)
        streams = itertools.count(1, 2)
        connection.send(b"".join(http2.open_stream(stream, http2.PUT)
                                 + http2.frame(http2.RST_STREAM, 0, stream, http2.CANCEL)
                                 for stream in itertools.islice(streams, 1800)))
        stream = next(streams)
        connection.send(http2.call(stream, http2.PUT, http2.message(http2.VALID_PUT)))
        self.assertEqual(connection.status(stream), http2.OK)

        # A stream that needs no credentials does not exempt the connection.
        connection.send(http2.call(next(streams), http2.HEALTH_WATCH, http2.message(b"")))
        resets = http2.frame(http2.RST_STREAM, 0, 1, http2.CANCEL) * 20000
        harness.wait_for(lambda: connection.send(resets) or not connection.open,
                         "the connection to close")
        return connection

    def test_a_flood_of_resets_receives_goaway(self):
        connection = self.check_that_only_a_flood_closes_the_connection(None)
        self.assertEqual([int.from_bytes(body[4:8], "big") for kind, _, _, body in connection.frames
                          if kind == http2.GOAWAY], [ENHANCE_YOUR_CALM])

    def test_a_flood_of_resets_closes_a_tls_connection(self):
        keys = Keys()
        self.check_that_only_a_flood_closes_the_connection(keys.context(), *keys.tls)


class Bursts(unittest.TestCase):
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

    def test_bursts_of_plaintext_calls_complete(self):
        self.check_that_all_calls_complete(clients.channel)

    def test_bursts_of_tls_calls_complete(self):
        keys = Keys()
        self.check_that_all_calls_complete(keys.channel, *keys.tls)


if __name__ == "__main__":
    harness.main()
