"""Runs the checks of the client conformance suite. See clients/README.md."""

import concurrent.futures
import contextlib
import inspect
import itertools
import os
import re
import resource
import threading
import time
import unittest

from support import clients, drivers, harness, proxies
from support.cluster import Cluster
from support.keys import Keys, bearer

SILENCE_LIMIT_S = 2
ATTEMPT_TIMEOUT_S = 5
# The largest error that the checks expect in a remaining TTL.
CLOCK_ERROR_S = 0.1

_numbers = itertools.count()


class Fixture:
    """The cluster and the drivers that all checks of a test program share."""

    current = None

    def __init__(self, *flags, shards=4, prepare=lambda node: None):
        """Must be called from setUpModule. `flags` are passed to the nodes, and `prepare` is called
        with each node before it starts."""
        Fixture.current = self
        # Each link and each of its connections needs two file descriptors.
        _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
        self.drivers = []
        for name in drivers.SELECTED:
            try:
                self.drivers.append(drivers.Driver(name))
            except unittest.SkipTest as reason:
                # The other drivers still run. tests/runner/summary.py parses this line.
                print(f"SKIPPED the {name} driver: {reason}", flush=True)
            else:
                unittest.addModuleCleanup(self.drivers[-1].close)
        if not self.drivers:
            raise unittest.SkipTest("every selected driver was skipped")
        self.keys = Keys()
        self.cluster = Cluster(self, *flags, shards=shards, credentials=self.keys)
        self.nodes = self.cluster.bootstrap(prepare)
        # The test's own requests use the last node, because most faults affect the first one.
        self.stubs = clients.StubClient(self.keys.root_channel(self.nodes[-1].endpoint))
        self.anonymous_channel = self.keys.channel(self.nodes[-1].endpoint)
        self.addCleanup(self.stubs.close)
        self.addCleanup(self.anonymous_channel.close)

    # Cluster expects these two methods of a test case.
    addCleanup = staticmethod(unittest.addModuleCleanup)

    @staticmethod
    def id():
        return "conformance"

    def metric(self, node, name, label=""):
        """Returns the sum of the node's series of a metric whose labels contain `label`."""
        page = node.http("gateway", "GET", "/metrics", headers=bearer(self.keys.root)).body.decode()
        return sum(int(value) for labels, value in re.findall(rf"(?m)^{name}({{.*}})? (\d+)$", page)
                   if label in labels)

    def add_user(self, name, *permissions):
        """Creates a user, and returns its token once every gateway accepts it."""
        token = self.keys.user(self.nodes[0], "add", name, *permissions)
        for node in self.nodes:
            harness.wait_for(lambda node=node: node.request(
                "GET", "a", headers=bearer(token))[0] in (403, 404),
                f"{node.node_id} to know the user")
        return token


class Session(contextlib.ExitStack):
    """The keys, clients and proxies of one check with one driver.

    The methods get(), put() and delete() bypass both the client and the proxies."""

    def __init__(self, driver):
        super().__init__()
        self.driver = driver
        self.fixture = Fixture.current
        self.prefix = f"{driver.name}/{next(_numbers)}/"
        self.key = self.prefix + "key"
        self.endpoints = [node.endpoint for node in self.fixture.nodes]
        self.all_links = []
        self._clients = []

    def close(self):
        try:
            for link in self.all_links:
                link.round_trip_s = 0
                link.restore()
            while self._clients:
                self._clients.pop().close()
        finally:
            self.all_links.clear()
            super().close()

    def client(self, endpoints=None, **options):
        """Opens a client as root. An endpoint is an address or a proxy. If the first endpoint is a
        link, the client starts there. Otherwise, a library starts at a random endpoint."""
        keys = self.fixture.keys
        self._clients.append(drivers.Client(
            self.driver, **{"ca_file": str(keys.ca), "token": keys.root, **options},
            endpoints=self._addresses(endpoints or self.endpoints)))
        return self._clients[-1]

    def _addresses(self, endpoints):
        def closing(proxy):
            return self.enter_context(contextlib.closing(proxy))
        first, *others = endpoints
        if others and isinstance(first, proxies.Link) and self.driver.supports("connection"):
            return closing(proxies.Rotation([
                each if isinstance(each, proxies.Link) else closing(proxies.Link(each))
                for each in endpoints])).addresses
        return [getattr(each, "address", each) for each in endpoints]

    def link(self, target, **options):
        self.all_links.append(proxies.Link(target, **options))
        self.callback(self.all_links[-1].close)
        return self.all_links[-1]

    def links(self, interceptor=None):
        """Returns a link to each gateway, or three links to an interceptor."""
        return [self.link(interceptor.address if interceptor else each) for each in self.endpoints]

    def interceptor(self, cert_file=None):
        directory = self.fixture.keys.directory
        return self.enter_context(contextlib.closing(proxies.Interceptor(
            self.fixture.anonymous_channel, cert_file or directory / "server.pem",
            directory / "server.key")))

    def _call(self, method, key, **fields):
        return clients.retry(lambda: getattr(self.fixture.stubs, method)(
            timeout=ATTEMPT_TIMEOUT_S, key=key.encode("latin-1"), **fields))

    def get(self, key):
        """Returns the GetResponse, or None if the key is missing."""
        response = self._call("get", key)
        return response if response.HasField("version") else None

    def value(self, key):
        response = self.get(key)
        return response and response.value.decode("latin-1")

    def ttl_ms(self, key):
        return int(self.get(key).meta.get("ttl_ms", 0))

    def put(self, key, value, **fields):
        self._call("put", key, value=value.encode("latin-1"),
                   idempotency_key=os.urandom(8).hex(), **fields)

    def delete(self, key):
        self._call("delete", key)

    def batch(self, op, keys, **fields):
        """Puts or deletes many keys."""
        ops = [{op: {"key": key.encode("latin-1"), "idempotency_key": os.urandom(8).hex(),
                     **fields}} for key in keys]
        for start in range(0, len(ops), 1000):
            wait_for(lambda part=ops[start:start + 1000]: not clients.retry(
                lambda: self.fixture.stubs.batch(ops=part)).failed_count, "a batch to succeed")

    def version(self, key):
        return "{0.term}.{0.index}".format(self.get(key).version)

    def expiration(self, key):
        """Returns a lower and an upper bound for the time.monotonic() at which a key expires."""
        before, response, after = time.monotonic(), self.get(key), time.monotonic()
        assert response, f"{key} has expired"
        ttl_s = int(response.meta["ttl_ms"]) / 1000
        return before + ttl_s - CLOCK_ERROR_S, after + ttl_s + CLOCK_ERROR_S

    def wait_for_renewals(self, key, count, since=None):
        """Waits until the TTL of a key has been restarted `count` times, from now or `since` an
        earlier result of expiration(). Fails if the key disappears."""
        bounds = [since or self.expiration(key)]

        def renewed():
            earliest, latest = self.expiration(key)
            if earliest > bounds[-1][1]:
                bounds.append((earliest, latest))
            return len(bounds) > count
        wait_for(renewed, f"{count} renewals of {key}")

    def start_each_call(self, clients_to_use, timeout_ms=None):
        """Starts one call of each kind that the driver supports, and returns the Calls. Each call
        uses the next client of an iterable. See verify_each_call()."""
        def key(name):
            return f"{self.prefix}calls/{name}"
        commands = {
            "get": {"key": key("get")},
            "put": {"key": key("put"), "value": "1", "if_match": "0.0"},
            "delete": {"key": key("delete")},
            "increment": {"key": key("increment"), "delta": "1"},
            "touch": {"key": key("touch"), "ttl_ms": 1000},
            "txn": {"ops": [{"op": "increment", "key": key("txn"), "delta": "1"}]},
            "batch": {"ops": [{"op": "put", "key": key("batch"), "value": "1"}]},
            "scan": {"prefix": key("")},
        }
        clients_to_use = iter(clients_to_use)
        calls = [next(clients_to_use).start(op, timeout_ms=timeout_ms, **fields)
                 for op, fields in commands.items() if self.driver.supports(op)]
        calls.append(next(clients_to_use).watch(key=key("watch"), timeout_ms=timeout_ms).creation)
        if self.driver.supports("keep_alive"):
            calls.append(next(clients_to_use).keep_alive(
                key("keep_alive"), "1", ttl_ms=60_000, timeout_ms=timeout_ms).creation)
        return calls

    def verify_each_call(self, calls):
        """Checks that the calls of start_each_call() succeed, and that each write applies once."""
        for call in calls:
            call.result()
            op = call.command["op"]
            if op in ("put", "increment", "txn", "batch", "keep_alive"):
                value = self.value(f"{self.prefix}calls/{op}")
                assert value == "1", f"{call} returned {call.result()} and wrote {value!r}"


class Counting:
    """Increments a key in the background, so that a fault can begin during a call."""

    def __init__(self, s, kv):
        self._s = s
        self._watch = kv.watch(key=s.key, initial_state=False).ready()
        self._calls = []
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, args=[kv], daemon=True)
        self._thread.start()
        s.callback(self._stopping.set)

    def _run(self, kv):
        while not self._stopping.wait(0.02 if kv.driver.supports("connection") else 0.2):
            self._calls.append(kv.start("increment", key=self._s.key, delta="1",
                                        timeout_ms=drivers.FOREVER_MS))
            self._calls[-1].future.exception()

    def verify(self):
        """Checks that each increment was applied once, and was delivered once by a watch."""
        count = len(self._calls)
        wait_for(lambda: len(self._calls) > count + 1, "more increments")
        self._stopping.set()
        self._thread.join(harness.TIMEOUT_S)
        expected = [str(i + 1) for i in range(len(self._calls))]
        for values in ([call.result()["value"] for call in self._calls],
                       self._watch.values(len(expected))):
            assert values == expected, values


def wait_for(condition, description):
    """Polls slowly, because many checks wait at the same time."""
    return harness.wait_for(condition, description, drivers.HANG_S, interval_s=0.2)


def accepted(links):
    return [link.accepted for link in links]


class _Run:
    """The execution of one check with one driver."""

    def __init__(self, check, driver):
        self.session = Session(driver)
        self.error = None
        self._phases = self._start(check)

    def _start(self, check):
        if inspect.isgeneratorfunction(check):
            yield from check(self.session)
        else:
            check(self.session)

    def advance(self):
        """Runs the check up to its next `yield`, and closes the session if the check has ended."""
        try:
            try:
                next(self._phases)
            except StopIteration:
                self.finish()
        except Exception as error:
            self.error = self.error or error

    def finish(self):
        session, self.session = self.session, None
        try:
            if session is not None:
                session.close()
        except Exception as error:
            self.error = self.error or error


def _staggered(runs):
    """Yields the runs slowly. If all clients connected at once, their TLS handshakes could keep a
    small machine busy for longer than the silence limit."""
    for run in runs:
        yield run
        time.sleep(0.05)


class Checks(unittest.TestCase):
    """Turns each method check_NAME(self, session) into a test case that covers all drivers.

    The checks mostly wait, so all selected checks of a class run concurrently, before the first
    case reports its result. If the class defines fault(), each check is a generator with up to
    three phases, separated by `yield`, which run before, during and after the fault."""

    # The number of checks that run at a time with each driver.
    concurrency = 32

    def __init_subclass__(cls):
        cls._selected = {}
        for name in dir(cls):
            if name.startswith("check_"):
                setattr(cls, "test_" + name.removeprefix("check_"), lambda self: self._report())

    def __init__(self, name):
        super().__init__(name)
        # unittest creates only the cases that the command line selects.
        self._selected[name] = self
        self._runs = {}

    @classmethod
    def fault(cls, sessions):
        """Returns a context manager that injects a fault and repairs it."""
        return contextlib.nullcontext()

    @classmethod
    def setUpClass(cls):
        fixture = Fixture.current
        cls.addClassCleanup(fixture.cluster.restore_redundancy)
        started = time.monotonic()
        for name, case in cls._selected.items():
            check = getattr(case, "check_" + name.removeprefix("test_"))
            case._runs = {driver.name: _Run(check, driver) for driver in fixture.drivers}
        runs = [run for case in cls._selected.values() for run in case._runs.values()]
        with concurrent.futures.ThreadPoolExecutor(cls.concurrency * len(fixture.drivers)) as pool:
            list(pool.map(_Run.advance, _staggered(runs)))
            with cls.fault([run.session for run in runs if run.session and not run.error]):
                list(pool.map(_Run.advance, runs))
            list(pool.map(_Run.advance, runs))
            list(pool.map(_Run.finish, runs))
        print(f"\n{cls.__name__} took {time.monotonic() - started:.0f} s", flush=True)

    def _report(self):
        for name, run in self._runs.items():
            with self.subTest(driver=name):
                if isinstance(run.error, drivers.NotApplicable) and (
                        name == "norikvctl" or run.error.args == ("cancel",)):
                    print(f"{self._testMethodName} does not apply to {name}: {run.error}")
                elif run.error:
                    raise run.error
