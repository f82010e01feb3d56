"""Acts as a hostile tenant of the etcd API, whose requests are all within the limits.

A recipe is a kind of request together with its parameters. A wave sends the recipe once to measure
it, and then many times at once with a long deadline, possibly without reading the responses. The
first waves use every kind with the first value of each parameter. Afterward, half of the waves
repeat or vary one of the slowest recipes, and the others are random. The writes of all waves
together build the history. The program prints each wave, and at its end the slowest recipes.

usage: python3 -m support.hostile_tenant KEYS_DIRECTORY TOKEN SEED SECONDS ADDRESS..."""

import contextlib
import pathlib
import random
import sys
import threading
import time
import types

import grpc

from support import clients, etcd, harness

rpc = etcd.rpc

THREADS = 3
CONNECTIONS_PER_NODE = 8
DEADLINE_S = 60
SLOWEST_COUNT = 16

# A wave cancels the calls that remain after this time.
WAVE_S = 10 if harness.LONG else 3

# These sizes are slightly below the limits of a request.
REQUEST_BYTES = 1_400_000
OPERATIONS = 9000

# This limit on the requests of a wave bounds the memory of this program.
WAVE_BYTES = 64 << 20

PARAMETERS = {
    # The keys of one area and size are adjacent, and are numbered.
    "area": (b"a", b"b", b"c"),
    "key_bytes": (10, 100, 1000, 4096),
    "first": (0, 5000, 100_000, 1_000_000),
    "width": (9_000_000, 1, 900, 10_000, 200_000),
    # The distance between the keys of consecutive requests, as a multiple of their number.
    "stride": (1, 0, 2),
    "operations": (OPERATIONS, 1, 16, 128, 256, 1000),
    "depth": (1, 8, 40),
    "value_bytes": (0, 100, 3000, 100_000, REQUEST_BYTES),
    "lease": (1, 0, 2),
    "ttl_s": (600, 2, 5),
    # The number of revisions by which a read, a watch or a compaction is behind.
    "age": (0, 1, 100, 10_000, 1_000_000),
    "limit": (0, 1, 500),
    "sort_order": ("NONE", "DESCEND"),
    "projection": ({}, {"keys_only": True}, {"count_only": True}),
    "target": ("VERSION", "VALUE"),
    "prev_kv": (False, True),
    "copies": (600, 1, 30, 3000),
    "reads_responses": (True, False),
}

# The functions that return the calls for a recipe, the number of a copy, and the current revision.
# A call consists of a method and a request or, for a stream, a list of requests.
KINDS = []


def kind(function):
    KINDS.append(function)
    return function


def key_of(recipe, number):
    return (recipe.area + b"%d" % (recipe.key_bytes % 7)).ljust(recipe.key_bytes - 8, b".") + \
        b"%08d" % number


def ranges_of(recipe, count_max):
    """Returns overlapping ranges that all differ."""
    count = min(recipe.operations, count_max, REQUEST_BYTES // (2 * recipe.key_bytes + 40))
    return [{"key": key_of(recipe, recipe.first + number),
             "range_end": key_of(recipe, recipe.first + number + recipe.width)}
            for number in range(count)]


def past_revision(recipe, revision):
    return max(revision - recipe.age, 1)


def nested(**fields):
    return {"request_txn": rpc.TxnRequest(**fields).SerializeToString()}


def transaction(recipe, operations):
    """Nests the operations, because a level may have only 128 together with its parents."""
    while len(operations) > 32:
        operations = [nested(success=operations[first:first + 32])
                      for first in range(0, len(operations), 32)]
    for _ in range(recipe.depth - 1):
        operations = [nested(success=operations)]
    return "Txn", rpc.TxnRequest(success=operations)


def grant(lease, ttl_s=600):
    return "LeaseGrant", rpc.LeaseGrantRequest(ID=lease, TTL=ttl_s)


@kind
def put(recipe, copy, _):
    value = random.randbytes(recipe.value_bytes)
    count = max(min(recipe.operations, REQUEST_BYTES // (recipe.key_bytes + len(value) + 20)), 1)
    first = recipe.first + copy * count * recipe.stride
    puts = [{"request_put": {"key": key_of(recipe, first + number), "value": value,
                             "lease": recipe.lease, "prev_kv": recipe.prev_kv}}
            for number in range(count)]
    return [grant(recipe.lease)] * (copy == 0) + [transaction(recipe, puts)]


@kind
def read(recipe, _, revision):
    return [transaction(recipe, [
        {"request_range": {**bounds, **recipe.projection, "limit": recipe.limit,
                           "sort_order": recipe.sort_order,
                           "revision": past_revision(recipe, revision) if recipe.age else 0}}
        for bounds in ranges_of(recipe, OPERATIONS)])]


@kind
def list_keys(recipe, _, revision):
    return [("Range", rpc.RangeRequest(
        **ranges_of(recipe, 1)[0], **recipe.projection, limit=recipe.limit,
        sort_order=recipe.sort_order,
        revision=past_revision(recipe, revision) if recipe.age else 0))]


@kind
def watch(recipe, _, revision):
    return [("Watch", [rpc.WatchRequest(create_request={
        **bounds, "prev_kv": recipe.prev_kv, "start_revision": past_revision(recipe, revision)})
        for bounds in ranges_of(recipe, 100)])]


@kind
def inspect_leases(recipe, *_):
    return [("LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=recipe.lease, keys=True)),
            ("LeaseLeases", rpc.LeaseLeasesRequest())]


@kind
def revoke(recipe, *_):
    return [grant(recipe.lease), ("LeaseRevoke", rpc.LeaseRevokeRequest(ID=recipe.lease))]


@kind
def compare(recipe, *_):
    comparisons = [{**bounds, "target": recipe.target, "result": "GREATER"}
                   for bounds in ranges_of(recipe, 256)]
    return [transaction(recipe, [nested(compare=comparisons[first:first + 32])
                                 for first in range(0, len(comparisons), 32)])]


@kind
def delete(recipe, copy, _):
    shifted = types.SimpleNamespace(**vars(recipe))
    shifted.first += copy * recipe.stride * recipe.width % 1_000_000
    return [transaction(recipe, [{"request_delete_range": {**bounds, "prev_kv": recipe.prev_kv}}
                                 for bounds in ranges_of(shifted, 256)])]


@kind
def compact(recipe, _, revision):
    return [("Compact", rpc.CompactionRequest(revision=past_revision(recipe, revision)))]


@kind
def grant_leases(recipe, *_):
    return [grant(0, recipe.ttl_s)] * 2


@kind
def renew(recipe, *_):
    return [("LeaseKeepAlive", [rpc.LeaseKeepAliveRequest(ID=recipe.lease)] * 100)]


def describe(recipe):
    return " ".join((recipe.kind.__name__, *(
        f"{name}={getattr(recipe, name)}" for name, values in PARAMETERS.items()
        if getattr(recipe, name) != values[0])))


class Tenant:
    def __init__(self, directory, token, addresses):
        credentials = grpc.ssl_channel_credentials((directory / "ca.pem").read_bytes())

        # gRPC would otherwise enlarge its windows, and buffer the responses that are not read.
        options = (*clients.CHANNEL_OPTIONS, ("grpc.http2.bdp_probe", 0))
        self.channels = [grpc.secure_channel(address, credentials, options)
                         for address in addresses * CONNECTIONS_PER_NODE]
        self.metadata = [("token", token)]
        self.paths = {method.name: f"/{service.full_name}/{method.name}"
                      for service in rpc.DESCRIPTOR.services_by_name.values()
                      for method in service.methods}
        self.revision = 1
        self.lock = threading.Lock()
        self.opening = [types.SimpleNamespace(kind=each, **{
            name: values[0] for name, values in PARAMETERS.items()}) for each in KINDS]

        # Maps the description of each of the slowest recipes to its last duration and the recipe.
        self.slowest = {}

    def start(self, rng, method, request, reads_response):
        """Returns the call and the size of its request. The responses of a stream are not read."""
        channel, path = rng.choice(self.channels), self.paths[method]
        if method in etcd.STREAMS:
            packed = [each.SerializeToString() for each in request]
            return (channel.stream_stream(path)(iter(packed), DEADLINE_S, self.metadata),
                    sum(map(len, packed)))
        packed = request.SerializeToString()
        function = channel.unary_unary(path, response_deserializer=len).future if reads_response \
            else channel.unary_stream(path)
        return function(packed, DEADLINE_S, self.metadata), len(packed)

    def update_revision(self, rng):
        with contextlib.suppress(grpc.RpcError):
            self.revision = rng.choice(self.channels).unary_unary(
                self.paths["Status"], response_deserializer=rpc.StatusResponse.FromString)(
                    b"", WAVE_S, self.metadata).header.revision

    def measure(self, rng, recipe):
        """Returns the duration of the recipe's slowest call, up to the first response."""
        durations_s = []
        for method, request in recipe.kind(recipe, 0, self.revision):
            started = time.monotonic()
            call, _ = self.start(rng, method, request, True)
            timer = threading.Timer(WAVE_S, call.cancel)
            timer.start()
            with contextlib.suppress(grpc.RpcError, grpc.FutureCancelledError):
                _ = next(call, None) if method in etcd.STREAMS else call.result()
            durations_s.append(time.monotonic() - started)
            timer.cancel()
            call.cancel()
        return max(durations_s)

    def flood(self, rng, recipe):
        end = time.monotonic() + WAVE_S
        calls, size = [], 0
        for copy in range(1, recipe.copies):
            if size > WAVE_BYTES or time.monotonic() > end:
                break
            for method, request in recipe.kind(recipe, copy, self.revision):
                call, request_bytes = self.start(rng, method, request, recipe.reads_responses)
                calls.append(call)
                size += request_bytes
        for call in calls:
            while not call.done() and time.monotonic() < end:
                time.sleep(0.05)
            call.cancel()

    def choose_recipe(self, rng):
        with self.lock:
            if self.opening:
                return self.opening.pop(0)
            if self.slowest and rng.random() < 0.5:
                fields = dict(vars(rng.choice(list(self.slowest.values()))[1]))
                varied = rng.sample(list(PARAMETERS), rng.randrange(4))
            else:
                fields, varied = {"kind": rng.choice(KINDS)}, PARAMETERS
        return types.SimpleNamespace(**fields | {name: rng.choice(PARAMETERS[name])
                                                 for name in varied})

    def ranking(self):
        return sorted(self.slowest.items(), key=lambda item: -item[1][0])[:SLOWEST_COUNT]

    def run_wave(self, rng):
        recipe = self.choose_recipe(rng)
        print(f"wave: {describe(recipe)}\n", end="", flush=True)
        self.update_revision(rng)
        duration_s = self.measure(rng, recipe)
        with self.lock:
            self.slowest[describe(recipe)] = duration_s, recipe
            self.slowest = dict(self.ranking())
        self.flood(rng, recipe)


def main(directory, token, seed, seconds, *addresses):
    tenant = Tenant(pathlib.Path(directory), token, addresses)
    end = time.monotonic() + float(seconds)

    def attack(number):
        rng = random.Random(f"{seed}/{number}")
        while tenant.opening or time.monotonic() < end:
            tenant.run_wave(rng)

    # The first wave runs alone, because the others need its keys.
    tenant.run_wave(random.Random(seed))
    harness.concurrently(attack, range(THREADS), THREADS)
    for description, (duration_s, _) in tenant.ranking()[:5]:
        print(f"slowest: {duration_s:.2f} s for {description}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
