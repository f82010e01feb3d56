"""Tests which calls end when their gRPC connection reaches limits.connection_age_ms."""

from support import clients, etcd, harness
from support.keys import settings

kv = clients.stub_module("norikv.v1.kv_pb2")


class OldConnections(harness.NodeTest, clients.Assertions):
    flags = ("--total-shards", "1", *settings(limits__connection_age_ms=1000))

    def expect_end(self, stream):
        self.expect_status("UNAVAILABLE", "maximum age", lambda: list(stream))

    def open_native(self, client, method, request):
        stream = client.method("Kv", method)(request, timeout=harness.TIMEOUT_S)
        self.addCleanup(stream.cancel)
        return stream

    def test_native_streams_end_so_that_their_clients_reconnect(self):
        client = clients.connect(self, self.node.rpc_address)
        pipeline = clients.Pipeline(self, client)
        watch = self.open_native(client, "Watch", kv.WatchRequest(key=b"k"))
        self.expect_end(pipeline.call)
        self.expect_end(watch)
        client.put(key=b"k", value=b"v")

    def test_waiters_and_etcd_streams_outlast_their_connection(self):
        client = etcd.Client(self, self.node.rpc_address)
        native = clients.StubClient(client.channel)
        holder, standby = (client.call("LeaseGrant", TTL=600).ID for _ in range(2))
        key = client.call("Lock", name=b"l", lease=holder).key
        waiter = client.start("Lock", name=b"l", lease=standby)
        watch = client.open("Watch")
        watch.send(create_request={"key": key})
        self.assertTrue(watch.receive().created)
        native.put(key=b"lock", value=b"held")
        native_waiter = self.open_native(native, "WaitForLock", kv.WaitForLockRequest(key=b"lock"))
        next(native_waiter)

        # This stream shares their connection, or has a later one.
        self.expect_end(self.open_native(native, "Heartbeat", kv.HeartbeatRequest()))
        client.call("Unlock", key=key)
        self.assertEqual(waiter.result().key, b"l/%x" % standby)
        self.assertEqual(watch.receive().events[0].kv.key, key)
        native.delete(key=b"lock")
        self.assertIn(kv.WaitForLockResponse.TURN, (each.state for each in native_waiter))


if __name__ == "__main__":
    harness.main()
