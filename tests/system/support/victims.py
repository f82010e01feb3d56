"""Well-behaved clients that check the guarantees of tenant isolation while they run.

GrpcApi, JsonApi and NativeApi provide the same operations on one gateway. A Victim uses one of them
on every gateway in turn. All results go to an Observer, which has these methods:

    measure(delay_s)       A victim has waited this long.
    fail(victim, check, detail)
"""

import base64
import collections
import contextlib
import http.client
import itertools
import json
import os
import threading
import time

import grpc

from support import clients, etcd

DEADLINE_S = 2
WATCH_LAG_S = 5
EXPIRATION_S = 3
KEPT_TTL_S = 5
ABANDONED_TTL_S = 2
VALUE_BYTES = 8000
LISTED_KEYS = 3

# No deletion takes this long, so a lease that is older has been forgotten.
DELETION_S = 60


class RequestFailed(Exception):
    pass


REQUEST_ERRORS = (RequestFailed, grpc.RpcError, OSError, http.client.HTTPException)


def describe_error(error):
    if isinstance(error, grpc.RpcError):
        return f"{error.code().name}: {error.details()}"
    return f"{type(error).__name__}: {error}"


class GrpcApi:
    def __init__(self, case, keys, node, token):
        self.node = node
        self.open_channel = lambda: keys.channel(node.endpoint)
        self.client = etcd.Client(case, node.endpoint, [("token", token)], keys.channel)
        self.client.timeout_s = DEADLINE_S

    def put(self, key, value):
        self.client.call("Put", key=key, value=value)

    def get(self, key):
        return next((each.value for each in self.client.call("Range", key=key).kvs), None)

    def connect_and_get(self, key):
        with self.open_channel() as channel:
            return channel.unary_unary(
                "/etcdserverpb.KV/Range", etcd.rpc.RangeRequest.SerializeToString,
                etcd.rpc.RangeResponse.FromString)(
                    etcd.rpc.RangeRequest(key=key), DEADLINE_S, self.client.metadata).kvs[0].value

    def count_listed(self):
        return len(self.client.call("Range", **etcd.prefix(b"listed")).kvs)

    def revision(self):
        return self.client.call("Range", key=b"none").header.revision

    def compact(self, revision):
        self.client.call("Compact", revision=revision)

    def watch(self, key):
        """Starts a watch, and returns an iterator over the values of its events."""
        stream = self.client.open("Watch")
        stream.send(create_request={"key": key})
        assert stream.receive().created
        return (event.kv.value for response in iter(lambda: stream.receive(None), None)
                for event in response.events)

    def grant(self, ttl_s):
        return self.client.call("LeaseGrant", TTL=ttl_s).ID

    def attach(self, key, value, lease):
        self.client.call("Put", key=key, value=value, lease=lease)

    def renew(self, _, lease):
        return self.client.call("LeaseKeepAlive", ID=lease).TTL == KEPT_TTL_S


class JsonApi:
    def __init__(self, case, keys, node, token):
        self.case = case
        self.node = node
        self.address = node.http_address()
        self.context = keys.context()
        self.headers = {"Authorization": token}
        self.connections = {}
        case.addCleanup(lambda: [each.close() for each in list(self.connections.values())])

    def connect(self, timeout_s=DEADLINE_S):
        return http.client.HTTPSConnection(self.address, timeout=timeout_s, context=self.context)

    def send(self, connection, path, fields):
        body = json.dumps(fields, default=lambda value: base64.b64encode(value).decode())
        connection.request("POST", f"/v3/{path}", body.encode(), self.headers)
        response = connection.getresponse()
        if response.status != 200:
            raise RequestFailed(f"{response.status} {response.read().decode().strip()}")
        return response

    def call(self, path, **fields):
        """Sends a request on the connection of the calling thread."""
        thread = threading.get_ident()
        connection = self.connections.pop(thread, None) or self.connect()
        try:
            response = json.load(self.send(connection, path, fields))
        except REQUEST_ERRORS:
            connection.close()
            raise
        self.connections[thread] = connection
        if "error" in response:
            raise RequestFailed(response["error"])
        return response

    def put(self, key, value):
        self.call("kv/put", key=key, value=value)

    def get(self, key):
        return next((base64.b64decode(each["value"])
                     for each in self.call("kv/range", key=key).get("kvs", ())), None)

    def connect_and_get(self, key):
        with contextlib.closing(self.connect()) as connection:
            response = json.load(self.send(connection, "kv/range", {"key": key}))
        return base64.b64decode(response["kvs"][0]["value"])

    def count_listed(self):
        return len(self.call("kv/range", **etcd.prefix(b"listed")).get("kvs", ()))

    def revision(self):
        return self.call("kv/range", key=b"none")["header"]["revision"]

    def compact(self, revision):
        self.call("kv/compaction", revision=revision)

    def watch(self, key):
        # The connection ends when the nodes are killed.
        connection = self.connect(None)
        lines = self.send(connection, "watch", {"create_request": {"key": key}})
        assert json.loads(lines.readline())["result"]["created"]

        def values():
            with contextlib.closing(connection):
                for response in map(json.loads, lines):
                    if "error" in response:
                        raise RequestFailed(response["error"])
                    for event in response["result"].get("events", ()):
                        yield base64.b64decode(event["kv"]["value"])
        return values()

    def grant(self, ttl_s):
        return self.call("lease/grant", TTL=ttl_s)["ID"]

    def attach(self, key, value, lease):
        self.call("kv/put", key=key, value=value, lease=lease)

    def renew(self, _, lease):
        return self.call("lease/keepalive", ID=lease)["result"].get("TTL") == str(KEPT_TTL_S)


class NativeApi:
    """The native API has no leases to grant, so the TTL of a key stands for its lease."""

    def __init__(self, case, keys, node, token):
        self.node = node
        self.connect = lambda: clients.StubClient(keys.channel(node.endpoint, token))
        self.client = self.connect()
        case.addCleanup(self.client.close)

    def put(self, key, value):
        self.client.put(DEADLINE_S, key=key, value=value)

    def get(self, key):
        return self.client.get(DEADLINE_S, key=key).value or None

    def connect_and_get(self, key):
        with contextlib.closing(self.connect()) as client:
            return client.get(DEADLINE_S, key=key).value

    def count_listed(self):
        return len(self.client.scan(DEADLINE_S, range={"prefix": b"listed/"}).items)

    def watch(self, key):
        responses = self.client.watch(timeout=None, key=key)
        next(response for response in responses if response.synced)
        return (event.kv.value for response in responses for event in response.events)

    def attach(self, key, value, ttl_s):
        self.client.put(DEADLINE_S, key=key, value=value, ttl_ms=ttl_s * 1000)

    def renew(self, key, ttl_s):
        self.client.touch(DEADLINE_S, key=key, ttl_ms=ttl_s * 1000)
        return True


class Watch:
    """Reads the events of a key whose values start with ascending numbers."""

    def __init__(self, api, key):
        self.node = api.node
        self.number = -1
        self.error = None

        # The acknowledged writes that have not been received, as pairs of a number and a time.
        self.expected = collections.deque()
        threading.Thread(target=self.read, args=(api.watch(key),), daemon=True).start()

    def read(self, values):
        try:
            for value in values:
                self.number = max(self.number, int(value.split()[0]))
            self.error = "the stream has ended"
        except REQUEST_ERRORS as error:
            self.error = describe_error(error)

    def lag_s(self):
        while self.expected and self.expected[0][0] <= self.number:
            self.expected.popleft()
        return time.monotonic() - self.expected[0][1] if self.expected else 0


class Activities:
    """Repeats each function in `activities` on its own thread while the context is open. A
    function that raises Abandoned is started again."""

    class Abandoned(Exception):
        pass

    def __init__(self, name, observer, *activities):
        self.name, self.observer = name, observer
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=self.repeat, args=(each,), daemon=True)
                        for each in activities]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def repeat(self, activity):
        while not self.stopping.wait(0.1):
            try:
                activity()
            except self.Abandoned:
                pass
            except Exception as error:
                self.observer.fail(self.name, activity.__name__, repr(error))
                raise

    def sleep(self, seconds):
        if self.stopping.wait(seconds):
            raise self.Abandoned

    def check(self, condition, check, detail):
        if not condition:
            self.observer.fail(self.name, check, detail)
            raise self.Abandoned


class Victim(Activities):
    def __init__(self, name, observer, apis):
        super().__init__(name, observer, self.use_keys, self.reconnect, self.keep_lease,
                         self.abandon_lease, self.check_watches,
                         *(() if isinstance(apis[0], NativeApi) else (self.compact_history,)))
        self.apis = apis
        self.turns = collections.defaultdict(lambda: itertools.cycle(apis))
        self.numbers = itertools.count()
        self.value = os.urandom(VALUE_BYTES)
        self.latencies_s = []
        self.lag_s = self.overdue_s = 0

        # The values of the failed puts, which may take effect at any time.
        self.unconfirmed = set()

        # The start time of each thread's current request.
        self.started = {}
        for api, number in zip(itertools.cycle(apis), range(max(LISTED_KEYS, len(apis)))):
            api.put(b"listed/%d" % (number % LISTED_KEYS), self.value)
        self.watches = [Watch(api, b"watched") for api in apis]

    def call(self, operation, *arguments):
        thread = threading.get_ident()
        api = next(self.turns[thread, operation])
        self.started[thread] = time.monotonic()
        result = problem = None
        try:
            result = getattr(api, operation)(*arguments)
        except REQUEST_ERRORS as error:
            problem = describe_error(error)
        latency_s = time.monotonic() - self.started.pop(thread)
        self.latencies_s.append(latency_s)
        self.observer.measure(DEADLINE_S if problem else latency_s)

        # The timeout of a JSON request applies only to each read.
        if not problem and latency_s > DEADLINE_S:
            problem = "the response was late"
        self.check(not problem, operation,
                   f"via {api.node.node_id} after {latency_s:.2f} s: {problem}")
        return result

    def acquire(self, key, ttl_s):
        lease = ttl_s if isinstance(self.apis[0], NativeApi) else self.call("grant", ttl_s)
        self.call("attach", key, self.value, lease)
        return lease

    def use_keys(self):
        number = next(self.numbers)
        value = (b"%d " % number + self.value)[:VALUE_BYTES]
        self.unconfirmed.add(value)
        self.call("put", b"watched", value)
        self.unconfirmed.remove(value)
        for watch in self.watches:
            watch.expected.append((number, time.monotonic()))
        self.check(self.call("get", b"watched") in {value, *self.unconfirmed}, "get",
                   "returned another value")
        self.check(self.call("count_listed") == LISTED_KEYS, "count_listed", "keys are missing")

    def reconnect(self):
        self.check(self.call("connect_and_get", b"listed/0") == self.value, "connect_and_get",
                   "returned another value")
        self.sleep(1)

    def compact_history(self):
        """The history would otherwise make the victim one of the largest tenants of a disk."""
        revision = self.call("revision")
        self.sleep(3 * WATCH_LAG_S)
        self.call("compact", revision)

    def keep_lease(self):
        key = b"kept/%d" % time.monotonic_ns()
        lease = self.acquire(key, KEPT_TTL_S)
        while True:
            self.sleep(KEPT_TTL_S / 5)

            # A client retries a failed renewal, so only a lost lease ends the loop.
            is_alive = True
            with contextlib.suppress(self.Abandoned):
                is_alive = self.call("get", key) is not None
            with contextlib.suppress(self.Abandoned):
                is_alive = is_alive and self.call("renew", key, lease)
            self.check(is_alive, "live lease", "was lost")

    def abandon_lease(self):
        """The TTL starts between the two times, and a get sees the key at or after its start."""
        key = b"abandoned/%d" % time.monotonic_ns()
        requested = time.monotonic()
        self.acquire(key, ABANDONED_TTL_S)
        acquired = time.monotonic()
        while True:
            overdue_s = time.monotonic() - acquired - ABANDONED_TTL_S
            if self.call("get", key) is None:
                break
            self.overdue_s = max(self.overdue_s, overdue_s)
            self.observer.measure(overdue_s * DEADLINE_S / EXPIRATION_S)
            self.check(overdue_s < EXPIRATION_S, "abandoned lease",
                       f"still exists {overdue_s:.1f} s after its TTL")
            self.sleep(0.25)

        # The log clock has a resolution of a millisecond, and may drift slightly.
        self.check(time.monotonic() - requested > ABANDONED_TTL_S - 0.05, "abandoned lease",
                   "ended before its TTL")

    def check_watches(self):
        for started in list(self.started.values()):
            self.observer.measure(time.monotonic() - started)
        for watch in list(self.watches):
            lag_s = watch.lag_s()
            self.lag_s = max(self.lag_s, lag_s)
            self.observer.measure(lag_s * DEADLINE_S / WATCH_LAG_S)
            if watch.error:
                self.watches.remove(watch)
            elif lag_s >= WATCH_LAG_S:
                watch.expected.clear()
            self.check(not watch.error and lag_s < WATCH_LAG_S, "watch",
                       f"via {watch.node.node_id}: {watch.error or f'{lag_s:.1f} s behind'}")

    def describe(self):
        ordered = sorted(self.latencies_s) or [0]
        return (f"{self.name}: {len(self.latencies_s):,} requests; "
                f"p50 {ordered[len(ordered) // 2] * 1000:.0f} ms, "
                f"p99 {ordered[len(ordered) * 99 // 100] * 1000:.0f} ms, "
                f"worst {ordered[-1] * 1000:.0f} ms; watches up to {self.lag_s:.1f} s behind; "
                f"abandoned leases up to {self.overdue_s:.1f} s late")


def longest_standstill_s(reads, since):
    """Returns an upper bound on the time for which a keyspace has had one revision. `reads` has the
    start time, the end time and the revision of each read after the time `since`."""
    groups = [list(group) for _, group in itertools.groupby(reads, lambda read: read[2])]
    starts = [since, *(group[-1][0] for group in groups[:-1])]
    ends = [*(group[0][1] for group in groups[1:]), reads[-1][1]]
    return max(end - start for start, end in zip(starts, ends))


class LeaseProbe(Activities):
    """Abandons leases in the keyspace of a hostile tenant. Its requests may fail or wait, because
    they belong to that tenant.

    An expiration may wait for one running deletion, during which the keyspace's revision does not
    change. The probe therefore tolerates the longest time for which it has seen one revision, and
    keeps writing so that an idle keyspace does not look like one with a running deletion."""

    def __init__(self, name, observer, gateways):
        super().__init__(name, observer, self.abandon_lease, self.advance_revision)
        self.clients = itertools.cycle(gateways)
        for client in gateways:
            client.timeout_s = DEADLINE_S
        self.ended_count = 0
        self.overdue_s = 0

    def call(self, method, **fields):
        """Repeats a request until it succeeds."""
        while True:
            with contextlib.suppress(grpc.RpcError):
                return next(self.clients).call(method, **fields)
            self.sleep(0.1)

    def advance_revision(self):
        self.call("Put", key=b"probe")
        self.sleep(0.15)

    def abandon_lease(self):
        key = b"probe/%d" % time.monotonic_ns()
        lease = self.call("LeaseGrant", TTL=ABANDONED_TTL_S).ID
        due = time.monotonic() + ABANDONED_TTL_S
        try:
            next(self.clients).call("Put", key=key, lease=lease)
        except grpc.RpcError:
            return
        self.sleep(due - time.monotonic())
        reads = []
        while True:
            started = time.monotonic()
            response = self.call("Range", key=key)
            if not response.kvs:
                break
            reads.append((started, time.monotonic(), response.header.revision))
            tolerated_s = min(longest_standstill_s(reads, due), DELETION_S)
            self.overdue_s = max(self.overdue_s, started - due)
            self.observer.measure((started - due - tolerated_s) * DEADLINE_S / EXPIRATION_S)
            self.check(started - due - tolerated_s < EXPIRATION_S, "abandoned lease",
                       f"still exists {started - due:.1f} s after its TTL, although no deletion "
                       f"has taken more than {tolerated_s:.1f} s")
            self.sleep(0.2)
        self.ended_count += 1

    def describe(self):
        return (f"{self.name}: {self.ended_count} abandoned leases ended, up to "
                f"{self.overdue_s:.1f} s late")
