"""Tests the documented semantics and errors of the gRPC API.

Each test of the semantics runs twice, with generated stubs and with a reflection-only client. The
remaining classes cover the wire format, the health and reflection services, and failures."""

import collections
import concurrent.futures
import random
import threading
import time
import unittest

import grpc

from support import clients, harness

KEY_MAX = 1024
VALUE_MAX = 1 << 20
REQUEST_MAX = 2 << 20
IDEMPOTENCY_KEY_MAX = 128
CONSISTENCIES = ("", "lease", "linearizable", "strong", "bounded_staleness", "stale_ok", "eventual")
LONG_MS = 3600 * 1000

Code = grpc.StatusCode


def pair(version):
    return version.term, version.index


class ContractTest(harness.NodeTest):
    make_client = clients.StubClient
    # Keep the ports, so that clients can reach the server after a restart.
    keep_ports = True

    def setUp(self):
        self.connect()

    def connect(self):
        self.client = self.make_client(clients.channel(self.node.rpc_address))
        self.addCleanup(self.client.close)

    def key(self, name="key"):
        """Returns a key that is unique to this test."""
        return f"{self.id()}/{name}".encode()

    def expect_error(self, code, prefix, call, **fields):
        with self.assertRaises(grpc.RpcError) as raised:
            call(**fields)
        error = raised.exception
        self.assertEqual(error.code(), code, error.details())
        self.assertTrue(error.details().startswith(prefix), error.details())
        return error

    def expect_missing(self, key, **fields):
        response = self.client.get(key=key, **fields)
        self.assertEqual(response.value, b"")
        self.assertFalse(response.HasField("version"))

    def expect_value(self, key, value, version=None, **fields):
        response = self.client.get(key=key, **fields)
        self.assertTrue(response.HasField("version"))
        self.assertEqual(response.value, value)
        if version is not None:
            self.assertEqual(pair(response.version), version)
        return pair(response.version)

    def put(self, key, value, **fields):
        response = self.client.put(key=key, value=value, **fields)
        self.assertGreater(response.version.term, 0)
        self.assertGreater(response.version.index, 0)
        return pair(response.version)

    def restart(self, stop):
        """Stops the node with `stop`, restarts it and reconnects. The old channel might not detect
        the restart until a call fails."""
        stop()
        self.node.start()
        self.connect()


class Semantics:
    """Test cases that are mixed into ContractTest once for each client type."""

    def test_a_put_is_read_back_with_its_version(self):
        version = self.put(self.key(), b"value")
        self.expect_value(self.key(), b"value", version)

    def test_a_missing_key_is_ok_without_value_and_version(self):
        self.expect_missing(self.key())

    def test_an_empty_value_is_stored(self):
        version = self.put(self.key(), b"")
        self.expect_value(self.key(), b"", version)

    def test_versions_of_a_key_strictly_increase(self):
        last = (0, 0)
        for number in range(20):
            version = self.put(self.key(), b"%d" % number)
            self.assertGreater(version, last)
            last = version
        deleted = self.client.delete(key=self.key())
        self.assertGreater(pair(deleted.version), last)
        self.assertGreater(self.put(self.key(), b"again"), pair(deleted.version))

    def test_a_delete_reports_whether_the_key_existed(self):
        self.put(self.key(), b"value")
        self.assertTrue(self.client.delete(key=self.key()).tombstoned)
        self.expect_missing(self.key())
        self.assertFalse(self.client.delete(key=self.key()).tombstoned)
        self.assertFalse(self.client.delete(key=self.key("never")).tombstoned)

    def test_keys_and_values_are_binary_safe(self):
        every_byte = bytes(range(256))
        keys = [self.key() + tail for tail in
                (b"\0", b"\0\0", b"\0a", b"\xff", b"\xff\xff", every_byte, b"%2F/../", b"\r\n")]
        for number, key in enumerate(keys):
            self.put(key, every_byte + b"%d" % number)
        for number, key in enumerate(keys):
            self.expect_value(key, every_byte + b"%d" % number)

    def test_keys_of_all_shards_are_served(self):
        for number in range(300):
            self.put(self.key(str(number)), b"%d" % number)
        for number in range(300):
            self.expect_value(self.key(str(number)), b"%d" % number)

    # Compare and set.

    def test_if_match_with_the_current_version_applies(self):
        first = self.put(self.key(), b"1")
        second = self.put(self.key(), b"2", if_match=first)
        self.assertGreater(second, first)
        self.expect_value(self.key(), b"2", second)
        self.assertTrue(self.client.delete(key=self.key(), if_match=second).tombstoned)
        self.expect_missing(self.key())

    def test_if_match_with_another_version_changes_nothing(self):
        first = self.put(self.key(), b"1")
        second = self.put(self.key(), b"2")
        expected = (f"version mismatch: expected {first[0]}.{first[1]}, "
                    f"found {second[0]}.{second[1]}")
        for call, fields in ((self.client.put, {"value": b"3"}), (self.client.delete, {})):
            self.expect_error(Code.FAILED_PRECONDITION, expected, call, key=self.key(),
                              if_match=first, **fields)
        self.expect_value(self.key(), b"2", second)

    def test_if_match_on_a_missing_key_is_a_mismatch(self):
        self.expect_error(Code.FAILED_PRECONDITION, "version mismatch: expected 3.4, found 0.0",
                          self.client.put, key=self.key(), value=b"x", if_match=(3, 4))
        self.expect_error(Code.FAILED_PRECONDITION, "version mismatch: expected 3.4, found 0.0",
                          self.client.delete, key=self.key(), if_match=(3, 4))
        self.expect_missing(self.key())

    def test_if_match_zero_creates_only(self):
        created = self.put(self.key(), b"1", if_match=(0, 0))
        self.expect_error(Code.ALREADY_EXISTS, "key exists", self.client.put, key=self.key(),
                          value=b"2", if_match=(0, 0))
        self.expect_value(self.key(), b"1", created)
        self.client.delete(key=self.key())
        self.put(self.key(), b"3", if_match=(0, 0))
        self.expect_value(self.key(), b"3")

    def test_only_one_concurrent_create_succeeds(self):
        def create(number):
            return self.client.put(key=self.key(), value=b"%d" % number, if_match=(0, 0))
        codes = self.in_threads(8, create)
        self.assertEqual(sorted(codes, key=str),
                         sorted([Code.OK] + [Code.ALREADY_EXISTS] * 7, key=str))

    def test_concurrent_compare_and_set_loses_no_increments(self):
        self.put(self.key(), b"0")

        def count(_):
            done = 0
            while done < 10:
                now = self.client.get(key=self.key())
                try:
                    self.client.put(key=self.key(), value=b"%d" % (int(now.value) + 1),
                                    if_match=pair(now.version))
                    done += 1
                except grpc.RpcError as error:
                    if error.code() != Code.FAILED_PRECONDITION:
                        raise

        self.assertEqual(self.in_threads(6, count), [Code.OK] * 6)
        self.expect_value(self.key(), b"60")

    def in_threads(self, count, call):
        """Runs call(0) to call(count - 1) in separate threads and returns their status codes."""
        codes = [None] * count

        def run(number):
            try:
                call(number)
                codes[number] = Code.OK
            except grpc.RpcError as error:
                codes[number] = error.code()

        threads = [threading.Thread(target=run, args=(number,)) for number in range(count)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return codes

    # Time to live.

    def wait_until_missing(self, key):
        harness.wait_for(lambda: not self.client.get(key=key).HasField("version"),
                         "the key to expire")

    def test_a_key_expires_no_earlier_than_its_ttl(self):
        ttl_ms = 700
        started = time.monotonic()
        self.put(self.key(), b"value", ttl_ms=ttl_ms)
        while True:
            found = self.client.get(key=self.key()).HasField("version")
            if not found:
                break
        self.assertGreaterEqual(time.monotonic() - started, ttl_ms / 1000)
        for consistency in CONSISTENCIES:
            self.expect_missing(self.key(), consistency=consistency)

    def test_an_expired_key_is_treated_as_missing_by_writes(self):
        version = self.put(self.key(), b"1", ttl_ms=50)
        self.wait_until_missing(self.key())
        self.expect_error(Code.FAILED_PRECONDITION, "version mismatch", self.client.put,
                          key=self.key(), value=b"2", if_match=version)
        self.assertFalse(self.client.delete(key=self.key()).tombstoned)
        self.put(self.key(), b"3", if_match=(0, 0))
        self.expect_value(self.key(), b"3")

    def test_an_overwrite_without_a_ttl_clears_the_ttl(self):
        self.put(self.key(), b"1", ttl_ms=50)
        self.put(self.key(), b"2")
        self.put(self.key("clock"), b"", ttl_ms=200)
        self.wait_until_missing(self.key("clock"))
        self.expect_value(self.key(), b"2")

    def test_the_longest_time_to_live_does_not_overflow(self):
        for ttl_ms in (LONG_MS, 2**63, 2**64 - 1):
            self.put(self.key(str(ttl_ms)), b"value", ttl_ms=ttl_ms)
            self.expect_value(self.key(str(ttl_ms)), b"value")

    # Idempotency.

    def test_a_retry_gets_the_original_response_and_has_no_effect(self):
        first = self.put(self.key(), b"1", idempotency_key="a")
        second = self.put(self.key(), b"2")
        self.assertEqual(self.put(self.key(), b"1", idempotency_key="a"), first)
        self.expect_value(self.key(), b"2", second)

    def test_a_retried_delete_gets_the_original_response_and_has_no_effect(self):
        self.put(self.key(), b"1")
        first = self.client.delete(key=self.key(), idempotency_key="d")
        self.assertTrue(first.tombstoned)
        version = self.put(self.key(), b"2")
        again = self.client.delete(key=self.key(), idempotency_key="d")
        self.assertTrue(again.tombstoned)
        self.assertEqual(pair(again.version), pair(first.version))
        self.expect_value(self.key(), b"2", version)

    def test_a_retried_compare_and_set_succeeds_again(self):
        before = self.put(self.key(), b"1")
        first = self.put(self.key(), b"2", if_match=before, idempotency_key="c")
        again = self.put(self.key(), b"2", if_match=before, idempotency_key="c")
        self.assertEqual(again, first)

    def test_a_retry_of_a_rejected_write_is_rejected_again(self):
        self.expect_error(Code.FAILED_PRECONDITION, "version mismatch", self.client.put,
                          key=self.key(), value=b"1", if_match=(3, 4), idempotency_key="r")
        created = self.put(self.key(), b"1", if_match=(0, 0), idempotency_key="e")
        self.assertEqual(self.put(self.key(), b"1", if_match=(0, 0), idempotency_key="e"), created)
        self.expect_error(Code.FAILED_PRECONDITION, "version mismatch", self.client.put,
                          key=self.key(), value=b"1", if_match=(3, 4), idempotency_key="r")

    def test_a_retry_gets_the_original_response_after_restarts(self):
        first = self.put(self.key(), b"1", idempotency_key="s")
        self.client.delete(key=self.key("other"), idempotency_key="d")
        self.restart(self.node.stop)
        second = self.put(self.key(), b"2")
        self.assertEqual(self.put(self.key(), b"1", idempotency_key="s"), first)
        self.expect_value(self.key(), b"2", second)
        self.restart(self.node.kill)
        self.assertEqual(self.put(self.key(), b"1", idempotency_key="s"), first)
        self.expect_value(self.key(), b"2", second)

    def test_an_idempotency_key_cannot_be_reused_for_another_request(self):
        version = self.put(self.key(), b"1", idempotency_key="k")
        others = ((self.client.put, {"value": b"2"}), (self.client.delete, {}),
                  (self.client.put, {"value": b"1", "ttl_ms": LONG_MS}),
                  (self.client.put, {"value": b"1", "if_match": version}))
        for call, fields in others:
            self.expect_error(Code.INVALID_ARGUMENT, "idempotency", call, key=self.key(),
                              idempotency_key="k", **fields)
        self.expect_value(self.key(), b"1", version)

    def test_an_idempotency_key_is_scoped_to_a_shard(self):
        """With 1,024 shards, "hello" and "hello:1793" map to shard 309, and "world" to 752."""
        first = self.put(b"hello", b"1", idempotency_key="per-shard")
        for call, fields in ((self.client.put, {"value": b"1"}), (self.client.delete, {})):
            self.expect_error(Code.INVALID_ARGUMENT, "idempotency", call, key=b"hello:1793",
                              idempotency_key="per-shard", **fields)
        self.expect_missing(b"hello:1793")
        other = self.put(b"world", b"2", idempotency_key="per-shard")
        self.assertEqual(self.put(b"hello", b"1", idempotency_key="per-shard"), first)
        self.assertEqual(self.put(b"world", b"2", idempotency_key="per-shard"), other)
        self.expect_value(b"hello", b"1", first)
        self.expect_value(b"world", b"2", other)

    def test_many_concurrent_retries_are_applied_once(self):
        versions = set()

        def put(_):
            versions.add(self.put(self.key(), b"1", idempotency_key="m"))
        self.assertEqual(self.in_threads(8, put), [Code.OK] * 8)
        self.assertEqual(len(versions), 1)

    # Consistency.

    def test_every_consistency_level_reads_the_value(self):
        version = self.put(self.key(), b"value")
        for consistency in CONSISTENCIES:
            with self.subTest(consistency):
                self.expect_value(self.key(), b"value", version, consistency=consistency)
                self.expect_missing(self.key("missing"), consistency=consistency)

    def test_an_unknown_consistency_level_is_rejected(self):
        for consistency in ("quorum", "LEASE", "lease ", "\0", "ü" * 200):
            with self.subTest(consistency):
                self.expect_error(Code.INVALID_ARGUMENT, "consistency", self.client.get,
                                  key=self.key(), consistency=consistency)

    # Size limits, tested at the limit and one byte above it.

    def test_the_key_must_be_1_to_1024_bytes(self):
        key = self.key().ljust(KEY_MAX, b"k")
        self.put(key, b"value")
        self.expect_value(key, b"value")
        self.assertTrue(self.client.delete(key=key).tombstoned)
        for call, fields in ((self.client.put, {"value": b"x"}), (self.client.get, {}),
                             (self.client.delete, {})):
            error = self.expect_error(Code.INVALID_ARGUMENT, "key", call, key=key + b"k", **fields)
            self.assertIn(str(KEY_MAX), error.details())
            self.expect_error(Code.INVALID_ARGUMENT, "key", call, key=b"", **fields)

    def test_the_value_is_limited_to_1_mib(self):
        value = bytes(range(256)) * (VALUE_MAX // 256)
        version = self.put(self.key(), value)
        self.expect_value(self.key(), value, version)
        error = self.expect_error(Code.INVALID_ARGUMENT, "value", self.client.put, key=self.key(),
                                  value=value + b"x")
        self.assertIn(str(VALUE_MAX), error.details())
        self.expect_value(self.key(), value, version)

    def test_the_idempotency_key_is_limited_to_128_bytes(self):
        for idempotency_key in ("k" * IDEMPOTENCY_KEY_MAX, "ü" * (IDEMPOTENCY_KEY_MAX // 2)):
            first = self.put(self.key(), b"1", idempotency_key=idempotency_key)
            self.assertEqual(self.put(self.key(), b"1", idempotency_key=idempotency_key), first)
            for call, fields in ((self.client.put, {"value": b"1"}), (self.client.delete, {})):
                error = self.expect_error(Code.INVALID_ARGUMENT, "idempotency_key", call,
                                          key=self.key(), idempotency_key=idempotency_key + "k",
                                          **fields)
                self.assertIn(str(IDEMPOTENCY_KEY_MAX), error.details())

    # Deadlines, cancellation and admin methods.

    def test_an_expired_deadline_fails_only_that_call(self):
        self.expect_error(Code.DEADLINE_EXCEEDED, "", self.client.put, key=self.key(),
                          value=b"late", timeout=-1)
        self.expect_missing(self.key())
        self.put(self.key("other"), b"value")
        self.expect_value(self.key("other"), b"value")

    def test_a_canceled_call_does_not_affect_later_calls(self):
        method = self.client.method("Kv", "Put")
        for number in range(50):
            call = method.future(self.client.request(
                "Kv", "Put", {"key": self.key(), "value": b"%d" % number}), timeout=30)
            call.cancel()
            self.assertIn(call.code(), (Code.CANCELLED, Code.OK))
        version = self.put(self.key(), b"last")
        self.expect_value(self.key(), b"last", version)

    def test_a_shard_transfer_requires_a_valid_target(self):
        call = self.client.method("Admin", "TransferShard")
        shard = 1000

        def transfer_request(node_id, number=None):
            return self.client.request("Admin", "TransferShard", {
                "id": shard if number is None else number,
                "replicas": [{"node_id": node_id, "leader": True}]})
        response = call(transfer_request("node0"), timeout=30)
        self.assertEqual((response.id, [(each.node_id, each.leader) for each in response.replicas]),
                         (shard, [("node0", True)]))
        self.expect_error(Code.FAILED_PRECONDITION, "the cluster has no node", call,
                          request=transfer_request("node1"))
        self.expect_error(Code.INVALID_ARGUMENT, "there is no shard 1024", call,
                          request=transfer_request("node0", 1024))
        self.expect_error(Code.INVALID_ARGUMENT, "exactly one", call,
                          request=self.client.request("Admin", "TransferShard", {"id": 1}))

    def test_a_snapshot_contains_only_the_requested_shard(self):
        call = self.client.method("Admin", "SnapshotShard")
        info = call(self.client.request("Admin", "SnapshotShard", {"id": 0}), timeout=60)
        described = self.client.method("Admin", "DescribeBackup")(
            self.client.request("Admin", "DescribeBackup", {"backup_id": info.backup_id}))
        self.assertEqual([shard.id for shard in described.shards], [0])
        self.expect_error(Code.INVALID_ARGUMENT, "no such shard", call,
                          request=self.client.request("Admin", "SnapshotShard", {"id": 1024}))


class WithStubs(Semantics, ContractTest):
    make_client = clients.StubClient


class WithReflection(Semantics, ContractTest):
    make_client = clients.ReflectionClient


class Wire(ContractTest):
    """Tests raw requests that a client library would not produce."""

    METHODS = ("/norikv.v1.Kv/Put", "/norikv.v1.Kv/Get", "/norikv.v1.Kv/Delete")

    def field(self, number, data):
        """Encodes a length-delimited field."""
        size, length = len(data), b""
        while size >= 0x80:
            length += bytes([size & 0x7f | 0x80])
            size >>= 7
        return bytes([number << 3 | 2]) + length + bytes([size]) + data

    def test_malformed_messages_are_rejected(self):
        bad = {
            "tag without a value": b"\x0a",
            "length past the end of the message": b"\x0a\x05k",
            "length overflow": b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01k",
            "unterminated varint": b"\x0a\x01k\x18" + b"\xff" * 11,
            "field number 0": b"\x0a\x01k\x02\x00",
            "unmatched end-group tag": b"\x0a\x01k\x0c",
            "wire type 7": b"\x0a\x01k\x0f",
            "wrong wire type for the key": b"\x08\x05",
            "garbage": bytes(range(256)),
        }
        for path in self.METHODS:
            for description, body in bad.items():
                with self.subTest(f"{description} to {path}"):
                    self.expect_error(Code.INVALID_ARGUMENT, "", self.client.raw, path=path,
                                      body=body)

    def test_an_empty_message_has_no_key(self):
        for path in self.METHODS:
            self.expect_error(Code.INVALID_ARGUMENT, "key", self.client.raw, path=path, body=b"")

    def test_text_must_be_utf_8(self):
        key = self.field(1, self.key())
        self.expect_error(Code.INVALID_ARGUMENT, "idempotency_key", self.client.raw,
                          path="/norikv.v1.Kv/Put", body=key + self.field(4, b"\xff\xfe"))
        self.expect_error(Code.INVALID_ARGUMENT, "idempotency_key", self.client.raw,
                          path="/norikv.v1.Kv/Put", body=key + self.field(4, b"a\0b"))
        self.expect_error(Code.INVALID_ARGUMENT, "idempotency_key", self.client.raw,
                          path="/norikv.v1.Kv/Delete", body=key + self.field(2, b"\xff"))
        self.expect_error(Code.INVALID_ARGUMENT, "consistency", self.client.raw,
                          path="/norikv.v1.Kv/Get", body=key + self.field(2, b"\xff"))

    def test_unknown_fields_of_newer_clients_are_ignored(self):
        body = self.field(1, self.key()) + self.field(2, b"value") + self.field(15, b"new")
        self.client.raw("/norikv.v1.Kv/Put", body)
        self.expect_value(self.key(), b"value")

    def test_the_request_is_limited_to_2_mib(self):
        body = self.field(1, self.key()) + self.field(2, b"value")
        # Subtract one byte for the tag and three bytes for the length.
        padding = REQUEST_MAX - len(body) - 1 - 3
        self.assertEqual(len(body + self.field(15, b"x" * padding)), REQUEST_MAX)
        self.expect_error(Code.RESOURCE_EXHAUSTED, "", self.client.raw, path="/norikv.v1.Kv/Put",
                          body=body + self.field(15, b"x" * (padding + 1)))
        self.expect_missing(self.key())
        self.client.raw("/norikv.v1.Kv/Put", body + self.field(15, b"x" * padding))
        self.expect_value(self.key(), b"value")

    def test_unknown_methods_are_unimplemented(self):
        for path in ("/norikv.v1.Kv/Nope", "/norikv.v2.Kv/Put", "/norikv.v1.Nope/Put", "/x", "/"):
            with self.subTest(path):
                self.expect_error(Code.UNIMPLEMENTED, "", self.client.raw, path=path)


class StandardServices(ContractTest):
    """Tests the health and reflection services."""

    SERVICES = {"norikv.v1.Kv", "norikv.v1.Meta", "norikv.v1.Admin", "grpc.health.v1.Health",
                "grpc.reflection.v1.ServerReflection",
                "grpc.reflection.v1alpha.ServerReflection", "v3lockpb.Lock",
                "v3electionpb.Election",
                *(f"etcdserverpb.{name}"
                  for name in ("KV", "Watch", "Lease", "Cluster", "Maintenance", "Auth"))}

    def setUp(self):
        super().setUp()
        self.messages = clients.stub_module("grpc.health.v1.health_pb2")
        stub = clients.stub_module("grpc.health.v1.health_pb2_grpc").HealthStub
        self.health = stub(self.client.channel)

    def test_health_check_covers_the_server_and_its_services(self):
        status = self.messages.HealthCheckResponse
        for service in ("", "norikv.v1.Kv"):
            response = self.health.Check(self.messages.HealthCheckRequest(service=service),
                                         timeout=30)
            self.assertEqual(response.status, status.SERVING, service)
        self.expect_error(Code.NOT_FOUND, "", self.health.Check,
                          request=self.messages.HealthCheckRequest(service="nope"), timeout=30)

    def test_health_watch_sends_the_status_immediately(self):
        status = self.messages.HealthCheckResponse
        for service, expected in (("", status.SERVING), ("nope", status.SERVICE_UNKNOWN)):
            watch = self.health.Watch(self.messages.HealthCheckRequest(service=service), timeout=60)
            self.assertEqual(next(watch).status, expected)
            watch.cancel()

    def test_health_watch_reports_shardhost_failure_and_recovery(self):
        """The status is NOT_SERVING while the shardhost is unavailable. The test pauses the
        process, because the supervisor could restart a killed process before the failure is
        detected."""
        status = self.messages.HealthCheckResponse
        watch = self.health.Watch(self.messages.HealthCheckRequest(service=""), timeout=60)
        self.addCleanup(watch.cancel)
        self.assertEqual(next(watch).status, status.SERVING)
        with self.node.paused("shardhost"):
            self.assertEqual(next(watch).status, status.NOT_SERVING)
        self.assertEqual(next(watch).status, status.SERVING)
        self.node.wait_ready()

    def test_reflection_lists_all_services_in_both_versions(self):
        for make in (clients.ReflectionClient, clients.V1AlphaReflectionClient):
            client = make(self.client.channel)
            self.assertEqual(set(client.services()), self.SERVICES, make.name)

    def test_reflection_reports_that_a_message_has_no_extensions(self):
        client = clients.ReflectionClient(self.client.channel)
        response = client.query(all_extension_numbers_of_type="norikv.v1.PutRequest")
        numbers = response.all_extension_numbers_response
        self.assertEqual((numbers.base_type_name, list(numbers.extension_number)),
                         ("norikv.v1.PutRequest", []))

    def test_reflection_finds_files_and_symbols_or_returns_not_found(self):
        for make in (clients.ReflectionClient, clients.V1AlphaReflectionClient):
            client = make(self.client.channel)
            for query in ({"file_by_filename": "norikv/v1/kv.proto"},
                          {"file_containing_symbol": "norikv.v1.Kv.Put"},
                          {"file_containing_symbol": "norikv.v1.PutRequest"},
                          {"file_containing_symbol": "norikv.v1.Kv"}):
                response = client.query(**query)
                self.assertEqual(response.WhichOneof("message_response"),
                                 "file_descriptor_response",
                                 query)
            for query in ({"file_by_filename": "nope.proto"},
                          {"file_containing_symbol": "norikv.v1.Nope"},
                          {"all_extension_numbers_of_type": "norikv.v1.Nope"}):
                response = client.query(**query)
                self.assertEqual(response.error_response.error_code, Code.NOT_FOUND.value[0],
                                 query)

    def test_a_call_works_over_each_version_of_reflection(self):
        client = clients.V1AlphaReflectionClient(self.client.channel)
        client.put(key=self.key(), value=b"value")
        self.expect_value(self.key(), b"value")


class DegradedNode(unittest.TestCase):
    """Tests the errors that only a degraded node returns."""

    def start(self, *flags):
        node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1]), *flags,
                            keep_ports=True)
        self.addCleanup(node.kill)
        node.start()
        return node, self.connect(node)

    def connect(self, node):
        """Returns a new client. Call this again after a restart, because the old channel might not
        detect the restart until a call fails."""
        return clients.connect(self, node.rpc_address)

    def expect_error(self, code, prefix, call, **fields):
        with self.assertRaises(grpc.RpcError) as raised:
            call(**fields)
        self.assertEqual(raised.exception.code(), code, raised.exception.details())
        self.assertTrue(raised.exception.details().startswith(prefix), raised.exception.details())

    def test_unacknowledged_write_returns_commit_timeout(self):
        node, client = self.start("--set", "limits.request_timeout_ms=1000")
        client.put(key=b"a", value=b"1")
        with node.paused("shardhost"):
            self.expect_error(Code.DEADLINE_EXCEEDED, "COMMIT_TIMEOUT", client.put, key=b"a",
                              # Without a client deadline, limits.request_timeout_ms applies.
                              value=b"2", timeout=None)
        self.assertIn(client.get(key=b"a").value, (b"1", b"2"))

    def test_deadline_expires_while_call_is_in_progress(self):
        node, client = self.start()
        for call, fields in ((client.put, {"value": b"2"}), (client.get, {}), (client.delete, {})):
            client.put(key=b"a", value=b"1")
            with node.paused("shardhost"):
                self.expect_error(Code.DEADLINE_EXCEEDED, "", call, key=b"a", timeout=0.2, **fields)
        client.put(key=b"a", value=b"3")
        self.assertEqual(client.get(key=b"a").value, b"3")

    def test_writes_that_outpace_flushes_are_throttled(self):
        """The clients write to all 1,024 shards without pausing. The total is three times the
        memtable budget, so the writes outpace the flushes on any disk."""
        _, client = self.start("--total-shards", "1024",
                               "--set", "lsm.memtable_bytes=16MiB",
                               "--set", "lsm.write_buffer_total_bytes=16MiB")
        value = random.Random(1).randbytes(20_000)

        def write(number):
            client.put(key=b"%d" % number, value=value, timeout=60)

        with concurrent.futures.ThreadPoolExecutor(64) as callers:
            writes = [callers.submit(write, number) for number in range(2500)]
        errors = collections.Counter(f"{write.exception().code()}: {write.exception().details()}"
                                     for write in writes if write.exception() is not None)
        self.assertEqual(errors, {})

    def test_without_a_shardhost_nothing_is_proposed(self):
        """Runs only a gateway and a gossip process. The gateway accepts requests but reports that
        it is not ready."""
        directory = harness.make_directory(self.id().rsplit(".", 1)[-1])
        roles = [harness.Role(directory, role, "--set", "limits.request_timeout_ms=1000")
                 for role in ("gossip", "gateway")]
        for role in roles:
            self.addCleanup(role.kill)
            role.start(wait=False)
            harness.wait_for(lambda role=role: self.published_address(role),
                             f"{role.program} to serve")
        harness.wait_for(lambda: self.readyz_is(roles[1], 503, b"no-shardhost\n"),
                         "the gateway to report no-shardhost")
        client = self.connect(roles[1])
        self.expect_error(Code.UNAVAILABLE, "NOT_LEADER", client.put, key=b"a", value=b"1",
                          timeout=None)
        self.expect_error(Code.UNAVAILABLE, "NOT_LEADER", client.get, key=b"a", timeout=None)

    @staticmethod
    def readyz_is(role, status, body):
        response = role.http(role.program, "GET", "/readyz")
        return (response.status, response.body) == (status, body)

    @staticmethod
    def published_address(role):
        """Returns the HTTP address of the process, or None if it has not published one yet."""
        try:
            return role.http_address(role.program)
        except (OSError, ValueError):
            return None


if __name__ == "__main__":
    harness.main()
