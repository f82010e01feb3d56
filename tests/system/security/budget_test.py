"""Tests the guarantees of the gateway's budget, with one test for each guarantee. The nodes have a
small memory limit or few descriptors. hostile_traffic_test.py combines many attacks at random, and
the unit tests of common/accounts check the rule itself."""

import collections
import contextlib
import hashlib
import http.client
import itertools
import queue
import resource
import socket
import time
import unittest

import grpc

from support import clients, harness, http2
from support.keys import Keys, audit, bearer, settings
from support.users import SHARDS, UsersTest

kv = clients.stub_module("norikv.v1.kv_pb2")

MIB = 1 << 20
KEY = {"key": b"key"}
LARGE = {"key": b"large", "value": bytes(100_000)}
OTHER_HOST = "127.0.0.2"
HEALTH_CHECK = "/grpc.health.v1.Health/Check"
SERVING = b"\x08\1"
OVERLOADED = "RESOURCE_EXHAUSTED OVERLOADED"
PROOF_LIFETIME_S = 300

# The budget is about 55 MiB, which holds 2,600 Watch calls.
SMALL_MEMORY = settings(memory__limit_bytes="256MiB")


def connect_slow_reader(address, segment_bytes):
    """Returns a socket whose small window makes the server keep the data that it has not read."""
    connection = socket.socket()
    connection.settimeout(harness.TIMEOUT_S)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment_bytes)
    host, port = address.rsplit(":", 1)
    connection.connect((host, int(port)))
    return connection


def read_response(connection):
    response = http.client.HTTPResponse(connection)
    response.begin()
    return response.status, response.read()


def connect_socket(address, source="127.0.0.1"):
    host, port = address.rsplit(":", 1)
    return socket.create_connection((host, int(port)), harness.TIMEOUT_S, (source, 0))


def outcome_of(call):
    """Waits for a call to end. Returns "OK", or its status and the first word of its message."""
    if call.code() == grpc.StatusCode.OK:
        return "OK"
    return f"{call.code().name} {call.details().split(':')[0]}"


def is_established(watch):
    """Waits until a new watch is synced, or has been rejected with OVERLOADED."""
    try:
        return any(response.synced for response in watch)
    except grpc.RpcError:
        assert outcome_of(watch) == OVERLOADED, watch.details()
        return False


def receives_event(watch):
    """Waits for the next event of a watch. Returns False if the watch fails instead."""
    with contextlib.suppress(grpc.RpcError):
        return any(response.events for response in watch)
    return False


class Connection:
    """A gRPC connection with the token of a user. It is closed at the end of the test `case`."""

    def __init__(self, case, token):
        self.case = case
        self.client = clients.connect(case, case.node.rpc_address)
        self.options = {"timeout": harness.TIMEOUT_S, "metadata": tuple(bearer(token).items())}

    def start(self, method, **fields):
        """Starts a call, and returns its future or its stream of responses."""
        names = method.split("/")
        stub = self.client.method(*names)
        call = getattr(stub, "future", stub)(self.client.request(*names, fields), **self.options)

        # gRPC cancels a call as soon as it is no longer referenced.
        self.case.addCleanup(call.cancel)
        return call

    def call(self, method, **fields):
        return self.start(method, **fields).result()

    def watch(self):
        return self.start("Kv/Watch", **KEY)

    def pipeline(self):
        return clients.Pipeline(self.case, self.client, self.options["metadata"])


class BudgetTest(UsersTest):
    def start_with_users(self, *flags, wrapper=()):
        """Starts a node that requires credentials, and has the users greedy, other and admin."""
        self.node = harness.Node(
            harness.make_directory(self.name), *SHARDS, *self.keys.secret, *flags,
            *settings(auth__required="true", auth__admin_token_file=self.keys.root_file,
                      server__gateway_workers=4))
        self.node.wrapper = wrapper
        self.addCleanup(self.node.kill)
        self.node.start()
        self.root = Connection(self, self.keys.root)
        for fields in (KEY, LARGE):
            clients.retry(lambda fields=fields: self.root.call("Kv/Put", **fields))
        self.tokens = {name: name.ljust(32, "x") for name in ("greedy", "other", "admin")}
        for name, token in self.tokens.items():
            self.root.call("Admin/AddUser", name=name, admin=name == "admin", read=[b""],
                           operator=name != "admin", write=[b""],
                           token_sha256=hashlib.sha256(token.encode()).digest())
        self.wait_for_status(self.node, self.tokens["admin"], 404)

    def connect(self, name):
        return Connection(self, self.tokens[name])

    def connect_raw(self, source=None):
        connection = http2.Connection(self.node.rpc_address, source)
        self.addCleanup(connection.socket.close)
        return connection

    def authorization(self, name):
        return {"authorization": f"Bearer {self.tokens[name]}".encode()}

    def leave_response_unread(self, name):
        """Returns a connection whose stream 1 has a response that flow control holds back."""
        connection = self.connect_raw()
        request = http2.message(kv.GetRequest(key=LARGE["key"]).SerializeToString())
        connection.send(http2.set_window(0)
                        + http2.call(1, http2.GET, request, **self.authorization(name)))
        connection.wait_for_headers(1)
        return connection

    def start_slow_download(self, name, key, segment_bytes):
        connection = self.enterContext(connect_slow_reader(self.node.http_address(), segment_bytes))
        connection.sendall(f"GET /kv/{key} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
                           f"Authorization: Bearer {self.tokens[name]}\r\n\r\n".encode())
        connection.recv(1, socket.MSG_PEEK)
        return connection

    def http(self, name, method, path, body=None):
        return self.node.http("gateway", method, path, body, bearer(self.tokens[name]))

    def metric(self, name):
        return self.node.metric(f"gateway_{name}", "gateway")

    def flood_without_credentials(self):
        """Returns a function that opens connections to both ports with incomplete requests."""
        sockets = collections.deque()
        self.addCleanup(lambda: [each.close() for each in sockets])
        calls = (http2.PREFACE + http2.frame(http2.SETTINGS, 0, 0)
                 + http2.for_streams(50, lambda stream: http2.open_stream(stream, http2.PUT)))
        requests = ((self.node.rpc_address, calls), (self.node.http_address(), b"GET /healthz"))

        def open_connections():
            for address, request in requests:
                with contextlib.suppress(ConnectionError):
                    sockets.append(connect_socket(address, OTHER_HOST))
                    sockets[-1].sendall(request)
            while len(sockets) > 400:
                sockets.popleft().close()
        return open_connections


class FullBudget(BudgetTest):
    """The user greedy has opened as many watches as it can, and then tried to open 5% more."""

    def setUp(self):
        super().setUp()
        self.start_with_users(*SMALL_MEMORY)
        self.root.call("Kv/Put", key=b"huge", value=bytes(MIB))
        self.placeholders = [self.root.watch() for _ in range(10)]
        self.assertTrue(all(map(is_established, self.placeholders)))

        connections = itertools.cycle([self.connect("greedy") for _ in range(4)])
        self.watches = []

        def open_watches(count):
            """Returns whether all watches were admitted."""
            watches = [next(connections).watch() for _ in range(count)]
            established = list(filter(is_established, watches))
            self.watches += established
            return len(established) == count
        while open_watches(50):
            self.assertLess(len(self.watches), 4000, "no watch was rejected")
        self.excess_admitted = [open_watches(1) for _ in range(len(self.watches) // 20)]

    def expect_no_watch_lost(self):
        # The put uses the memory of the placeholders, so that it does not displace a watch.
        for watch in self.placeholders:
            watch.cancel()
        harness.wait_for(lambda: self.metric("key_watches") <= len(self.watches),
                         "the placeholders to end")
        self.root.call("Kv/Put", **KEY)
        self.assertEqual([outcome_of(watch) for watch in self.watches if not receives_event(watch)],
                         [])

    def test_one_user_can_fill_the_budget_and_only_its_excess_is_rejected(self):
        used, limit = self.metric("budget_bytes"), self.metric("budget_limit_bytes")
        print(f"{len(self.watches)} watches use {used / MIB:.1f} of {limit / MIB:.1f} MiB")
        self.assertGreaterEqual(used, 0.9 * limit)
        self.assertGreater(len(self.watches), 2000)
        self.assertFalse(self.excess_admitted[-1])
        self.assertEqual(outcome_of(self.connect("greedy").start("Kv/Put", **LARGE)), OVERLOADED)
        response = self.http("greedy", "PUT", "/kv/large", LARGE["value"])
        self.assertEqual((response.status, response.getheader("Retry-After")), (429, "1"))
        self.expect_no_watch_lost()

    def test_other_users_take_only_what_they_need(self):
        other = self.connect("other")
        watches = [other.watch() for _ in range(40)]
        self.assertTrue(all(map(is_established, watches)))
        other.call("Kv/Put", **LARGE)
        self.assertEqual(self.http("other", "GET", "/kv/large").body, LARGE["value"])
        admin = self.connect("admin")
        admin.call("Admin/ListUsers")

        other.call("Kv/Put", **KEY)
        self.assertTrue(all(map(receives_event, watches)))
        lost = [outcome_of(watch) for watch in self.watches if not receives_event(watch)]
        print(f"{len(lost)} of {len(self.watches)} watches were reclaimed")
        self.assertEqual(set(lost), {OVERLOADED})
        self.assertLess(len(lost), len(self.watches) // 20)
        self.assertIn("the budget is exhausted, and the user holds the most",
                      [event.get("reason") for event in audit(self.node)])
        admin.call("Admin/RemoveUser", name="greedy")

    @harness.long_only("stalled-clients")
    def test_the_excess_of_a_user_does_not_end_its_slow_download(self):
        for watch in self.placeholders:
            watch.cancel()
        harness.wait_for(lambda: self.metric("key_watches") <= len(self.watches),
                         "the placeholders to end")
        download = self.start_slow_download("greedy", "huge", 1400)
        greedy = self.connect("greedy")
        finished = time.monotonic() + 8
        with harness.repeating(lambda: greedy.start("Kv/Put", **LARGE).exception()):
            while time.monotonic() < finished:
                self.assertTrue(download.recv(1400))
                time.sleep(0.05)
        self.assertEqual(outcome_of(greedy.start("Kv/Put", **LARGE)), OVERLOADED)

    def test_health_probes_succeed_during_a_flood_without_credentials(self):
        def probe():
            with clients.channel(self.node.rpc_address) as channel:
                self.assertEqual(channel.unary_unary(HEALTH_CHECK)(b"", timeout=harness.TIMEOUT_S),
                                 SERVING)
            for path in ("/healthz", "/readyz"):
                self.assertEqual(self.get(self.node, None, path), 200)

        probe()
        with connect_socket(self.node.http_address()) as slow_probe:
            slow_probe.sendall(b"GET /readyz")
            with harness.repeating(self.flood_without_credentials()):
                harness.wait_for(lambda: probe() or self.metric("budget_reclaimed_total") > 100,
                                 "the connections of the flood to be closed")
            slow_probe.sendall(b" HTTP/1.0\r\n\r\n")
            self.assertIn(b" 200 ", slow_probe.recv(100))
        self.expect_no_watch_lost()


class Limits(BudgetTest):
    def test_excess_connections_are_rejected_and_another_user_displaces_only_one(self):
        self.start_with_users(wrapper=("prlimit", "--nofile=512"))
        limit = self.metric("connections_limit")
        watches = []
        last = self.connect("greedy")
        while is_established(watch := last.watch()):
            watches.append(watch)
            last = self.connect("greedy")
            self.assertLessEqual(len(watches), limit)
        self.assertGreaterEqual(len(watches), 0.9 * limit)

        excess = [last, *(self.connect("greedy") for _ in range(limit // 20 - 1))]
        for connection in excess * 10:
            self.assertFalse(is_established(connection.watch()))
        self.root.call("Kv/Put", **KEY)
        self.assertTrue(all(map(receives_event, watches)))

        self.connect("other").call("Kv/Put", **LARGE)
        harness.wait_for(lambda: self.metric("key_watches") < len(watches), "a watch to end")
        self.root.call("Kv/Put", **KEY)
        self.assertEqual(list(map(receives_event, watches)), [True] * (len(watches) - 1) + [False])

    def test_a_forwarded_write_never_fails_with_overloaded(self):
        self.start_with_users(*SMALL_MEMORY)
        *greedy, other = (self.connect(name) for name in ("greedy", "greedy", "greedy", "other"))
        for connection in greedy:
            connection.call("Kv/Get", **KEY)
        numbers = itertools.count()

        def start_puts(connection):
            """Returns the futures by key. The gateway resends these puts after a reconnection."""
            puts = {key.encode(): connection.start("Kv/Put", key=key.encode(), value=bytes(4000),
                                                   idempotency_key=key)
                    for key in (f"put/{number}" for number in itertools.islice(numbers, 100))}

            # This invalid request fails at once, after the puts have arrived.
            connection.start("Kv/Get").exception()
            return puts

        puts = {}
        connections = itertools.cycle(greedy)
        with self.node.paused("shardhost"):
            while not any(put.done() for put in puts.values()):
                self.assertLess(len(puts), 3000, "no put was rejected")
                puts |= start_puts(next(connections))
            other_puts = start_puts(other)
        self.assertEqual(set(map(outcome_of, other_puts.values())), {"OK"})

        keys = collections.defaultdict(set)
        for key, put in puts.items():
            keys[outcome_of(put)].add(key)
        self.assertEqual(set(keys), {"OK", OVERLOADED, "DEADLINE_EXCEEDED COMMIT_TIMEOUT"})
        stored = {item.key for item in self.root.call("Kv/Scan", range={"prefix": b"put/"},
                                                      keys_only=True, limit=10000).items}
        self.assertEqual(keys["OK"] - stored, set())
        self.assertEqual(keys[OVERLOADED] & stored, set())

    def test_a_forwarded_write_of_a_pipeline_never_fails_with_overloaded(self):
        self.start_with_users(*SMALL_MEMORY)
        greedy, other = (self.connect(name).pipeline() for name in ("greedy", "other"))
        numbers = itertools.count()

        def start_puts(pipeline):
            """Returns the keys by ID. The invalid call fails at once, after the puts."""
            keys = [f"put/{number}" for number in itertools.islice(numbers, 100)]
            ids = pipeline.send(*({"put": {"key": key.encode(), "value": bytes(8000),
                                           "idempotency_key": key}, "timeout_ms": 600_000}
                                  for key in keys))
            pipeline.run({})
            return dict(zip(ids, map(str.encode, keys)))

        puts = {}
        with self.node.paused("shardhost"):
            while not self.metric("budget_rejected_total"):
                self.assertLess(len(puts), 3000, "no put was rejected")
                puts |= start_puts(greedy)
            other_puts = start_puts(other)
        self.assertEqual({result.error.message for result in other.wait(other_puts)}, {""})

        keys = collections.defaultdict(set)
        for result in greedy.wait(puts):
            keys[result.error.message.split(":")[0]].add(puts[result.id])
        self.assertEqual(set(keys), {"", "OVERLOADED", "COMMIT_TIMEOUT"})
        stored = {item.key for item in self.root.call("Kv/Scan", range={"prefix": b"put/"},
                                                      keys_only=True, limit=10000).items}
        self.assertEqual(keys[""] - stored, set())
        self.assertEqual(keys["OVERLOADED"] & stored, set())

    def test_the_last_response_of_a_connection_counts_until_it_has_been_sent(self):
        self.start_with_users()
        value = bytes(50_000)
        self.root.call("Kv/Put", key=b"medium", value=value)
        before = self.metric("budget_bytes")

        # With large segments, the gateway's socket accepts the whole response at once.
        downloads = [self.start_slow_download("other", "medium", 32000) for _ in range(40)]
        harness.wait_for(lambda: self.metric("budget_bytes") > before + 40 * len(value),
                         "the responses in the kernel to be charged")
        self.assertGreaterEqual(self.metric("connections"), 40)
        self.assertEqual(list(map(read_response, downloads)), [(200, value)] * 40)
        harness.wait_for(lambda: self.metric("budget_bytes") < before + MIB / 2,
                         "the connections to be closed")

    def test_a_user_does_not_pay_for_calls_without_credentials_on_its_connection(self):
        self.start_with_users()
        proxy = self.leave_response_unread("other")
        proxy.send(http2.call(3, http2.PUT, http2.message(b"x", length=100_000), end=False))
        self.assertEqual(proxy.status(3), str(grpc.StatusCode.UNAUTHENTICATED.value[0]))

    @harness.long_only("stalled-clients")
    def test_a_request_may_wait_for_the_other_uploads_of_its_connection(self):
        self.start_with_users()
        request = http2.message(kv.PutRequest(key=b"key", value=bytes(100)).SerializeToString())
        connection = self.connect_raw()
        for stream in (1, 3):
            connection.send(http2.open_stream(stream, http2.PUT, **self.authorization("other")))
        for at in range(len(request) - 1):
            connection.send(http2.frame(http2.DATA, 0, 1, request[at:at + 1]))
            time.sleep(0.3)
        connection.send(http2.frame(http2.DATA, http2.END_STREAM, 3, request))
        self.assertEqual(connection.status(3), http2.OK)

    def test_calls_wait_for_the_user_list_during_a_flood_without_credentials(self):
        self.start_with_users(*SMALL_MEMORY, *settings(limits__request_timeout_ms=60000))
        with self.node.paused("shardhost"):
            self.node.kill_role("gateway")
            harness.wait_for(lambda: self.is_live(self.node), "a new gateway")
            calls = (self.connect("other").start("Kv/Get", **KEY),
                     self.connect("admin").start("Admin/ListUsers"))
            harness.wait_for(lambda: self.metric("requests_waiting_for_users") == len(calls),
                             "the calls to be queued")
            with harness.repeating(self.flood_without_credentials()):
                harness.wait_for(lambda: self.metric("budget_reclaimed_total") > 20,
                                 "the connections of the flood to be closed")
        self.assertEqual([outcome_of(call) for call in calls], ["OK", "OK"])

    @harness.long_only("stalled-clients")
    def test_work_that_has_stalled_for_30_seconds_is_canceled(self):
        self.start_with_users()
        watch = self.connect("other").watch()
        self.assertTrue(is_established(watch))
        started = time.monotonic()
        unread = self.leave_response_unread("other")
        incomplete = self.connect_raw()
        incomplete.send(http2.open_stream(1, http2.PUT, **self.authorization("other")))
        sockets = []
        for address, request in ((self.node.rpc_address, http2.PREFACE),
                                 (self.node.http_address(), b"GET /healthz")):
            for sent in (b"", request[:10]):
                sockets.append(self.enterContext(connect_socket(address)))
                sockets[-1].sendall(sent)

        self.assertEqual(unread.status(1), http2.RESOURCE_EXHAUSTED)
        self.assertGreater(time.monotonic() - started, 29)
        self.assertEqual(incomplete.status(1), http2.RESOURCE_EXHAUSTED)
        for each in sockets:
            while each.recv(4096):
                pass
        harness.wait_for(lambda: self.metric("budget_reclaimed_total") == 2 + len(sockets),
                         "each reclamation to be counted")
        self.root.call("Kv/Put", **KEY)
        self.assertTrue(receives_event(watch))

    def test_the_rate_limit_counts_the_operations_of_a_user_on_both_ports(self):
        self.start_with_users(*settings(limits__user_requests_per_s=2))
        greedy, admin = self.connect("greedy"), self.connect("admin")
        for connection in (greedy, admin, admin):
            self.assertEqual(connection.call("Kv/Batch", ops=[{"get": KEY}] * 1000).failed_count, 0)
        for call in (greedy.start("Kv/Get", **KEY), greedy.start("Admin/GetLoad")):
            self.assertIn("limits.user_requests_per_s", call.details())
        for path in ("/kv/key", "/watch?key=key", "/meta/load"):
            response = self.http("greedy", "GET", path)
            self.assertEqual((response.status, response.getheader("Retry-After")), (429, "1"), path)
        self.assertEqual(self.http("greedy", "GET", "/meta/cluster").status, 200)
        self.assertEqual(self.http("other", "GET", "/kv/key").status, 200)
        self.assertGreaterEqual(self.metric("rate_limited_total"), 3)
        self.assertEqual({event["user"] for event in audit(self.node)
                          if "limits.user_requests_per_s" in event.get("reason", "")}, {"greedy"})

    def test_text_from_a_client_cannot_bypass_the_rate_limit_of_the_log(self):
        self.start_with_users()

        # gRPC logs each invalid value.
        block = http2.headers(http2.PUT) + http2.literal(b"te", b"assertion") * 80
        connection = self.connect_raw()
        connection.send(http2.for_streams(200, lambda stream: http2.frame(
            http2.HEADERS, http2.END_HEADERS | http2.END_STREAM, stream, block)))
        connection.sync()
        self.assertEqual(self.node.stop(), 0)
        self.assertIn(sum("assertion" in str(line) for line in self.node.log()), range(1, 100))


class Revocation(BudgetTest):
    def setUp(self):
        super().setUp()
        self.start_with_users()

    def test_unread_responses_are_canceled(self):
        removed, other = (self.leave_response_unread(name) for name in ("greedy", "other"))
        self.root.call("Admin/RemoveUser", name="greedy")
        self.assertEqual(removed.status(1), str(grpc.StatusCode.UNAUTHENTICATED.value[0]))
        other.send(http2.frame(http2.WINDOW_UPDATE, 0, 1, MIB.to_bytes(4, "big")))
        self.assertEqual(other.status(1), http2.OK)

    def test_http_requests_that_wait_for_their_client_are_canceled(self):
        self.root.call("Kv/Put", key=b"zeros", value=bytes(MIB))

        def start(name, head):
            connection = self.enterContext(connect_socket(self.node.http_address()))
            connection.sendall(f"{head}\r\nHost: localhost\r\nAuthorization: Bearer "
                               f"{self.tokens[name]}\r\n\r\n".encode())
            return connection

        # The JSON encoding of the zeros is far larger than the socket buffers.
        (unread, upload), (other_unread, other_upload) = (
            (start(name, "GET /kv?prefix=zeros HTTP/1.1"),
             start(name, "PUT /kv/key HTTP/1.1\r\nContent-Length: 1\r\nExpect: 100-continue"))
            for name in ("greedy", "other"))
        for connection in (unread, upload, other_unread, other_upload):
            connection.recv(1, socket.MSG_PEEK)
        self.root.call("Admin/RemoveUser", name="greedy")
        harness.wait_for(lambda: "the credentials are no longer valid" in [
            event.get("reason") for event in audit(self.node)], "the revocation to be audited")

        for connection in (upload, unread):
            with self.assertRaises((ConnectionError, http.client.IncompleteRead)):
                read_response(connection)
        other_upload.sendall(b"v")
        self.assertEqual([read_response(each)[0] for each in (other_unread, other_upload)],
                         [200, 200])
        self.assertEqual(self.metric("budget_reclaimed_total"), 0)

    def test_a_lock_queue_outlasts_the_user_of_its_key_watch(self):
        removed = self.connect("greedy").start("Kv/WaitForLock", **KEY)
        next(removed)
        other = self.connect("other").start("Kv/WaitForLock", **KEY)
        next(other)
        self.root.call("Admin/RemoveUser", name="greedy")
        with self.assertRaisesRegex(grpc.RpcError, "UNAUTHENTICATED"):
            next(removed)
        self.root.call("Kv/Delete", **KEY)
        self.assertIn(kv.WaitForLockResponse(state="TURN"), other)

    def test_a_pipeline_ends_with_its_credentials(self):
        removed, other = (self.connect(name).pipeline() for name in ("greedy", "other"))
        self.root.call("Admin/RemoveUser", name="greedy")
        self.assertEqual(removed.call.code(), grpc.StatusCode.UNAUTHENTICATED)
        self.assertTrue(other.run({"get": KEY})[0].HasField("get"))

    def test_a_proof_of_the_secret_expires_on_a_pipeline_after_the_users_have_changed(self):
        proof = Connection(self, self.keys.proof(PROOF_LIFETIME_S - 15))
        pipeline, removed = proof.pipeline(), self.connect("greedy").pipeline()
        self.root.call("Admin/RemoveUser", name="greedy")
        removed.call.code()
        harness.wait_for(lambda: proof.start("Kv/Get", **KEY).exception(), "the proof to expire")
        self.assertEqual(pipeline.run({"put": KEY})[0].error.code,
                         grpc.StatusCode.UNAUTHENTICATED.value[0])

    def test_a_multi_watch_without_watches_ends_with_its_credentials(self):
        def open_stream(name):
            requests = queue.Queue()
            connection = self.connect(name)
            self.addCleanup(requests.put, None)
            responses = connection.client.method("Kv", "MultiWatch")(iter(requests.get, None),
                                                                     **connection.options)
            responses.initial_metadata()
            return responses
        removed, rotated, other = map(open_stream, ("greedy", "admin", "other"))
        self.root.call("Admin/RemoveUser", name="greedy")
        self.assertEqual(removed.code(), grpc.StatusCode.UNAUTHENTICATED)
        self.keys.user(self.node, "rotate", "admin", "--overlap", "2s")
        self.assertEqual(rotated.code(), grpc.StatusCode.UNAUTHENTICATED)
        self.assertIn("expired", rotated.details())
        self.assertTrue(other.is_active())


@unittest.skipIf(harness.SANITIZED, "a sanitizer multiplies the memory usage")
class Charges(unittest.TestCase):
    """Checks that the charges cover the memory that the gateway really uses."""

    def start(self, tls=False):
        self.keys = Keys() if tls else None
        self.node = harness.Node(harness.make_directory(self._testMethodName), *SHARDS,
                                 *settings(memory__limit_bytes="2GiB", server__gateway_workers=1),
                                 *(self.keys.tls if tls else ()))
        self.addCleanup(self.node.kill)
        self.node.start()
        self.rpc_address, self.http_address = self.node.rpc_address, self.node.http_address()

    def metric(self, name):
        return self.node.metric(f"gateway_{name}", "gateway")

    def send_frames(self, frames, tls_context=None):
        """Sends frames on a new connection, and waits until gRPC has processed them."""
        connection = http2.Connection(self.rpc_address, tls_context=tls_context)
        self.addCleanup(connection.socket.close)
        connection.send(frames)
        connection.sync()
        self.assertTrue(connection.open)
        return connection

    def send_bytes(self, address, data):
        connection = self.enterContext(connect_socket(address))
        connection.sendall(data)
        return connection

    def check(self, count, add_work):
        """Calls add_work() `count` times after a warm-up, and compares the growth of the gateway's
        memory with the growth of its charges."""
        pid = self.node.pid("gateway")

        def measure(repetitions):
            for _ in range(repetitions):
                add_work()
            for address in (self.rpc_address, self.http_address):
                http2.wait_until_read(address)
            return self.metric("budget_bytes") / MIB, harness.anonymous_bytes(pid) / MIB
        measure(1)
        before = measure(count // 10)
        charged, used = (new - old for new, old in zip(measure(count), before))
        print(f"{self._testMethodName}: {used:.1f} MiB used, {charged:.1f} MiB charged", flush=True)
        self.assertEqual(self.metric("budget_rejected_total"), 0)
        self.assertEqual(self.metric("budget_reclaimed_total"), 0)

        # The allocator retains some freed memory.
        self.assertLessEqual(used, 1.1 * charged + 1)

    def test_idle_grpc_connections(self):
        self.start()
        get = http2.call(1, http2.GET, http2.message(b"\x0a\1k"))
        self.check(400, lambda: self.send_frames(get).status(1))

    def test_idle_tls_connections(self):
        self.start(tls=True)
        context = self.keys.context()
        self.check(300, lambda: self.send_frames(b"", context))

    def test_idle_http_connections(self):
        self.start()
        request = b"GET /kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n"
        self.check(400, lambda: self.send_bytes(self.http_address, request).recv(4096))

    def test_tls_handshakes(self):
        self.start(tls=True)
        hello = http2.client_hello()
        self.check(300, lambda: self.send_bytes(self.http_address, hello).recv(1))

    def test_incomplete_client_hellos(self):
        self.start(tls=True)
        self.check(200, lambda: self.send_bytes(self.rpc_address, http2.PARTIAL_HELLO))

    def check_watches(self, make_frames):
        """make_frames() returns the frames that open a watch for each of the given requests."""
        self.start()
        totals = itertools.count(500, 500)

        def add_watches():
            total = next(totals)
            self.send_frames(http2.set_window(MIB) + make_frames(
                [kv.WatchRequest(key=b"%d" % number) for number in range(total - 500, total)]))
            harness.wait_for(lambda: self.metric("key_watches") == total, f"{total} watches")
        self.check(10, add_watches)

    def test_watch_calls(self):
        self.check_watches(lambda requests: b"".join(
            http2.call(stream, "/norikv.v1.Kv/Watch", http2.message(request.SerializeToString()))
            for stream, request in zip(itertools.count(1, 2), requests)))

    def test_multiplexed_watches(self):
        self.check_watches(lambda requests: http2.call(1, "/norikv.v1.Kv/MultiWatch", b"".join(
            http2.message(kv.MultiWatchRequest(watch_id=number, create=request).SerializeToString())
            for number, request in enumerate(requests)), end=False))

    def test_calls_with_many_headers(self):
        self.start()
        headers = {f"x_{number}": b"v" * 100 for number in range(80)}
        calls = http2.for_streams(50, lambda each: http2.open_stream(each, http2.PUT, **headers))
        self.check(20, lambda: self.send_frames(calls))

    def check_incomplete_messages(self, frames):
        self.start()
        start = http2.call(1, http2.PUT, http2.message(b"", length=100_000), end=False)
        self.check(30, lambda: self.send_frames(start + frames))

    def test_incomplete_messages_in_one_byte_frames(self):
        self.check_incomplete_messages(http2.frame(http2.DATA, 0, 1, b"x") * 20000)

    def test_small_frames_spread_over_large_reads(self):
        # gRPC ignores a frame of an unknown type.
        self.check_incomplete_messages((http2.frame(http2.DATA, 0, 1, bytes(32))
                                        + http2.frame(0xAA, 0, 0, bytes(4000)) * 7) * 20)

    def test_unread_grpc_responses(self):
        self.start()
        self.assertEqual(self.node.request("PUT", "k", LARGE["value"])[0], 200)
        gets = http2.set_window(0) + http2.for_streams(
            10, lambda stream: http2.call(stream, http2.GET, http2.message(b"\x0a\1k")))
        self.check(40, lambda: self.send_frames(gets).wait_for_headers(10))

    def test_unread_pipeline_results(self):
        self.start()
        self.assertEqual(self.node.request("PUT", "k", bytes(4000))[0], 200)
        request = kv.PipelineRequest(calls=[{"get": {"key": b"k"}}] * 200).SerializeToString()
        frames = http2.set_window(0) + http2.call(1, "/norikv.v1.Kv/Pipeline",
                                                  http2.message(request), end=False)
        totals = itertools.count(200, 200)

        def add_pipeline():
            total = next(totals)
            self.send_frames(frames)
            harness.wait_for(lambda: self.node.metric("kv_requests_total", "gateway",
                                                      operation="get") == total, f"{total} gets")
        self.check(40, add_pipeline)

    def test_unread_http_responses(self):
        self.start()
        self.assertEqual(self.node.request("PUT", "k", bytes(MIB))[0], 200)
        request = b"GET /kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n"
        self.check(40, lambda: self.send_bytes(self.http_address, request).recv(1))


if __name__ == "__main__":
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    harness.main()
