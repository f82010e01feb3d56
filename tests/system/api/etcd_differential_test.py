"""Sends the same random requests to NoriKV and to etcd, and compares all responses and events.

The comparison ignores member IDs, terms, remaining TTLs, the grouping of events, and the order of
the lists that etcd takes from hash tables. The requests come in rounds. Watches are created and
canceled before a round, and their events are compared after it. Only then is the history compacted,
because a concurrent compaction would remove previous values from etcd's events. The calls to NoriKV
alternate between its two ports.

The reference is the etcd in PATH if its version is at least 3.7, and otherwise etcd 3.5, whose
Range then stands in for RangeStream."""

import collections
import itertools
import pathlib
import queue
import random
import re
import shutil
import subprocess
import unittest

import grpc

from support import etcd, harness

REQUESTS = 100_000 if harness.LONG else 4000
ROUND_REQUESTS = 250

# etcd's sort keeps equal elements in order only for up to 12 elements.
KEYS = (b"\0", b"a", b"a\0", b"a/1", b"a/2", b"b", b"b/1", b"c", b"d", b"\xff", b"\xff\xff")
LEASES = (1, 2, 3, -4)

# This is more than a transaction with several deletions may delete.
LARGE_KEYS = 12_000
LARGE_PREFIX = etcd.prefix(b"big")

READ_REQUESTS = {"Range": etcd.rpc.RangeRequest, "RangeStream": etcd.rpc.RangeRequest,
                 "Txn": etcd.rpc.TxnRequest}

Failure = collections.namedtuple("Failure", "code text")
DUPLICATE_KEY = Failure("INVALID_ARGUMENT", "etcdserver: duplicate key given in txn request")
STATE_FAILURES = (Failure("INVALID_ARGUMENT", "etcdserver: key not found"),
                  Failure("NOT_FOUND", "etcdserver: requested lease not found"),
                  *(Failure("OUT_OF_RANGE", f"etcdserver: mvcc: required revision {problem}")
                    for problem in ("is a future revision", "has been compacted")))


class Generator:
    """Draws the fields of requests. `revision` and `compacted` follow the stores."""

    def __init__(self):
        self.rng = random.Random(harness.SEED)
        self.revision, self.compacted = 1, 0

        # Set if the last transaction may have a duplicate key that etcd fails to notice.
        self.may_hide_duplicate = False

    def chance(self, probability):
        return self.rng.random() < probability

    def maybe(self, probability, **fields):
        """Returns each of the fields with this probability."""
        return {name: value for name, value in fields.items() if self.chance(probability)}

    def key(self):
        return b"" if self.chance(0.004) else self.rng.choice(KEYS)

    def keys(self, range_probability=0.5):
        return {"key": self.key(), **self.maybe(range_probability, range_end=self.rng.choice(KEYS))}

    def value(self):
        # The large values exceed the response of a write, and a few of them exceed a page.
        (size,) = self.rng.choices((0, 1, 3000, 400_000), (50, 900, 48, 2))
        return self.rng.choice((b"x", b"y", b"z")) * size

    def some_revision(self):
        lowest = self.compacted - 2 if self.chance(0.3) else self.revision - 10
        return self.rng.choice((self.compacted, *(self.rng.randint(lowest, self.revision + 1)
                                                  for _ in range(9))))

    def range(self):
        bounds = {f"{side}_{name}_revision": self.some_revision()
                  for side in ("min", "max") for name in ("mod", "create")}
        return {**self.keys(0.8), **self.maybe(0.08, count_only=True, **bounds),
                **self.maybe(0.3, limit=self.rng.randint(-1, 5), revision=self.some_revision(),
                             sort_order=self.rng.randrange(3), sort_target=self.rng.randrange(5),
                             serializable=True, keys_only=True)}

    def put(self):
        fields = {"key": self.key(), "value": self.value(), "prev_kv": self.chance(0.4),
                  **self.maybe(0.15, lease=self.rng.choice(LEASES)),
                  **self.maybe(0.05, ignore_value=True, ignore_lease=True)}
        if "ignore_value" in fields and self.chance(0.9):
            del fields["value"]
        return fields

    def delete_range(self):
        return {**self.keys(0.2), "prev_kv": self.chance(0.5)}

    def compare(self):
        operands = (("version", self.rng.randrange(4)), ("create_revision", self.some_revision()),
                    ("mod_revision", self.some_revision()), ("value", self.value()[:3000]),
                    ("lease", self.rng.choice((0, *LEASES))))
        target = self.rng.randrange(len(operands))
        name, operand = self.rng.choice(operands) if self.chance(0.05) else operands[target]
        return {**self.keys(0.2), "target": target, "result": self.rng.randrange(4),
                **self.maybe(0.9, **{name: operand})}

    def operation(self, depth):
        (kind,) = self.rng.choices(("range", "put", "delete_range", "txn", None),
                                   (40, 35, 10, 15 if depth < 3 else 0, 0.2))
        if kind == "txn":
            return {"request_txn": etcd.rpc.TxnRequest(**self.txn(depth + 1)).SerializeToString()}
        if kind is None:
            return {}
        fields = getattr(self, kind)()
        if kind == "delete_range" and (depth > 0 or fields.get("range_end") == b"\0"):
            self.may_hide_duplicate = True
        return {f"request_{kind}": fields}

    def txn(self, depth=0):
        fields = {name: [self.operation(depth) for _ in range(self.rng.randrange(4))]
                  for name in ("success", "failure")}
        count = self.rng.randint(124, 129) if self.chance(0.003) else self.rng.randrange(3)
        return {**fields, "compare": [self.compare() for _ in range(count)]}

    def request(self):
        """Returns the name of a method and the fields of its request."""
        self.may_hide_duplicate = False
        lease = {"ID": self.rng.choice(LEASES)}
        ttl = 9_000_000_000 + self.rng.randrange(2) if self.chance(0.1) else 100_000
        choices = ((30, "Range", self.range), (22, "Put", self.put), (30, "Txn", self.txn),
                   (5, "DeleteRange", self.delete_range),
                   (4, "LeaseGrant", lambda: {**lease, "TTL": ttl}),
                   (1, "LeaseRevoke", lambda: lease), (1, "LeaseKeepAlive", lambda: lease),
                   (2, "LeaseTimeToLive", lambda: {**lease, "keys": self.chance(0.7)}),
                   (1, "LeaseLeases", dict))
        ((_, method, draw),) = self.rng.choices(choices, [choice[0] for choice in choices])
        return method, draw()

    def watch(self):
        start = self.rng.randint(max(self.compacted, 1), self.revision + 20)
        return {**self.keys(0.7), "filters": self.rng.choice(([], [], [], [0], [1], [0, 1])),
                **self.maybe(0.2, watch_id=self.rng.randint(1, 5)),
                **self.maybe(0.5, prev_kv=True, fragment=True,
                             start_revision=max(self.compacted, 1) if self.chance(0.3) else start)}


def normalize(response):
    if response.HasField("header"):
        response.header.cluster_id = response.header.member_id = response.header.raft_term = 0
    if isinstance(response, etcd.rpc.LeaseTimeToLiveResponse):
        response.TTL = min(response.TTL, 1)
        response.keys.sort()
    elif isinstance(response, etcd.rpc.LeaseLeasesResponse):
        response.leases.sort(key=lambda lease: lease.ID)
    return response


def omit_leases(request, response):
    """Removes the leases from the ranges with `keys_only`, because etcd 3.7 usually omits them."""
    if isinstance(request, etcd.rpc.TxnRequest):
        branch = request.success if response.succeeded else request.failure
        for operation, result in zip(branch, response.responses):
            if operation.HasField("request_range"):
                omit_leases(operation.request_range, result.response_range)
            elif operation.HasField("request_txn"):
                nested = etcd.rpc.TxnResponse.FromString(result.response_txn)
                omit_leases(etcd.rpc.TxnRequest.FromString(operation.request_txn), nested)
                result.response_txn = nested.SerializeToString()
    elif request.keys_only:
        for pair in response.kvs:
            pair.lease = 0


class Store:
    """One of the two servers, with a Watch stream that collects the events of each watch."""

    has_version_3_7 = True

    def __init__(self, case, *addresses):
        self.clients = itertools.cycle([etcd.Client(case, address) for address in addresses])
        self.stream = next(self.clients).open("Watch")
        self.events = collections.defaultdict(list)

    def call(self, method, fields):
        try:
            return normalize(next(self.clients).call(method, **fields))
        except grpc.RpcError as error:
            return Failure(error.code().name, error.details())

    def _receive(self, **options):
        response = normalize(self.stream.receive(**options))
        if response.events:
            self.events[response.watch_id] += response.events
        return response

    def control(self, **request):
        """Creates or cancels a watch, and returns the response."""
        self.stream.send(**request)
        while True:
            response = self._receive()
            if response.created or response.canceled:
                return response

    def take_events(self, revision):
        """Returns the events up to `revision`. etcd ignores a progress request while a watch is
        behind, so the request is repeated."""
        def has_reached_revision():
            self.stream.send(progress_request={})
            try:
                while True:
                    response = self._receive(timeout_s=0.02)
                    if response.watch_id == -1 and response.header.revision == revision:
                        return True
            except queue.Empty:
                return False
        harness.wait_for(has_reached_revision, f"progress to revision {revision}")
        events, self.events = self.events, collections.defaultdict(list)
        return dict(events)

    def watch_compacted(self, revision):
        stream = next(self.clients).open("Watch")
        stream.send(create_request={"key": b"a", "start_revision": revision})
        responses = [normalize(stream.receive()) for _ in range(2)]
        stream.close()
        return responses


class StoreWithoutRangeStream(Store):
    """Derives the results of RangeStream from Range."""

    has_version_3_7 = False

    def call(self, method, fields):
        if method != "RangeStream":
            return super().call(method, fields)
        order = fields.get("sort_order", 0)
        if fields["key"] and (order == 2 or order == 1 and fields.get("sort_target")):
            return Failure("UNIMPLEMENTED", "RangeStream does not support custom sort orders")
        if fields["key"] and any(fields[name] for name in fields if name.endswith("_revision")):
            return Failure("UNIMPLEMENTED", "RangeStream does not support revision filters")
        return super().call("Range", fields)


class Comparison(unittest.TestCase):
    def start_etcd(self):
        program = shutil.which("etcd")
        version = program and re.search(rb"Version: (\d+)\.(\d+)",
                                        subprocess.check_output([program, "--version"]))
        if not version or tuple(map(int, version.groups())) < (3, 7):
            return StoreWithoutRangeStream(self, etcd.start_server(self, "etcd"))
        print(f"comparing with {program}")
        return Store(self, etcd.Member(self, "etcd", "--unsafe-no-fsync",
                                       directory=pathlib.Path(program).parent).address)

    def setUp(self):
        harness.print_replay_command()
        node = harness.Node(harness.make_directory("node"), "--total-shards", "1")
        self.addCleanup(node.kill)
        node.start()
        self.norikv = Store(self, node.http_address(), node.rpc_address)
        self.etcd = self.start_etcd()
        self.generator = Generator()
        self.watch_ids = []
        self.counts = collections.Counter()

    def expect_equal(self, actual, expected, request):
        if actual != expected:
            self.fail(f"{request!r:.3000}\nNoriKV: {actual!r:.3000}\netcd: {expected!r:.3000}")
        return actual

    def on_both(self, action, description):
        return self.expect_equal(action(self.norikv), action(self.etcd), description)

    def send(self, method, fields):
        actual = self.norikv.call(method, fields)
        if actual == DUPLICATE_KEY and self.generator.may_hide_duplicate:
            return actual
        expected = self.etcd.call(method, fields)

        # Of several such errors in one request, NoriKV reports the one that etcd 3.5 reports.
        if (self.etcd.has_version_3_7 and method in ("Put", "Txn") and actual in STATE_FAILURES
                and expected in STATE_FAILURES):
            expected = actual
        if self.etcd.has_version_3_7 and method in READ_REQUESTS:
            for response in (actual, expected):
                if not isinstance(response, Failure):
                    omit_leases(READ_REQUESTS[method](**fields), response)
        self.expect_equal(actual, expected, (method, fields))
        self.counts["requests"] += 1
        self.counts[actual.text if isinstance(actual, Failure) else method] += 1
        if not isinstance(actual, Failure):
            self.generator.revision = actual.header.revision
        return actual


class Differential(Comparison):
    def create_watch(self, fields):
        response = self.on_both(lambda store: store.control(create_request=fields), fields)
        return [] if response.canceled else [response.watch_id]

    def change_watches(self):
        self.generator.rng.shuffle(self.watch_ids)
        while len(self.watch_ids) > 4:
            request = {"watch_id": self.watch_ids.pop()}
            self.on_both(lambda store, request=request: store.control(cancel_request=request),
                         request)
        for _ in range(4):
            self.watch_ids += self.create_watch(self.generator.watch())

    def compare_events(self):
        actual, expected = (store.take_events(self.generator.revision)
                            for store in (self.norikv, self.etcd))
        self.expect_equal(*({watch: len(events) for watch, events in each.items()}
                            for each in (actual, expected)), "the number of events")
        for watch, events in actual.items():
            self.counts["events"] += len(events)
            for pair in zip(events, expected[watch]):
                self.expect_equal(*pair, f"an event of watch {watch}")

    def compact(self):
        revision = self.generator.some_revision()
        if not isinstance(self.send("Compact", {"revision": revision, "physical": True}), Failure):
            self.generator.compacted = revision
            if revision > 1:
                self.on_both(lambda store: store.watch_compacted(revision - 1), "a compacted watch")

    def run_election(self):
        """Sends requests of the Lock and Election services. A candidate enters only an empty queue,
        so no call waits."""
        rng = self.generator.rng
        name, lease = rng.choice((b"a", b"e", b"")), rng.choice(LEASES)
        self.send("Leader", {"name": name})
        self.send("DeleteRange", etcd.prefix(name))
        method = rng.choice(("Lock", "Campaign"))
        value = {"value": self.generator.value()} if method == "Campaign" else {}
        if not isinstance(self.send(method, {"name": name, "lease": lease, **value}), Failure):
            self.send("Observe", {"name": name})
        entry = {"key": b"%s/%x" % (name, lease), "rev": self.generator.revision, "lease": lease}
        for _ in range(4):
            leader = self.generator.maybe(0.95, leader={**entry, **self.generator.maybe(
                0.1, key=self.generator.key(), rev=self.generator.some_revision(),
                lease=rng.choice(LEASES))})
            self.send(*rng.choice((("Proclaim", {**leader, "value": self.generator.value()}),
                                   ("Leader", {"name": name}), ("Resign", leader),
                                   ("Unlock", {"key": rng.choice((entry["key"], b""))}))))
        self.send("DeleteRange", etcd.prefix(name))

    def test_responses_and_events_are_those_of_etcd(self):
        self.create_watch({"key": b"", "range_end": b"\0", "prev_kv": True})
        while self.counts["requests"] < REQUESTS:
            self.change_watches()
            for _ in range(ROUND_REQUESTS):
                self.send(*self.generator.request())
            for _ in range(5):
                self.run_election()
            self.compare_events()
            if self.generator.chance(0.5):
                self.compact()
        for name, count in self.counts.most_common():
            print(f"{count:7} {name}")

    def test_a_watch_with_a_negative_revision_is_rejected(self):
        request = {"key": b"a", "start_revision": -1}
        response = self.norikv.control(create_request=request)
        self.assertEqual((response.created, response.canceled, response.cancel_reason),
                         (True, True, "etcdserver: mvcc: required revision has been compacted"))
        if self.etcd.has_version_3_7:
            self.assertEqual(response, self.etcd.control(create_request=request))

    def fill_prefix(self, count, **fields):
        for first in range(0, count, 128):
            self.send("Txn", {"success": [
                {"request_put": {"key": b"big/%05d" % (number * 7919 % count), "value": b"v",
                                 **fields}} for number in range(first, min(first + 128, count))]})

    def change_prefix(self):
        rng = self.generator.rng
        key = b"big/%05d" % rng.randrange(LARGE_KEYS)
        self.send(*rng.choice((("Put", {"key": key + rng.choice((b"", b"x")), "value": b"w"}),
                               ("DeleteRange", {"key": key, "range_end": key[:-1] + b"9"}))))

    def list_prefix(self, revision):
        """Yields after each page. Every other page repeats the last key of the previous page."""
        fields = {**LARGE_PREFIX, "revision": revision}
        while (page := self.send("Range", {**fields,
                                           "limit": self.generator.rng.randint(2, 900)})).more:
            fields["key"] = page.kvs[-1].key + self.generator.rng.choice((b"", b"\0"))
            yield True

    def test_listings_during_writes_are_those_of_etcd(self):
        self.fill_prefix(LARGE_KEYS)
        for _ in range(10 if harness.LONG else 1):
            listings = [self.list_prefix(revision) for revision in (0, self.generator.revision, 0)]
            while listings:
                listings = [each for each in listings
                            if self.generator.chance(0.3) or next(each, False)]
                self.change_prefix()
                earlier = self.generator.maybe(0.3, revision=self.generator.revision - 3)
                self.send("Range", {**LARGE_PREFIX, "count_only": True, **earlier})
            self.send("Compact", {"revision": self.generator.revision - 5, "physical": True})

    def test_sorted_pages_are_those_of_etcd(self):
        """The keys have distinct revisions, because etcd's sort is not stable."""
        numbers = list(range(60))
        self.generator.rng.shuffle(numbers)
        for number in numbers + numbers[::3]:
            self.send("Put", {"key": b"big/%02d" % number, "value": b"v" * 100_000})
        for target in ("KEY", "CREATE", "MOD"):
            for order in ("NONE", "ASCEND", "DESCEND"):
                for limit in (1, 35, 60):
                    self.send("Range", {**LARGE_PREFIX, "sort_target": target, "sort_order": order,
                                        "limit": limit})

    def test_large_deletions_are_those_of_etcd(self):
        self.create_watch({**LARGE_PREFIX, "prev_kv": True})
        self.send("LeaseGrant", {"ID": 1, "TTL": 100_000})
        deletion = {**LARGE_PREFIX, "prev_kv": True}
        for request in (("DeleteRange", deletion), ("LeaseRevoke", {"ID": 1}),
                        ("Txn", {"compare": [{"key": b"big/00001", "target": "VERSION"}],
                                 "failure": [{"request_delete_range": deletion}]})):
            self.fill_prefix(LARGE_KEYS, lease=int(request[0] != "Txn"))
            before = self.generator.revision
            self.assertEqual(self.send(*request).header.revision, before + 1)
            for revision in (before, 0):
                self.send("Range", {**LARGE_PREFIX, "limit": 10, "revision": revision})
            self.compare_events()


class RangeStream(Comparison):
    def test_streams_are_those_of_etcd(self):
        generator = self.generator
        for number in range(REQUESTS // 10):
            self.send("Put", {"key": generator.key(),
                              "value": generator.rng.choice((b"", b"x", b"y" * 400_000))})
            if generator.chance(0.1):
                self.send("DeleteRange", {"key": generator.key()})
            if number % 50 == 49:
                generator.compacted = generator.revision - 5
                self.send("Compact", {"revision": generator.compacted, "physical": True})
            for _ in range(3):
                fields = generator.range()

                # etcd sorts each message separately if a request has only a sort target.
                if not fields.get("sort_order"):
                    fields.pop("sort_target", None)
                self.send("RangeStream", fields)
        for name, count in self.counts.most_common():
            print(f"{count:7} {name}")


if __name__ == "__main__":
    harness.main()
