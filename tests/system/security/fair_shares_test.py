"""Checks that one user cannot exhaust a pool of the gateway for the other users.

Each pool has a row in POOLS. A greedy user fills the pool, and then a second user's request and an
administrator's RemoveUser must succeed at the first attempt. All clients run on one host.
tests/unit/gateway/fair_shares_test.c tests the pools that a small node cannot reach."""

import collections
import contextlib
import hashlib
import itertools
import queue
import resource
import socket
import struct
import uuid

import grpc

from support import clients, harness, http2
from support.keys import audit, bearer, settings
from support.users import UsersTest

# The limits on open files and on memory keep the pools small.
OPEN_FILES = 2048
GRPC_CONNECTIONS = 240
HTTP_CONNECTIONS = OPEN_FILES // 4
SMALL_POOLS = settings(memory__limit_bytes="384MiB", limits__inflight_max=1200,
                       limits__request_timeout_ms=60000)

# A connection with this many calls may use the reserves for light connections.
LIGHT_CALLS = 30
SMALL = {"key": b"small"}
MEDIUM = {"key": b"medium", "value": bytes(200_000)}
LARGE = {"key": b"large", "value": bytes(900_000)}

# The second operation is invalid, so the batch holds its memory without sending it to a shardhost.
LARGE_BATCH = {"ops": [{"get": SMALL}, {"put": {"key": b"k", "value": bytes(1_100_000)}}]}


class User:
    """Opens connections with the token of one user, and closes them when `stack` is closed."""

    def __init__(self, node, token, stack):
        self.node = node
        self.headers = bearer(token)
        self.stack = stack
        self.client = self.connect()

    def connect(self):
        channel = clients.channel(self.node.rpc_address)
        return self.stack.enter_context(contextlib.closing(clients.StubClient(channel)))

    def start(self, method, fields):
        """Starts a unary call, and returns its future."""
        names = method.split("/")
        request = self.client.request(*names, fields)
        return self.client.method(*names).future(request, timeout=harness.TIMEOUT_S,
                                                 metadata=self.headers.items())

    def await_arrival(self):
        """Waits until the gateway has processed the earlier calls of `client`."""
        self.start("Kv/Get", {}).exception()

    def multi_watch(self, requests):
        return self.client.method("Kv", "MultiWatch")(requests, timeout=harness.TIMEOUT_S,
                                                      metadata=self.headers.items())

    def connect_raw(self):
        connection = http2.Connection(self.node.rpc_address)
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.stack.callback(connection.close, reset=True)
        return connection

    def raw_call(self, stream, method, fields):
        """Returns the frames of a call. If `fields` is None, the call has no message."""
        path = method if method.startswith("/") else f"/norikv.v1.{method}"
        frames = http2.open_stream(stream, path,
                                   authorization=self.headers["authorization"].encode())
        if fields is None:
            return frames
        body = fields and self.client.request(*method.split("/"), fields).SerializeToString()
        return frames + http2.frame(http2.DATA, http2.END_STREAM, stream,
                                    http2.message(body or b""))

    def start_http(self, method, path, body=b"", missing_bytes=0):
        """Sends a request, and returns a function that waits for its status."""
        host, port = self.node.http_address().rsplit(":", 1)
        connection = self.stack.enter_context(
            socket.create_connection((host, int(port)), timeout=harness.TIMEOUT_S))
        connection.sendall(f"{method} {path} HTTP/1.1\r\nHost: {host}\r\n"
                           f"Authorization: {self.headers['authorization']}\r\n"
                           f"Content-Length: {len(body) + missing_bytes}\r\n\r\n".encode() + body)
        return lambda: int(connection.recv(12, socket.MSG_WAITALL)[9:])


# ---- Ways to fill a pool, each of which returns when the gateway has enforced the limit ----

def open_calls(method, fields, count, is_exhausted):
    """Opens connections with `count` calls each, and never accepts a response."""
    def fill(user):
        connections = []
        calls = http2.for_streams(count, lambda stream: user.raw_call(stream, method, fields))
        no_window = struct.pack(">HI", http2.INITIAL_WINDOW_SIZE, 0)
        while len(connections) < GRPC_CONNECTIONS and not is_exhausted(user, connections[-3:]):
            connections.append(user.connect_raw())
            connections[-1].send(http2.frame(http2.SETTINGS, 0, 0, no_window) + calls)
            connections[-1].sync()
        harness.wait_for(lambda: is_exhausted(user, connections), "the limit")
    return fill


def rejected(*texts):
    def is_exhausted(_, connections):
        for connection in connections:
            connection.pump()
        return any(text.encode() in body for connection in connections
                   for _, _, _, body in connection.frames for text in texts)
    return is_exhausted


def after_all_connections(metric, **labels):
    return lambda user, connections: (len(connections) == GRPC_CONNECTIONS
                                      and user.node.metric(metric, "gateway", **labels) > 0)


def open_connections(is_authenticated, incomplete_calls=0):
    def fill(user):
        connections = []
        while all(connection.pump() or connection.open for connection in connections):
            connections.append(user.connect_raw())
            if is_authenticated:
                connections[-1].send(user.raw_call(1, "Kv/Get", SMALL))
                connections[-1].status(1)
            connections[-1].send(b"".join(user.raw_call(3 + 2 * number, "Kv/Put", None)
                                          for number in range(incomplete_calls)))
        # Even a gateway without users would evict an idle connection.
        for connection in connections:
            connection.send(http2.frame(http2.SETTINGS, 0, 0))
    return fill


def send_large_requests(text, method, make_fields):
    def fill(user):
        calls = []
        while not any(call.done() and text in (call.details() or "") for call in calls):
            assert len(calls) < GRPC_CONNECTIONS, [call.details() for call in calls if call.done()]
            user.client = user.connect()
            calls.append(user.start(method, make_fields()))
            # gRPC cancels a call as soon as its future is no longer referenced.
            user.stack.callback(calls[-1].cancel)
            user.await_arrival()
    return fill


def large_put():
    """Returns a put that the gateway resends if it loses its connection to the shardhost."""
    return {**LARGE, "idempotency_key": uuid.uuid4().hex}


def create_watches(user):
    requests = (user.client.request("Kv", "MultiWatch", {"watch_id": number, "create": SMALL})
                for number in itertools.count())
    responses = user.multi_watch(itertools.islice(requests, 65536))
    user.stack.callback(responses.cancel)
    assert "watches" in next(each.end.message for each in responses if each.HasField("end"))


def open_http_streams(user):
    while user.start_http("GET", "/watch?key=small")() == 200:
        pass


def send_http_requests(user):
    # /watch without a key fails at once, unless the user has too many requests in progress.
    for _ in range(HTTP_CONNECTIONS):
        user.start_http("GET", "/kv/small")
        if user.node.http("gateway", "GET", "/watch?x", headers=user.headers).status == 429:
            return
    raise AssertionError("no request was rejected")


def send_incomplete_http_bodies(user):
    while user.node.http("gateway", "PUT", "/kv/k", MEDIUM["value"], user.headers).status == 200:
        for _ in range(4):
            user.start_http("PUT", "/kv/k", MEDIUM["value"], missing_bytes=1)


# ---- Requests of the second user, each of which returns a function that checks the result ----

def unary(method, fields):
    def start(user):
        call = user.start(method, fields)
        user.await_arrival()

        def check():
            assert getattr(call.result(), "failed_count", 0) == 0
        return check
    return start


def stream(path, fields=None):
    def start(user):
        request = fields and user.client.request(*path.split("/"), fields).SerializeToString()
        responses = user.client.channel.unary_stream(
            path if path.startswith("/") else f"/norikv.v1.{path}")(
                request or b"", timeout=harness.TIMEOUT_S, metadata=user.headers.items())
        return lambda: next(responses)
    return start


def over_http(method, path, body=b""):
    def start(user):
        status = user.start_http(method, path, body)
        user.start_http("GET", "/watch?x")()

        def check():
            assert status() == 200
        return check
    return start


GET = unary("Kv/Get", SMALL)
WATCH = stream("Kv/Watch", SMALL)
INITIAL_STATE = {"key": MEDIUM["key"], "send_initial_state": True}
OK_TO_STOP = {"node_ids": [harness.Node.node_id]}

# `paused` is the role that is stopped until all requests have arrived, so that they stay in the
# pool.
Pool = collections.namedtuple("Pool", "name fill request paused", defaults=[None])
POOLS = (
    Pool("gRPC connections", open_connections(True), GET),
    Pool("gRPC connections without a call", open_connections(False), GET),
    Pool("gRPC memory quota", open_connections(True, 1000), unary("Kv/Put", LARGE)),
    Pool("gRPC memory quota before authentication", open_connections(False, 1000), GET),
    Pool("open calls", open_calls("Kv/Get", SMALL, LIGHT_CALLS, rejected("too many calls")), GET),
    Pool("watch calls", open_calls("Kv/MultiWatch", None, 200, rejected("too many watch calls")),
         WATCH),
    Pool("Heartbeat streams",
         open_calls("Kv/Heartbeat", {}, 16, rejected("too many Heartbeat streams are open")),
         stream("Kv/Heartbeat")),
    Pool("health streams", open_calls(http2.HEALTH_WATCH, {}, 100, rejected("too many health")),
         stream(http2.HEALTH_WATCH)),
    Pool("open calls that are cluster watches",
         open_calls("Meta/WatchCluster", {}, 200, rejected("too many calls")),
         stream("Meta/WatchCluster")),
    Pool("key watches", create_watches, WATCH),
    Pool("memory of watches",
         open_calls("Kv/Watch", INITIAL_STATE, 1,
                    after_all_connections("gateway_key_watch_failures_total", reason="overloaded")),
         stream("Kv/Watch", INITIAL_STATE)),
    Pool("memory of responses",
         open_calls("Kv/Get", {"key": MEDIUM["key"]}, 2,
                    after_all_connections("gateway_reads_waiting_for_memory")),
         unary("Kv/Get", {"key": LARGE["key"]})),
    Pool("admission of scans",
         open_calls("Kv/Scan", {"limit": 1}, 4, rejected("the gateway has too many requests")),
         unary("Kv/Scan", {"limit": 1}), "shardhost"),
    Pool("requests in flight",
         open_calls("Kv/Get", SMALL, LIGHT_CALLS, rejected("in flight on this gateway")), GET,
         "shardhost"),
    Pool("bytes in flight, and the pending writes of the shardhost",
         send_large_requests("in flight on this", "Kv/Put", large_put),
         unary("Kv/Put", {**LARGE, "idempotency_key": "a"}), "shardhost"),
    Pool("memory of batches",
         send_large_requests("too many batches", "Kv/Batch", lambda: LARGE_BATCH),
         unary("Kv/Batch", {"ops": [{"put": {**LARGE, "idempotency_key": "b"}}]}), "shardhost"),
    Pool("admin calls", open_calls("Admin/GetPlacement", {}, 20, rejected("too many admin calls")),
         unary("Admin/GetPlacement", {}), "admin"),
    Pool("ok-to-stop checks",
         open_calls("Admin/OkToStop", OK_TO_STOP, 20, rejected("too many checks")),
         unary("Admin/OkToStop", OK_TO_STOP), "shardhost"),
    Pool("load queries", open_calls("Admin/GetLoad", {}, 20, rejected("too many load queries")),
         unary("Admin/GetLoad", {}), "shardhost"),
    Pool("HTTP connections", send_http_requests, over_http("GET", "/kv/small"), "shardhost"),
    Pool("HTTP streams", open_http_streams, over_http("GET", "/watch?key=small")),
    Pool("HTTP bodies", send_incomplete_http_bodies, over_http("PUT", "/kv/k", LARGE["value"])),
)


def count_closed(connections):
    return sum(not (connection.pump() or connection.open) for connection in connections)


class FairShares(UsersTest):
    def start_with_users(self, names, *flags):
        """Starts a node. Returns it and the tokens of `names`, "other" and "admin"."""
        node = self.start(*self.keys.secret, *flags,
                          *settings(auth__admin_token_file=self.keys.root_file))
        client = self.client(node)

        def add(name, **fields):
            token = hashlib.sha256(name.encode()).hexdigest()
            self.call(client, self.keys.root, "Admin", "AddUser", name=name,
                      token_sha256=hashlib.sha256(token.encode()).digest(), **fields)
            return token
        tokens = {name: add(name, operator=True, read=[b""], write=[b""])
                  for name in (*names, "other")}
        tokens["admin"] = add("admin", admin=True)
        for fields in ({**SMALL, "value": b"1"}, MEDIUM, LARGE):
            clients.retry(lambda fields=fields: self.call(client, self.keys.root, "Kv", "Put",
                                                          **fields))
        self.wait_for_status(node, tokens["admin"], 200, "/kv/small")
        client.close()
        return node, tokens

    def check_pools(self, worker_count):
        names = [f"greedy{number}" for number in range(len(POOLS))]
        node, tokens = self.start_with_users(names, *SMALL_POOLS,
                                             *settings(server__gateway_workers=worker_count))
        for name, pool in zip(names, POOLS):
            with self.subTest(pool.name), contextlib.ExitStack() as stack:
                greedy, other, admin = (User(node, tokens[each], stack)
                                        for each in (name, "other", "admin"))
                with node.paused(pool.paused) if pool.paused else contextlib.nullcontext():
                    pool.fill(greedy)
                    check_request = pool.request(other)
                    if not pool.paused:
                        check_request()
                    check_removal = unary("Admin/RemoveUser", {"name": name})(admin)
                if pool.paused:
                    check_request()
                check_removal()
            harness.wait_for(lambda: node.metric("gateway_connections", "gateway") == 0
                             and node.metric("gateway_inflight_bytes", "gateway") < 1000,
                             "the pools to drain")

    def test_pools_with_one_worker(self):
        self.check_pools(1)

    def test_pools_with_four_workers(self):
        self.check_pools(4)

    def test_pools_while_the_user_list_is_loading(self):
        node, tokens = self.start_with_users(["greedy"], *SMALL_POOLS)
        with contextlib.ExitStack() as stack:
            with node.paused("shardhost"):
                node.kill_role("gateway")
                harness.wait_for(lambda: self.is_live(node), "a new gateway")
                greedy, other, admin = (User(node, tokens[each], stack)
                                        for each in ("greedy", "other", "admin"))
                for number in range(GRPC_CONNECTIONS):
                    greedy.headers = bearer(f"{number:064}")
                    connection = greedy.connect_raw()
                    connection.send(greedy.raw_call(1, "/grpc.health.v1.Health/Check", {}))
                    connection.status(1)
                greedy.headers = bearer(tokens["greedy"])
                open_calls("Kv/Get", SMALL, LIGHT_CALLS, rejected("waiting for the user"))(greedy)

                def count_waiting():
                    return node.metric("gateway_requests_waiting_for_users", "gateway")
                expected_count = count_waiting() + 2
                calls = (other.start("Kv/Get", SMALL),
                         admin.start("Admin/RemoveUser", {"name": "greedy"}))
                harness.wait_for(lambda: count_waiting() >= expected_count
                                 or any(call.done() for call in calls), "the calls to be queued")
            for call in calls:
                call.result()

            # The connections with invalid tokens have not become users of their own.
            connections = []
            for _ in range(GRPC_CONNECTIONS // 2):
                connections.append(other.connect_raw())
                connections[-1].send(other.raw_call(1, "Kv/Get", SMALL))
                self.assertEqual(connections[-1].status(1), http2.OK)
            self.assertEqual(count_closed(connections), 0)

    @harness.long_only("full-load")
    def test_a_full_load_of_admitted_calls_closes_no_connection(self):
        node, tokens = self.start_with_users(["writer"], *settings(
            memory__limit_bytes="8GiB", limits__request_timeout_ms=60000))
        with contextlib.ExitStack() as stack:
            writer, other = (User(node, tokens[each], stack) for each in ("writer", "other"))
            connections = []
            with node.paused("shardhost"):
                for method, count in (("Kv/MultiWatch", 75), ("Kv/Get", 70)):
                    fields = SMALL if method == "Kv/Get" else None
                    calls = http2.for_streams(200, lambda n: other.raw_call(n, method, fields))
                    for _ in range(count):
                        connections.append(other.connect_raw())
                        connections[-1].send(calls)
                        connections[-1].sync()
                puts = []
                for _ in range(24):
                    writer.client = writer.connect()
                    puts += [writer.start("Kv/Put", large_put()) for _ in range(10)]
                    writer.await_arrival()
                harness.wait_for(lambda: count_closed(connections) or any(p.done() for p in puts)
                                 or node.metric("gateway_inflight_bytes", "gateway")
                                 > len(puts) * len(LARGE["value"]), "the puts to arrive")
                self.assertEqual(count_closed(connections), 0)
                self.assertEqual([put.details() for put in puts if put.done()], [])

    def test_the_rate_limit_counts_the_operations_of_a_user_on_both_ports(self):
        node, tokens = self.start_with_users(["greedy"], *settings(limits__user_requests_per_s=2))
        batch = {"ops": [{"get": SMALL}] * 1000}
        with contextlib.ExitStack() as stack:
            greedy, other, admin = (User(node, tokens[each], stack)
                                    for each in ("greedy", "other", "admin"))
            for user in (greedy, admin, admin):
                unary("Kv/Batch", batch)(user)()
            self.assertIn("limits.user_requests_per_s", greedy.start("Kv/Get", SMALL).details())
            self.assertEqual(greedy.start_http("GET", "/kv/small")(), 429)
            self.assertEqual(greedy.start_http("GET", "/watch?key=small")(), 429)
            self.assertIn("limits.user_requests_per_s", greedy.start("Admin/GetLoad", {}).details())
            self.assertEqual(greedy.start_http("GET", "/meta/load")(), 429)
            self.assertEqual(greedy.start_http("GET", "/meta/cluster")(), 200)
            self.assertEqual(other.start_http("GET", "/kv/small")(), 200)
        self.assertGreaterEqual(node.metric("gateway_rate_limited_total", "gateway"), 3)
        self.assertEqual({event["user"] for event in audit(node)
                          if "limits.user_requests_per_s" in event.get("reason", "")}, {"greedy"})

    def test_a_call_with_too_many_metadata_entries_is_rejected(self):
        node, tokens = self.start_with_users([])
        with contextlib.ExitStack() as stack:
            user = User(node, tokens["other"], stack)

            # The token and the user agent are two more entries.
            user.headers.update({f"x-{number}": "y" for number in range(62)})
            GET(user)()
            user.headers["x-last"] = "y"
            self.assertIn("64 metadata entries", user.start("Kv/Get", SMALL).details())
            for start in (WATCH, stream("Meta/WatchCluster")):
                with self.assertRaisesRegex(grpc.RpcError, "64 metadata entries"):
                    start(user)()

    def test_a_lock_queue_outlasts_the_user_of_its_key_watch(self):
        node, tokens = self.start_with_users(["removed"])
        with contextlib.ExitStack() as stack:
            users = [User(node, tokens[name], stack) for name in ("removed", "other")]
            removed = stream("Kv/WaitForLock", SMALL)(users[0])
            removed()
            other = stream("Kv/WaitForLock", SMALL)(users[1])
            other()
            self.keys.user(node, "remove", "removed")
            with self.assertRaisesRegex(grpc.RpcError, "UNAUTHENTICATED"):
                removed()
            unary("Kv/Delete", SMALL)(users[1])()
            turn = clients.stub_module("norikv.v1.kv_pb2").WaitForLockResponse(state="TURN")
            self.assertIn(turn.SerializeToString(), iter(other, None))

    def test_a_multi_watch_without_watches_ends_with_its_credentials(self):
        node, tokens = self.start_with_users(["removed"])
        with contextlib.ExitStack() as stack:
            def open_stream(token):
                requests = queue.Queue()
                stack.callback(requests.put, None)
                responses = User(node, token, stack).multi_watch(iter(requests.get, None))
                responses.initial_metadata()
                return responses
            removed, rotated, other = (open_stream(tokens[name])
                                       for name in ("removed", "admin", "other"))
            self.keys.user(node, "remove", "removed")
            self.assertEqual(removed.code(), grpc.StatusCode.UNAUTHENTICATED)
            self.keys.user(node, "rotate", "admin", "--overlap", "2s")
            self.assertEqual(rotated.code(), grpc.StatusCode.UNAUTHENTICATED)
            self.assertIn("expired", rotated.details())
            self.assertTrue(other.is_active())


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, OPEN_FILES))
    harness.main()
