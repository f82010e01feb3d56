"""Tests Kv.Pipeline with generated stubs. security/budget_test.py covers its use of the budget."""

import time
import unittest

import grpc

from support import clients, harness, http2, keys, sharding
from support.cluster import Cluster

kv = clients.stub_module("norikv.v1.kv_pb2")

PATH = "/norikv.v1.Kv/Pipeline"
MIB = 1 << 20
PATIENT = {"timeout_ms": 600_000}
CODE_NAMES = {code.value[0]: code.name for code in grpc.StatusCode}


def get(key, **fields):
    return {"get": {"key": key}, **fields}


def put(key, value=b"value", **fields):
    return {"put": {"key": key, "value": value}, **fields}


def outcome_of(result):
    kind = result.WhichOneof("response")
    return CODE_NAMES[result.error.code] if kind == "error" else kind


class OneNode(harness.NodeTest):
    flags = ("--total-shards", "8")

    def setUp(self):
        self.client = clients.connect(self, self.node.rpc_address)
        self.pipeline = clients.Pipeline(self, self.client)

    def test_each_call_has_the_result_of_its_unary_method(self):
        written, = self.pipeline.run(put(b"{a}key"))
        results = self.pipeline.run(
            get(b"{a}key"), get(b"missing"), {"increment": {"key": b"counter", "delta": 2}},
            {"txn": {"ops": [{"get": {"key": b"{a}key"}}]}}, {"delete": {"key": b"absent"}},
            {"put": {"key": b"other", "if_match": {"term": 1, "index": 1}}}, get(b""), {},
            {"touch": {"key": b"{a}key"}})
        self.assertEqual(list(map(outcome_of, results)),
                         ["get", "get", "increment", "txn", "delete", "FAILED_PRECONDITION",
                          "INVALID_ARGUMENT", "UNIMPLEMENTED", "touch"])
        self.assertEqual(results[0].get, self.client.get(key=b"{a}key"))
        self.assertEqual(results[0].get.version, written.put.version)
        self.assertEqual(results[1].get, kv.GetResponse())
        self.assertEqual(results[2].increment.value, 2)
        self.assertEqual(results[3].txn.results[0].get.value, b"value")
        self.assertEqual(results[8].touch.version, written.put.version)
        self.assertIn("found 0.0", results[5].error.message)

    def test_idempotency_keys_and_metrics_are_shared_with_unary_calls(self):
        def counts():
            return [self.node.metric(name, "gateway", **labels) for name, labels in (
                ("gateway_pipeline_messages_total", {}), ("gateway_pipeline_calls_total", {}),
                ("kv_requests_total", {"operation": "increment", "status": "success"}))]
        request = {"key": b"once", "delta": 1, "idempotency_key": "id"}
        first = self.client.increment(**request)
        before = counts()
        results = self.pipeline.run(*[{"increment": request}] * 3)
        self.assertEqual([result.increment for result in results], [first] * 3)
        self.assertEqual([new - old for new, old in zip(counts(), before)], [1, 3, 3])

    def test_every_call_of_a_large_burst_gets_its_own_result(self):
        names = [b"burst/%d" % number for number in range(10_000)]
        for make, kind in ((lambda name: put(name, name, **PATIENT), "put"),
                           (lambda name: get(name, **PATIENT), "get")):
            ids = [each for start in range(0, len(names), 1000)
                   for each in self.pipeline.send(*map(make, names[start:start + 1000]))]
            results = self.pipeline.wait(ids)
            self.assertEqual(set(map(outcome_of, results)), {kind})
        self.assertEqual([result.get.value for result in results], names)

    def test_small_results_overtake_a_backlog_of_large_values(self):
        self.pipeline.run(put(b"large", bytes(MIB)))
        connection = http2.Connection(self.node.rpc_address)
        self.addCleanup(connection.socket.close)

        def run_unread(first_id, *calls):
            def completed():
                return self.node.metric("kv_requests_total", "gateway", operation="get")
            total = completed() + len(calls)
            request = kv.PipelineRequest(calls=[{"id": first_id + number, **call}
                                                for number, call in enumerate(calls)])
            connection.send(http2.frame(http2.DATA, 0, 1,
                                        http2.message(request.SerializeToString())))
            harness.wait_for(lambda: completed() == total, "the gets to complete")
        connection.send(http2.set_window(100) + http2.open_stream(1, PATH))
        run_unread(1, *[get(b"large")] * 10)
        run_unread(100, get(b"missing"))
        order = [result.id for message in connection.read_messages(1, 12)
                 for result in kv.PipelineResponse.FromString(message).results]
        self.assertLessEqual(order.index(100), 2, order)

    def test_no_message_exceeds_the_default_limit_of_grpc(self):
        names = [b"{large}%d" % number for number in range(4)]
        txn = {"ops": [get(name) for name in names]}
        for name, size in zip(names, (MIB, MIB, MIB, MIB - 5000)):
            self.client.put(key=name, value=bytes(size))
        spare = 4 * MIB - self.client.txn(**txn).ByteSize()
        self.client.put(key=names[3], value=bytes(MIB - 5000 + spare - 4))
        self.assertGreater(self.client.txn(**txn).ByteSize(), 4 * MIB - 10)
        self.assertEqual(outcome_of(*self.pipeline.run({"txn": txn})), "RESOURCE_EXHAUSTED")

    def test_an_invalid_message_fails_the_stream_and_changes_nothing(self):
        call = kv.PipelineCall(**put(b"untouched")).SerializeToString()
        valid = b"\x0a%c%s" % (len(call), call)
        both = call + kv.PipelineCall(**get(b"key")).SerializeToString()
        canceling = kv.PipelineRequest(calls=[put(b"untouched", cancel=True)]).SerializeToString()
        for message, text in ((valid + b"\x0a\5x", "not a valid"), (valid * 1001, "1000 calls"),
                              (canceling, "not a valid"),
                              (b"\x0a%c%s" % (len(both), both), "not a valid")):
            stream = self.client.channel.stream_stream(PATH)(iter([message]),
                                                             timeout=harness.TIMEOUT_S)
            with self.assertRaisesRegex(grpc.RpcError, f"(?s)INVALID_ARGUMENT.*{text}"):
                list(stream)
        self.assertEqual(self.client.get(key=b"untouched"), kv.GetResponse())

    def test_a_half_closed_stream_ends_after_its_last_result(self):
        request = kv.PipelineRequest(calls=[put(b"half/%d" % number, id=number)
                                            for number in range(100)])
        first, *rest = self.client.method("Kv", "Pipeline")(iter([request]),
                                                            timeout=harness.TIMEOUT_S)
        self.assertEqual(first, kv.PipelineResponse())
        self.assertCountEqual([result.id for each in rest for result in each.results], range(100))


class RateLimit(harness.NodeTest):
    flags = ("--total-shards", "1", *keys.settings(limits__user_requests_per_s=50))

    def test_each_call_counts_and_rejections_do_not_close_the_connection(self):
        pipeline = clients.Pipeline(self, clients.connect(self, self.node.rpc_address))
        ids = [each for _ in range(60) for each in pipeline.send(*[get(b"key")] * 1000)]
        outcomes = list(map(outcome_of, pipeline.wait(ids)))
        self.assertEqual(set(outcomes), {"get", "RESOURCE_EXHAUSTED"})
        self.assertEqual(self.node.metric("gateway_rate_limited_total", "gateway"),
                         outcomes.count("RESOURCE_EXHAUSTED"))


class UnavailableShard(unittest.TestCase):
    """Each shard has one replica, so a node that stops responding makes its shards unavailable."""

    def setUp(self):
        cluster = Cluster(self, "--replication-factor", "1", size=2, shards=6).start()
        self.node, self.other = cluster.nodes
        self.pipeline = clients.Pipeline(self, clients.connect(self, self.node.rpc_address))
        names = sharding.one_key_per_shard(6)
        self.assertEqual(set(map(outcome_of, self.pipeline.run(*map(put, names.values())))),
                         {"put"})
        owners = harness.wait_for(lambda: len(found := cluster.leaders()) == 6 and found,
                                  "every shard to have a leader")
        self.local, self.remote = (next(names[shard] for shard in owners
                                        if owners[shard] == node.node_id) for node in cluster.nodes)

    def start_waiting_puts(self, count):
        """Sends puts that cannot fail early, because the shardhost may already have them."""
        ids = [each for _ in range(count // 1000)
               for each in self.pipeline.send(*[put(self.remote, **PATIENT)] * 1000)]
        self.assertEqual(outcome_of(*self.pipeline.run(get(self.local, **PATIENT))), "get")
        return ids

    def test_waiting_calls_delay_neither_other_calls_nor_their_deadlines(self):
        with self.other.paused("shardhost"):
            ids = self.start_waiting_puts(2000)
            self.assertLess(len(self.pipeline.results), len(ids))
            expired, written = self.pipeline.run(get(self.remote, timeout_ms=1), put(self.local))
        self.assertIn(outcome_of(expired), ("DEADLINE_EXCEEDED", "UNAVAILABLE",
                                            "RESOURCE_EXHAUSTED"))
        self.assertEqual(outcome_of(written), "put")
        self.pipeline.wait(ids)

    def test_flow_control_delays_calls_while_many_are_in_progress(self):
        """The gateway reads two of these messages in each half second."""
        with self.other.paused("shardhost"):
            started = time.monotonic()
            for _ in range(6):
                self.pipeline.send(*[put(self.remote, **PATIENT)] * 1000)
            self.pipeline.run({})
            self.assertGreater(time.monotonic() - started, 0.5)

    def test_a_call_can_be_canceled_without_affecting_the_others(self):
        with self.other.paused("shardhost"):
            first, *canceled, last = self.pipeline.send(*[put(self.remote, **PATIENT)] * 4)
            self.pipeline.send(*({"id": each, "cancel": True} for each in (999, *canceled[::-1])))
            self.assertEqual(list(map(outcome_of, self.pipeline.wait(canceled))), ["CANCELLED"] * 2)
        self.assertNotIn("CANCELLED", map(outcome_of, self.pipeline.wait([first, last])))
        self.assertNotIn(999, self.pipeline.results)

    def test_canceling_the_stream_releases_its_calls(self):
        idle = self.node.metric("gateway_budget_bytes", "gateway")
        with self.other.paused("shardhost"):
            self.start_waiting_puts(1000)
            self.pipeline.call.cancel()
            harness.wait_for(
                lambda: self.node.metric("gateway_budget_bytes", "gateway") < idle + MIB,
                "the calls to be released")

    def test_a_shutdown_sends_every_result_before_the_status(self):
        with self.other.paused("shardhost"):
            ids = self.start_waiting_puts(1000)
            self.assertEqual(self.node.stop(), 0)
        self.assertLessEqual(set(map(outcome_of, self.pipeline.wait(ids))),
                             {"DEADLINE_EXCEEDED", "UNAVAILABLE"})
        with self.assertRaisesRegex(grpc.RpcError, "(?s)UNAVAILABLE.*shutting down"):
            next(self.pipeline.call)


if __name__ == "__main__":
    harness.main()
