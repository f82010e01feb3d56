"""Tests the Batch call: its results, limits, authorization and behavior when shards are down."""

import unittest

import grpc

from support import clients, harness, keys, sharding
from support.cluster import Cluster

MIB = 1 << 20
RESPONSE_BYTES_MAX = 4 * MIB
CODE_NAMES = {code.value[0]: code.name for code in grpc.StatusCode}


def get(key, **fields):
    return {"get": {"key": key, **fields}}


def put(key, value=b"value", **fields):
    return {"put": {"key": key, "value": value, **fields}}


def delete(key, **fields):
    return {"delete": {"key": key, **fields}}


class BatchTest(unittest.TestCase):
    def batch(self, client, ops, token=None, timeout=60):
        """Sends a batch, checks what must hold for every response, and returns the results."""
        response = client.method("Kv", "Batch")(client.request("Kv", "Batch", {"ops": ops}),
                                                timeout=timeout,
                                                metadata=tuple(keys.bearer(token).items()))
        self.assertLessEqual(response.ByteSize(), RESPONSE_BYTES_MAX)
        self.assertEqual(response.failed_count, sum(r.code != 0 for r in response.results))
        self.assertEqual([result.WhichOneof("result") for result in response.results],
                         [None if result.code else next(iter(op))
                          for op, result in zip(ops, response.results, strict=True)])
        return response.results

    def expect_codes(self, results, *names):
        self.assertEqual([CODE_NAMES[result.code] for result in results], list(names),
                         [result.message for result in results])

    def expect_rejection(self, client, ops, code, text, **options):
        with self.assertRaises(grpc.RpcError) as caught:
            self.batch(client, ops, **options)
        self.assertEqual(caught.exception.code().name, code, caught.exception.details())
        self.assertIn(text, caught.exception.details())


class OneNode(BatchTest, harness.NodeTest):
    flags = ("--total-shards", "8")

    def setUp(self):
        self.client = clients.connect(self, self.node.rpc_address)

    def test_results_are_in_request_order(self):
        names = [b"order/%d" % i for i in range(1000)]
        written = self.batch(self.client, [put(name, name) for name in names])
        self.expect_codes(written, *["OK"] * 1000)
        read = self.batch(self.client, [get(name) for name in reversed(names)])
        self.assertEqual([(result.get.value, result.get.version) for result in reversed(read)],
                         [(name, result.put.version) for name, result in zip(names, written)])

    def test_each_operation_has_the_status_of_the_single_call(self):
        for name in (b"mixed/read", b"mixed/deleted", b"mixed/guarded"):
            self.client.put(key=name, value=b"old")
        conflicts = self.node.metric("kv_requests_total", "gateway", status="conflict")
        results = self.batch(self.client, [
            get(b"mixed/read", consistency="linearizable"), get(b"mixed/missing"),
            put(b"mixed/expiring", ttl_ms=600_000), delete(b"mixed/deleted"),
            put(b"mixed/guarded", if_match={"term": 99, "index": 99}), put(b""),
            put(b"mixed/large", bytes(MIB + 1)), get(b"mixed/read", consistency="unknown")])
        self.expect_codes(results, *["OK"] * 4, "FAILED_PRECONDITION", *["INVALID_ARGUMENT"] * 3)
        self.assertEqual(results[0].get.value, b"old")
        self.assertFalse(results[1].get.HasField("version"))
        self.assertTrue(results[3].delete.tombstoned)
        self.assertEqual(self.node.metric("kv_requests_total", "gateway", status="conflict"),
                         conflicts + 1)
        with self.assertRaises(grpc.RpcError) as single:
            self.client.put(key=b"mixed/guarded", value=b"value", if_match=(99, 99))
        self.assertEqual(results[4].message, single.exception.details())
        self.assertIn("ttl_ms", self.client.get(key=b"mixed/expiring").meta)
        self.assertEqual(self.client.get(key=b"mixed/guarded").value, b"old")

    def test_idempotency_keys_are_shared_with_single_calls(self):
        version = self.client.put(key=b"once", value=b"value", idempotency_key="id").version
        self.client.put(key=b"once", value=b"later")
        retried, = self.batch(self.client, [put(b"once", idempotency_key="id")])
        self.assertEqual(retried.put.version, version)
        self.assertEqual(self.client.get(key=b"once").value, b"later")

    def test_increments_count_once_and_fail_separately(self):
        self.client.put(key=b"count/text", value=b"text")
        ops = [{"increment": {"key": key, "delta": 7, "idempotency_key": key.decode()}}
               for key in (b"count/number", b"count/text")]
        for _ in range(2):
            results = self.batch(self.client, ops)
            self.expect_codes(results, "OK", "FAILED_PRECONDITION")
            self.assertEqual(results[0].increment.value, 7)

    def test_an_invalid_batch_executes_nothing(self):
        first = put(b"rejected")
        for ops, text in (([], "must have 1 to 1000"),
                          ([first, *[get(b"other")] * 1000], "has 1001 operations"),
                          ([first, {}], "ops[1] must contain exactly one"),
                          ([first, {"check": {"key": b"other"}}], "only in a transaction"),
                          ([first, get(b"other"), get(b"rejected")], "ops[0] and ops[2]"),
                          ([get(b"other"), first, delete(b"other")], "ops[0] and ops[2]")):
            self.expect_rejection(self.client, ops, "INVALID_ARGUMENT", text)
        self.assertEqual(keys.status_of(self.client.raw, "/norikv.v1.Kv/Batch", b"\x0a\x05\x12"),
                         "INVALID_ARGUMENT")
        self.assertFalse(self.client.get(key=b"rejected").HasField("version"))

    def test_a_few_large_values_fit_among_small_ones(self):
        values = {b"sizes/%d" % i: bytes([i]) * (MIB if i % 100 == 7 else 100) for i in range(250)}
        for key, value in values.items():
            self.client.put(key=key, value=value)
        results = self.batch(self.client, [get(key) for key in values])
        self.assertTrue([result.get.value for result in results] == list(values.values()))

    def test_values_beyond_the_budget_do_not_reach_the_gateway(self):
        def peak_memory():
            with open(f"/proc/{self.node.pid('gateway')}/status", encoding="utf-8") as status:
                return next(int(line.split()[1]) for line in status if "VmHWM" in line) * 1024

        self.client.put(key=b"large", value=bytes(MIB))
        before = peak_memory()
        results = self.batch(self.client, [put(b"beside"), *[get(b"large")] * 999])
        self.assertEqual(sorted(CODE_NAMES[result.code] for result in results),
                         ["OK"] * 4 + ["RESOURCE_EXHAUSTED"] * 996)
        self.expect_codes(results[:1], "OK")
        self.assertIn("does not fit", next(r.message for r in results if r.code))
        self.assertLess(peak_memory() - before, 100 * MIB)


class Permissions(BatchTest):
    def test_each_operation_is_authorized_and_scoped_to_the_user(self):
        secrets = keys.Keys()
        node = harness.Node(harness.make_directory("permissions"), "--total-shards", "2",
                            *secrets.secret, *keys.settings(auth__required="true")).start()
        self.addCleanup(node.stop)
        client = clients.connect(self, node.rpc_address)
        alice, bob = (secrets.user(node, "add", name, "--read", "r/", "--write", "w/")
                      for name in ("alice", "bob"))
        harness.wait_for(lambda: keys.status_of(self.batch, client, [get(b"r/1")], bob) == "OK",
                         "the gateway to load the users")

        self.expect_codes(
            self.batch(client, [get(b"r/1"), put(b"w/1"), put(b"r/2"), get(b"w/2"), delete(b"x"),
                                {"increment": {"key": b"w/3", "delta": 1}}], alice),
            "OK", "OK", *["PERMISSION_DENIED"] * 4)
        self.expect_rejection(client, [get(b"r/1")], "UNAUTHENTICATED", "provide a token")
        self.expect_rejection(client, [get(b"r/1")], "UNAUTHENTICATED", "unknown token",
                              token=alice[:-4] + "AAAA")

        first, other, retried = (
            self.batch(client, [put(b"w/4", idempotency_key="id")], token)[0].put.version
            for token in (alice, bob, alice))
        self.assertNotEqual(other, first)
        self.assertEqual(retried, first)


class UnavailableShards(BatchTest):
    """Each shard has one replica, so a node that stops responding makes its shards unavailable."""

    SHARDS = 6

    def setUp(self):
        cluster = Cluster(self, "--replication-factor", "1", size=2, shards=self.SHARDS).start()
        nodes = cluster.nodes
        self.client = clients.connect(self, nodes[0].rpc_address)
        self.keys = sharding.one_key_per_shard(self.SHARDS)
        self.expect_codes(self.batch(self.client, [put(key) for key in self.keys.values()]),
                          *["OK"] * self.SHARDS)

        def leaders():
            found = cluster.leaders()
            return len(found) == self.SHARDS and found
        owners = harness.wait_for(leaders, "every shard to have a leader")
        self.node, self.other = nodes
        self.local, self.remote = ([self.keys[shard] for shard in owners
                                    if owners[shard] == node.node_id] for node in nodes)

    def test_only_the_operations_of_an_unavailable_shard_fail(self):
        ops = [put(self.local[0], b"new"), put(self.remote[0], b"new"), get(self.local[1]),
               get(self.remote[1])]
        with self.other.paused("shardhost"):
            results = self.batch(self.client, ops, timeout=4)
        self.expect_codes([results[0], results[2]], "OK", "OK")
        self.assertIn(CODE_NAMES[results[3].code], ("UNAVAILABLE", "DEADLINE_EXCEEDED"))
        self.assertNotIn("COMMIT_TIMEOUT", results[3].message)

        # The write is not sent if the gateway has already noticed that the shardhost is silent.
        self.assertRegex(results[1].message, "^COMMIT_TIMEOUT|was not executed$")
        if not results[1].message.startswith("COMMIT_TIMEOUT"):
            self.assertEqual(self.node.value_of(self.remote[0].decode()), b"value")

    def test_cancellation_and_shutdown_release_a_waiting_batch(self):
        def start_waiting_batch(value):
            request = self.client.request("Kv", "Batch", {"ops": [put(self.local[0], value),
                                                                  get(self.remote[0])]})
            call = self.client.method("Kv", "Batch").future(request, timeout=600)
            harness.wait_for(lambda: self.client.get(key=self.local[0]).value == value,
                             "the batch to arrive")
            return call

        def budget_bytes():
            return self.node.metric("gateway_budget_bytes", "gateway")

        self.other.kill()
        call = start_waiting_batch(bytes(MIB))
        self.assertGreater(budget_bytes(), MIB)
        call.cancel()
        harness.wait_for(lambda: budget_bytes() < MIB, "the batch to be released")

        call = start_waiting_batch(b"second")
        self.assertEqual(self.node.stop(), 0, self.node.log_tail())
        self.expect_codes(call.result().results, "OK", "UNAVAILABLE")


if __name__ == "__main__":
    harness.main()
