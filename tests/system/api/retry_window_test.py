"""Tests retry windows over gRPC and HTTP, and their use by the Python client and norikvctl."""

import concurrent.futures
import itertools
import json
import subprocess
import sys
import uuid
from unittest import mock

import grpc

from support import clients, harness
from support.norikvctl import ctl, ctl_bytes, ctl_json

sys.path.insert(0, str(harness.SOURCE / "proto/clients/python"))

# The package can be imported only after its directory has been added to the path.
from norikv_client import BatchError, Client, Increment, UnavailableError  # noqa: E402

HOUR_MS = 3600 * 1000
DAY_MS = 24 * HOUR_MS


class Recorder(grpc.GenericRpcHandler):
    """Forwards calls to a node and records the writes. `lost_count` responses to writes are
    replaced with an error that leaves their outcome unknown. `errors` maps the position of a call
    to the status code and message that it returns instead of being forwarded."""

    def __init__(self, case):
        self.writes = []
        self.lost_count = 0
        self.errors = {}
        self._positions = itertools.count()
        self._channel = case.enterContext(grpc.insecure_channel(case.node.rpc_address))
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(4), [self])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        case.addCleanup(server.stop, None)

    def service(self, handler_call_details):
        name = handler_call_details.method.rsplit("/", 1)[1]
        if name in ("Heartbeat", "Pipeline"):
            return None

        def forward(request, context):
            if error := self.errors.get(next(self._positions)):
                context.abort(*error)
            is_write = name not in ("GetTime", "Scan")
            if is_write:
                message = getattr(clients.stub_module("norikv.v1.kv_pb2"), f"{name}Request")
                write = message.FromString(request)
                self.writes += ([getattr(op, op.WhichOneof("op")) for op in write.ops]
                                if name == "Batch" else [write])
            try:
                response = self._channel.unary_unary(handler_call_details.method)(request)
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())
            if is_write and self.lost_count > 0:
                self.lost_count -= 1
                context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "COMMIT_TIMEOUT")
            return response
        return grpc.unary_unary_rpc_method_handler(forward)


class RetryWindows(clients.Assertions, harness.NodeTest):
    flags = ("--total-shards", "2")

    def setUp(self):
        self.client = clients.connect(self, self.node.rpc_address)
        self.recorder = Recorder(self)
        self.set_ttl("24h")

    def set_ttl(self, text):
        ctl_json(self.node.rpc_address, "idempotency", "--set-ttl", text)

    def now_ms(self):
        return json.loads(self.node.http("gateway", "GET", "/time").body)["time_ms"]

    def run_ctl(self, *words, text=""):
        code, output, error = ctl_bytes(self.recorder.address, *words, stdin=text.encode())
        self.assertEqual(code, 0, error)
        return output.decode()

    def expect_windows(self, count, longest_ms):
        """Checks that each recorded write was sent twice, with the same short window."""
        writes, now_ms = self.recorder.writes, self.now_ms()
        self.assertEqual(len(writes), 2 * count)
        self.assertEqual(writes[:count], writes[count:])
        for write in writes:
            self.assertTrue(0 < write.retry_until_ms <= now_ms + longest_ms, write)
        writes.clear()

    def test_the_records_are_retained_and_counted(self):
        self.assertEqual([self.client.increment(key=b"hot", delta=1, idempotency_key=key).value
                          for key in "abca"], [1, 2, 3, 1])
        harness.wait_for(lambda: self.node.metric("kv_idempotency_records") >= 3
                         and self.node.metric("kv_idempotency_bytes") > 0, "the records to count")

    def test_every_write_enforces_its_window(self):
        put = {"key": b"window", "value": b"1"}
        for call, fields in ((self.client.put, put), (self.client.delete, {"key": b"window"}),
                             (self.client.increment, {"key": b"window"}),
                             (self.client.txn, {"ops": [{"put": put}]})):
            now_ms = self.now_ms()
            self.expect_status("INVALID_ARGUMENT", "requires an idempotency key", call, **fields,
                               retry_until_ms=now_ms + HOUR_MS)
            fields = {**fields, "idempotency_key": str(uuid.uuid4())}
            self.expect_status("OUT_OF_RANGE", "RETRY_WINDOW: retry_until_ms passed", call,
                               **fields, retry_until_ms=now_ms - 1000)
            self.expect_status("OUT_OF_RANGE", f"the maximum is {DAY_MS} ms", call, **fields,
                               retry_until_ms=now_ms + 2 * DAY_MS)
            self.assertEqual(call(**fields, retry_until_ms=now_ms + HOUR_MS),
                             call(**fields, retry_until_ms=now_ms + HOUR_MS))
        for method, query in (("PUT", ""), ("DELETE", ""), ("POST", "&increment=1")):
            response = self.node.http("gateway", method, f"/kv/window?retry_until_ms=1{query}",
                                      None, {"Idempotency-Key": "late"})
            self.assertEqual((response.status, json.loads(response.body)["code"]),
                             (400, "OUT_OF_RANGE"))

    def test_a_low_maximum_still_covers_the_deadline_of_a_request(self):
        def increment():
            return self.client.increment(key=b"changed", delta=1, idempotency_key="new").value
        self.set_ttl("1ms")
        self.assertEqual(increment(), 1)
        self.assertEqual(ctl_json(self.node.rpc_address, "idempotency"), {"idempotency_ttl_ms": 1})
        self.assertEqual(increment(), 1)
        self.assertEqual(ctl(self.node.rpc_address, "idempotency", "--set-ttl", "400d")[0], 2)

    def test_the_python_client_asks_for_its_timeout_and_ignores_its_own_clock(self):
        kv = self.enterContext(Client(self.recorder.address, timeout=60))
        with mock.patch("norikv_client._transport.time") as wall_clock:
            wall_clock.time_ns = lambda: 0
            self.recorder.lost_count = 1
            self.assertEqual(kv.increment("python").value, 1)
        self.expect_windows(1, 62_000)
        self.recorder.lost_count = 1
        self.assertEqual([each.value for each in kv.batch([Increment("python"), Increment("b")])],
                         [2, 1])
        self.expect_windows(2, 62_000)
        kv.increment("python", idempotency_key="own")
        self.assertEqual(self.recorder.writes[0].retry_until_ms, 0)

    def test_the_python_client_shortens_its_window_to_the_maximum(self):
        for write in (lambda: kv.put("short", "1"), lambda: kv.batch([Increment("short")])):
            self.set_ttl("24h")
            kv = self.enterContext(Client(self.recorder.address, timeout=3600))
            write()
            self.set_ttl("1m")
            write()
            self.assertLessEqual(self.recorder.writes[-1].retry_until_ms, self.now_ms() + 61_000)
        self.set_ttl("200ms")
        self.recorder.lost_count = sys.maxsize
        self.assertRaises(UnavailableError, kv.put, "short", "2")
        self.assertRaises(UnavailableError, kv.put, "short", "3", idempotency_key="short")
        self.assertRaises(BatchError, kv.batch, [Increment("short")], idempotency_key="short")

    def test_the_python_client_does_not_resend_an_unknown_outcome_after_its_window(self):
        kv = self.enterContext(Client(self.recorder.address))
        self.recorder.lost_count = 1
        self.recorder.errors = {2: (grpc.StatusCode.OUT_OF_RANGE, "RETRY_WINDOW")}
        self.assertRaises(UnavailableError, kv.increment, "ended")
        self.assertEqual(len(self.recorder.writes), 1)

    def test_norikvctl_asks_for_its_timeout_or_the_maximum(self):
        line = '{"key": "ctl", "value": "1"}'
        for ttl, timeout, longest_ms in (("24h", "1m", 122_000), ("1m", "1h", 61_000)):
            self.set_ttl(ttl)
            for words, text in ((("put", "ctl", "1"), ""), (("incr", "ctl"), ""),
                                (("delete", "ctl"), ""), (("import",), line),
                                (("txn",), f'{{"ops": [{{"put": {line}}}]}}')):
                self.recorder.lost_count = 1
                self.run_ctl(*words, "--timeout", timeout, text=text)
                self.expect_windows(1, longest_ms)

    def test_an_import_stops_retrying_at_the_maximum(self):
        self.set_ttl("200ms")
        self.recorder.lost_count = sys.maxsize
        code, _, error = ctl(self.recorder.address, "import", "--timeout", "1h",
                             stdin=b'{"key": "ended", "value": "1"}')
        self.assertEqual(code, 2)
        self.assertIn("may or may not have been imported: 1\n", error)

    def test_the_python_client_requests_the_time_again_after_a_rejection(self):
        kv = self.enterContext(Client(self.recorder.address))
        self.recorder.errors = {0: (grpc.StatusCode.UNAUTHENTICATED, "unknown token")}
        kv.put("again", "1")
        kv.put("again", "2")
        self.assertEqual([bool(each.retry_until_ms) for each in self.recorder.writes],
                         [False, True])

    def test_norikvctl_requests_the_time_again_after_a_rejection(self):
        self.recorder.errors = {0: (grpc.StatusCode.UNAUTHENTICATED, "unknown token")}
        self.run_ctl("import", text="".join(
            json.dumps({"key": f"again/{number}", "value": ""}) + "\n" for number in range(1001)))
        self.assertEqual([each.key for each in self.recorder.writes if each.retry_until_ms],
                         [b"again/1000"])

    def test_deleting_a_prefix_needs_no_records_and_counts_repeated_deletes(self):
        for key in (b"old/1", b"old/2"):
            self.client.put(key=key)
        self.recorder.lost_count = 1
        self.assertEqual(self.run_ctl("delete", "--yes", "--prefix", "old/"), "2\n")
        self.assertEqual([write.idempotency_key for write in self.recorder.writes], [""] * 4)

    def test_an_import_retries_its_batches_while_the_input_stalls(self):
        self.recorder.lost_count = 1
        with subprocess.Popen([harness.CTL, "import", "--addr", self.recorder.address],
                              stdin=subprocess.PIPE, text=True,
                              stdout=subprocess.DEVNULL) as command:
            # The last line does not fit into the first batch, which is therefore sent.
            for number in range(1001):
                print(json.dumps({"key": f"slow/{number}", "value": ""}), file=command.stdin)
            command.stdin.flush()
            harness.wait_for(lambda: len(self.recorder.writes) >= 2000, "the batch to be retried")
        self.assertEqual(command.returncode, 0)


if __name__ == "__main__":
    harness.main()
