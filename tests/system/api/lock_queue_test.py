"""Tests WaitForLock, heartbeats and keep_ttl with generated stubs."""

import collections
import concurrent.futures
import contextlib
import http.client
import json
import queue
import threading

import grpc

from support import backups, clients, harness, keys
from support.cluster import Cluster

kv = clients.stub_module("norikv.v1.kv_pb2")
State = kv.WaitForLockResponse.State

KEY = b"lock"
HOUR_MS = 3_600_000
PROOF_LIFETIME_S = 300


def open_stream(client, method, request):
    return client.method("Kv", method)(request, timeout=harness.TIMEOUT_S)


def read_until(stream, state):
    while next(stream).state != state:
        pass
    return stream


def join_queue(client, heartbeat_interval_ms=0):
    request = kv.WaitForLockRequest(key=KEY, heartbeat_interval_ms=heartbeat_interval_ms)
    return open_stream(client, "WaitForLock", request)


def try_acquire(client):
    try:
        client.method("Kv", "Put")(kv.PutRequest(key=KEY, if_match={}), timeout=harness.TIMEOUT_S)
    except grpc.RpcError as error:
        if error.code() not in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.ALREADY_EXISTS,
                                grpc.StatusCode.ABORTED):
            raise
        return False
    return True


def total(cluster, name):
    return sum(node.metric(name, "gateway") for node in cluster.nodes)


class LockQueues(backups.Test):
    def test_turns_follow_the_order_of_arrival_across_workers(self):
        cluster = self.start_cluster(1, 2, "server.gateway_workers=2")
        node = cluster.nodes[0]
        cluster.call("put", key=KEY)
        waiters = [read_until(join_queue(clients.connect(self, node.rpc_address)), State.QUEUED)
                   for _ in range(4)]
        self.assertEqual(total(cluster, "gateway_key_watches"), 1)

        # The key expires, the first waiter misses its turn, and the second one cancels its turn.
        cluster.call("put", key=KEY, ttl_ms=1)
        for waiter in waiters[:2]:
            self.assertEqual(next(waiter).state, State.TURN)
        waiters[1].cancel()
        self.assertEqual(next(waiters[2]).state, State.TURN)

        # A waiter that loses keeps its position, ahead of the waiter that missed its turn.
        cluster.call("put", key=KEY)
        cluster.call("delete", key=KEY)
        for waiter in (waiters[2], waiters[3], waiters[0]):
            self.assertEqual(next(waiter).state, State.TURN)
            waiter.cancel()
        harness.wait_for(lambda: total(cluster, "gateway_key_watches") == 0, "the watch to close")
        self.assertEqual(total(cluster, "gateway_lock_waiters"), 0)
        self.assertGreaterEqual(total(cluster, "gateway_lock_turn_timeouts_total"), 1)

        with self.assertRaises(grpc.RpcError) as raised:
            next(open_stream(cluster.client(), "WaitForLock", kv.WaitForLockRequest()))
        self.assertEqual(raised.exception.code(), grpc.StatusCode.INVALID_ARGUMENT)

    def test_waits_share_a_multi_watch_stream_and_end_separately(self):
        cluster = self.start_cluster(1, 2)
        cluster.call("put", key=KEY)
        requests = queue.Queue()
        self.addCleanup(requests.put, None)
        stream = open_stream(cluster.client(), "MultiWatch", iter(requests.get, None))

        def expect(watch_id, state):
            self.assertEqual(next(stream),
                             kv.MultiWatchResponse(watch_id=watch_id, lock={"state": state}))
        for watch_id in (1, 2):
            requests.put(kv.MultiWatchRequest(watch_id=watch_id, wait_for_lock={"key": KEY}))
            expect(watch_id, State.QUEUED)
        requests.put(kv.MultiWatchRequest(watch_id=3, wait_for_lock={}))
        self.assertEqual(next(stream).end.code, grpc.StatusCode.INVALID_ARGUMENT.value[0])
        requests.put(kv.MultiWatchRequest(watch_id=1, cancel={}))
        self.assertEqual(next(stream).end.code, grpc.StatusCode.CANCELLED.value[0])
        cluster.call("delete", key=KEY)
        expect(2, State.TURN)
        self.assertEqual(cluster.nodes[0].stop(), 0)
        with self.assertRaisesRegex(grpc.RpcError, "(?s)UNAVAILABLE.*shutting down"):
            list(stream)

    def test_a_restore_that_removes_the_key_wakes_the_oldest_waiter(self):
        cluster = self.start_cluster(1, 1)
        cluster.call("put", key=b"other")
        backup = cluster.back_up()
        cluster.call("put", key=KEY)
        waiters = [read_until(join_queue(cluster.client()), State.QUEUED) for _ in range(2)]
        cluster.json("restore", backup, "--shards", "0", "--replace", "--yes")
        for waiter in waiters:
            read_until(waiter, State.TURN).cancel()

    def test_gateways_share_a_lock_and_an_isolated_gateway_ends_its_waits(self):
        cluster = self.start_cluster(3, 1)
        cluster.call("put", key=b"ready")
        connections = [clients.connect(self, node.rpc_address) for node in cluster.nodes]
        winners = []
        done = threading.Event()

        def compete(gateway):
            while not done.is_set():
                stream = join_queue(connections[gateway])
                while not (read_until(stream, State.TURN) and try_acquire(connections[gateway])):
                    pass
                stream.cancel()
                winners.append(gateway)
                connections[gateway].delete(key=KEY)

        with concurrent.futures.ThreadPoolExecutor(99) as pool:
            futures = [pool.submit(compete, i % 3) for i in range(99)]
            try:
                harness.wait_for(lambda: len(winners) >= 300, "300 handovers")
            finally:
                done.set()
            for future in futures:
                future.result()
        shares = collections.Counter(winners[:300])
        turns = total(cluster, "gateway_lock_turns_total")
        print(f"shares: {dict(shares)}, turns per handover: {turns / len(winners):.1f}")
        self.assertGreaterEqual(min(shares[gateway] for gateway in range(3)), 30)
        self.assertLess(turns + len(winners), 10 * len(winners))

        cluster.call("put", key=KEY)
        waiters = [read_until(join_queue(connections[0], 100), State.QUEUED) for _ in range(2)]
        for node in cluster.nodes[1:]:
            node.kill()
        for waiter in waiters:
            read_until(waiter, State.UNKNOWN)
        for waiter in waiters:
            with self.assertRaisesRegex(grpc.RpcError, "cannot read the lock") as raised:
                list(waiter)
            self.assertEqual(raised.exception.code(), grpc.StatusCode.UNAVAILABLE)

    def test_waiters_outlast_a_short_outage_during_which_the_oldest_credential_expires(self):
        credentials = keys.Keys()
        cluster = Cluster(self, size=1, shards=1, credentials=credentials).start()
        node = cluster.nodes[0]
        cluster.call("put", key=KEY)
        waiters = []
        # The first proof expires before the key watch fails, which takes five seconds.
        for age_s in (PROOF_LIFETIME_S - 4.5, 0, 0):
            client = clients.StubClient(
                credentials.channel(node.rpc_address, credentials.proof(age_s)))
            self.addCleanup(client.close)
            waiters.append(read_until(join_queue(client), State.QUEUED))
        with node.paused("shardhost"):
            with self.assertRaisesRegex(grpc.RpcError, "token has expired"):
                list(waiters[0])
        for waiter in waiters[1:]:
            self.assertEqual([next(waiter).state, next(waiter).state],
                             [State.UNKNOWN, State.QUEUED])
        cluster.call("delete", key=KEY)
        for waiter in waiters[1:]:
            self.assertEqual(next(waiter).state, State.TURN)
            waiter.cancel()


class Heartbeats(backups.Test):
    def test_every_kind_of_stream_has_heartbeats_until_the_shutdown(self):
        cluster = self.start_cluster(1, 2)
        node = cluster.nodes[0]
        cluster.call("put", key=KEY)
        client = clients.connect(self, node.rpc_address)
        watch = kv.WatchRequest(key=KEY, heartbeat_interval_ms=1)
        multi = kv.MultiWatchRequest(watch_id=7, create=watch)
        streams = [
            (open_stream(client, "Heartbeat", kv.HeartbeatRequest()), kv.HeartbeatResponse()),
            (open_stream(client, "Watch", watch), kv.WatchResponse()),
            (open_stream(client, "MultiWatch", iter([multi])),
             kv.MultiWatchResponse(watch_id=7, response={})),
            (join_queue(client, 100), kv.WaitForLockResponse(state=State.QUEUED)),
        ]
        for stream, heartbeat in streams * 3:
            self.assertIn(heartbeat, stream)

        with contextlib.closing(http.client.HTTPConnection(
                node.http_address(), timeout=harness.TIMEOUT_S)) as connection:
            connection.request("GET", "/watch?key=lock&heartbeat_interval_ms=100")
            lines = (json.loads(line[5:]) for line in connection.getresponse()
                     if line.startswith(b"data:"))
            self.assertIn({"events": [], "synced": True}, lines)
            self.assertEqual([next(lines) for _ in range(3)], [{"events": [], "synced": False}] * 3)

        self.assertEqual(total(cluster, "gateway_heartbeat_streams"), 1)
        self.assertEqual(node.stop(), 0)
        for stream, _ in streams:
            with self.assertRaises(grpc.RpcError) as raised:
                list(stream)
            self.assertEqual(raised.exception.code(), grpc.StatusCode.UNAVAILABLE)


class KeepTtl(backups.Test):
    def test_every_way_to_put_keeps_the_expiration_time(self):
        cluster = self.start_cluster(1, 2)
        cluster.call("put", key=KEY, ttl_ms=HOUR_MS, keep_ttl=True)
        watch = open_stream(cluster.client(), "Watch", kv.WatchRequest(key=KEY))
        self.assertTrue(next(watch).synced)
        put = {"key": KEY, "ttl_ms": 2 * HOUR_MS, "keep_ttl": True}
        cluster.call("put", **put)
        for method in ("batch", "txn"):
            cluster.call(method, ops=[{"put": put}])
        body = json.dumps({"ops": [{"put": put}]}, default=bytes.decode)
        requests = (("PUT", "/kv/lock?keep_ttl=true", "v", True), ("POST", "/batch", body, True),
                    ("POST", "/txn", body, True),
                    ("POST", "/txn", body.replace("true", "1"), False))
        for method, target, content, is_valid in requests:
            with contextlib.closing(http.client.HTTPConnection(
                    cluster.nodes[0].http_address(), timeout=harness.TIMEOUT_S)) as connection:
                connection.request(method, target, content)
                self.assertIn(connection.getresponse().status, (200, 204) if is_valid else (400,))
        events = (event for response in watch for event in response.events)
        for _ in range(6):
            self.assertIn(next(events).kv.ttl_ms, range(1, HOUR_MS + 1))


if __name__ == "__main__":
    harness.main()
