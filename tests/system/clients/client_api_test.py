"""Checks each client's data API, its handling of credentials, and the requests that it sends."""

import itertools
import shutil
import threading
import time

from support import conformance, harness, proxies
from support.conformance import ATTEMPT_TIMEOUT_S, accepted, wait_for
from support.drivers import FOREVER_MS, NotApplicable
from support.keys import Keys
from support.proxies import Status, kv_message

HOUR_MS = 3_600_000
MIB = 1 << 20


def setUpModule():
    conformance.Fixture()


def op(name, key, **fields):
    return {"op": name, "key": key, **fields}


def errors(result):
    return [outcome.get("error") for outcome in result["results"]]


def values(result):
    return [(outcome.get("result") or {}).get("value") for outcome in result["results"]]


class Data(conformance.Checks):
    concurrency = 2

    def assert_about_an_hour(self, ttl_ms):
        self.assertTrue(HOUR_MS - FOREVER_MS < ttl_ms <= HOUR_MS, ttl_ms)

    def check_put_get_and_delete(self, s):
        kv = s.client()
        self.assertIsNone(kv.call("get", key=s.key))
        version = kv.call("put", key=s.key, value="a")["version"]
        self.assertEqual(version, s.version(s.key))
        for level in (None, "lease", "linearizable"):
            item = kv.call("get", key=s.key, consistency=level)
            self.assertEqual({"ttl_ms": 0, **item},
                             {"key": s.key, "value": "a", "version": version, "ttl_ms": 0})
        for level in ("bounded_staleness", "stale_ok"):
            wait_for(lambda level=level: kv.call("get", key=s.key, consistency=level), level)
        self.assertTrue(kv.call("delete", key=s.key).get("deleted"))
        self.assertFalse(kv.call("delete", key=s.key).get("deleted"))

    def check_values_are_any_bytes(self, s):
        kv = s.client()
        for value in ("", "".join(map(chr, range(256))), "x" * MIB):
            kv.call("put", key=s.key, value=value)
            self.assertTrue(s.value(s.key) == kv.value(s.key) == value, f"{len(value)} bytes")

    def check_keys_are_any_bytes(self, s):
        kv, key = s.client(), s.prefix + "\xff\x80 \n\0"
        kv.call("put", key=key, value="a")
        self.assertEqual(s.value(key), "a")
        self.assertEqual([item["key"] for item in kv.call("scan", prefix=s.prefix)["items"]], [key])

    def check_conditions(self, s):
        kv = s.client()
        first = kv.call("put", key=s.key, value="a", if_match="0.0")["version"]
        kv.start("put", key=s.key, value="b", if_match="0.0").fails("conflict")
        second = kv.call("put", key=s.key, value="c", if_match=first)["version"]
        kv.start("put", key=s.key, value="d", if_match=first).fails("conflict")
        kv.start("delete", key=s.key, if_match=first).fails("conflict")
        self.assertEqual(s.value(s.key), "c")
        self.assertTrue(kv.call("delete", key=s.key, if_match=second).get("deleted"))

    def check_invalid_requests_are_not_retried(self, s):
        kv = s.client(default_timeout_ms=FOREVER_MS)
        kv.start("put", key="", value="a").fails("invalid")
        kv.start("get", key="k" * 1025).fails("invalid")
        kv.start("put", key=s.key, value="x" * (MIB + 1)).fails("invalid")
        kv.start("put", key=s.key, value="x" * 3 * MIB).fails("invalid", "other")
        kv.lock(s.key, ttl_ms=500).creation.fails("invalid")

    def check_ttl_and_keep_ttl(self, s):
        kv = s.client()
        kv.start("put", key=s.key, value="a", keep_ttl=True).fails("conflict")
        self.assertIsNone(s.get(s.key))
        kv.call("put", key=s.key, value="a", ttl_ms=HOUR_MS, keep_ttl=True)
        self.assert_about_an_hour(kv.call("get", key=s.key)["ttl_ms"])
        kv.call("put", key=s.key, value="b", keep_ttl=True)
        self.assert_about_an_hour(s.ttl_ms(s.key))
        kv.call("put", key=s.key, value="c")
        kv.call("put", key=s.key, value="d", ttl_ms=HOUR_MS, keep_ttl=True)
        self.assertEqual((s.value(s.key), s.ttl_ms(s.key)), ("d", 0))

    def check_touch(self, s):
        kv = s.client()
        self.assertFalse(kv.call("touch", key=s.key, ttl_ms=HOUR_MS).get("existed"))
        self.assertIsNone(s.get(s.key))
        s.put(s.key, "a")
        version, watch = s.version(s.key), kv.watch(key=s.key, initial_state=False).ready()
        self.assertTrue(kv.call("touch", key=s.key, ttl_ms=HOUR_MS).get("existed"))
        self.assert_about_an_hour(s.ttl_ms(s.key))
        self.assertTrue(kv.call("touch", key=s.key, ttl_ms=0).get("existed"))
        self.assertEqual((s.value(s.key), s.ttl_ms(s.key), s.version(s.key)), ("a", 0, version))
        s.put(s.key, "b")
        self.assertEqual(watch.values(1), ["b"])

    def check_counters_have_64_bits(self, s):
        kv, largest = s.client(), 2**63 - 1
        self.assertEqual(kv.call("increment", key=s.key, delta=str(largest), ttl_ms=HOUR_MS),
                         {"value": str(largest)})
        self.assert_about_an_hour(s.ttl_ms(s.key))
        kv.start("increment", key=s.key, delta="1").fails("other")
        self.assertEqual(kv.call("increment", key=s.key, delta="-2"), {"value": str(largest - 2)})

    def check_the_callers_idempotency_key(self, s):
        self.assertEqual([s.client().call("increment", key=s.key, delta="1",
                                          idempotency_key=s.prefix + name)["value"]
                          for name in "aab"], ["1", "1", "2"])

    def check_transactions(self, s):
        kv = s.client()
        a, b, c = (f"{{{s.prefix}}}{name}" for name in "abc")
        result = kv.call("txn", ops=[op("put", a, value="x"), op("increment", b, delta="2"),
                                     op("check", c, if_match="0.0")])
        self.assertTrue(result["succeeded"])
        self.assertEqual(values(result), [None, "2", None])
        self.assertFalse(kv.call("txn", ops=[op("delete", a), op("check", c)]).get("succeeded"))
        self.assertEqual(values(kv.call("txn", ops=[op("get", key) for key in (a, b, c)])),
                         ["x", "2", None])
        kv.start("txn", ops=[op("delete", a), op("delete", s.key)]).fails("invalid")

    def check_scans(self, s):
        kv = s.client()
        keys = [f"{s.prefix}{i:02}" for i in range(12)]
        for key in keys:
            s.put(key, key)

        def scan(field="key", **fields):
            return [item.get(field) or "" for item in kv.call("scan", **fields).get("items") or ()]
        self.assertEqual(scan("value", prefix=s.prefix), keys)
        self.assertEqual(scan("value", prefix=s.prefix, keys_only=True), [""] * 12)
        self.assertEqual(scan(prefix=s.prefix + "none"), [])
        self.assertEqual(scan(start=keys[2], end=keys[9], reverse=True), keys[8:1:-1])
        self.assertEqual(scan(prefix=s.prefix, page_size=5), keys)

    def check_counting_and_deleting_a_prefix(self, s):
        kv, prefix = s.client(), s.prefix + "a"
        self.assertFalse(kv.call("count", prefix=prefix).get("count"))
        s.batch("put", [s.prefix + "b", *(f"{prefix}{n}" for n in range(1100))])
        self.assertEqual(kv.call("count", prefix=prefix), {"count": 1100})
        kv.start("delete_prefix", prefix="").fails("invalid")
        self.assertEqual(kv.call("delete_prefix", prefix=prefix), {"count": 1100})
        self.assertEqual([item["key"] for item in kv.call("scan", prefix=s.prefix)["items"]],
                         [s.prefix + "b"])

    def check_a_batch_reports_each_outcome(self, s):
        kv = s.client()
        self.assertFalse(kv.call("batch", ops=[]).get("results"))
        s.put(s.key, "a")
        result = kv.call("batch", ops=[
            op("increment", s.prefix + "n", delta="3"), op("get", s.prefix + "missing"),
            op("put", s.key, value="b", if_match="0.0"), op("delete", s.prefix + "deleted")])
        self.assertEqual(errors(result), [None, None, "conflict", None])
        self.assertEqual(values(result), ["3", None, None, None])

    def check_a_batch_has_any_number_of_operations(self, s):
        kv, numbers = s.client(), [str(i) for i in range(2100)]
        result = kv.call("batch", ops=[op("put", s.prefix + n, value=n) for n in numbers])
        self.assertEqual(errors(result), [None] * len(numbers))
        self.assertEqual(len(kv.call("scan", prefix=s.prefix)["items"]), len(numbers))
        self.assertEqual(values(kv.call("batch", ops=[op("get", s.prefix + n) for n in numbers])),
                         numbers)

    def check_a_batch_has_any_size(self, s):
        """The values fit into neither one request nor one response."""
        kv, expected = s.client(), {s.prefix + name: name * 900_000 for name in "abcde"}
        result = kv.call("batch", ops=[op("put", key, value=expected[key]) for key in expected])
        self.assertEqual(errors(result), [None] * len(expected))
        self.assertTrue([s.value(key) for key in expected] == list(expected.values()))
        result = kv.call("batch", ops=[op("get", key) for key in expected])
        self.assertTrue(values(result) == list(expected.values()), errors(result))

    def check_a_batch_that_reuses_a_written_key_is_not_sent(self, s):
        others = [op("get", s.prefix + "other")] * 1500
        s.client().start("batch", ops=[op("put", s.key, value="a"), *others,
                                       op("get", s.key)]).fails("invalid")
        self.assertIsNone(s.get(s.key))

    def check_watch_events(self, s):
        kv, prefix = s.client(), f"{{{s.prefix}}}"
        a, b, c = (prefix + name for name in "abc")
        empty = kv.watch(prefix=prefix).ready()
        s.put(a, "1")
        self.assertEqual([empty.next(), empty.next()], [(True, []), (False, [("put", a, "1")])])
        watch = kv.watch(prefix=prefix).ready()
        single = kv.watch(key=a, initial_state=False).ready()
        self.assertEqual(watch.next(), (True, [("put", a, "1")]))
        s.fixture.stubs.txn(ops=[{"delete": {"key": a.encode()}},
                                 {"put": {"key": b.encode(), "value": b"2"}}])
        self.assertEqual(watch.next(), (False, [("delete", a, ""), ("put", b, "2")]))
        self.assertEqual(single.next(), (False, [("delete", a, "")]))
        s.put(c, "3", ttl_ms=300)
        events = watch.next()[1]
        events += watch.next()[1] if len(events) < 2 else []
        self.assertEqual(events, [("put", c, "3"), ("expire", c, "")])
        pending = watch.start_next()
        watch.close()
        self.assertIsNone(pending.response().get("result"))

    def check_keep_alive(self, s):
        kv = s.client()
        helper = kv.keep_alive(s.key, "a", ttl_ms=HOUR_MS).ready()
        self.assert_about_an_hour(s.ttl_ms(s.key))
        helper.close()
        self.assertIsNone(s.get(s.key))

        helper = kv.keep_alive(s.key, "a", ttl_ms=HOUR_MS).ready()
        s.put(s.key, "successor")
        helper.close()
        self.assertEqual(s.value(s.key), "successor")

        kv.keep_alive(s.key, "b", ttl_ms=3000).ready()
        s.delete(s.key)
        wait_for(lambda: s.value(s.key) == "b", "the key to be re-created")

    def check_keep_alive_causes_no_event_and_yields_to_a_successor(self, s):
        kv = s.client()
        watch = kv.watch(key=s.key, initial_state=False).ready()
        helper = kv.keep_alive(s.key, "a", ttl_ms=6000).ready()
        loss, version = helper.start_waiting_for_loss(), s.version(s.key)
        s.wait_for_renewals(s.key, 1)
        self.assertEqual(s.version(s.key), version)
        loss.assert_pending()
        # The value is the same, as it is when a service restarts at the same address.
        s.put(s.key, "a")
        loss.result()
        helper.close()
        self.assertEqual(s.ttl_ms(s.key), 0)
        s.put(s.key, "end")
        self.assertEqual(watch.values(3), ["a", "a", "end"])


class Credentials(conformance.Checks):
    """The calls have no effective deadline, so a client that keeps retrying fails the check."""

    concurrency = 2

    @classmethod
    def start_node(cls, name, *flags):
        node = harness.Node(harness.make_directory(name), "--total-shards", "1", *flags)
        cls.addClassCleanup(node.kill)
        return node.start().rpc_address

    @classmethod
    def setUpClass(cls):
        fixture = conformance.Fixture.current
        cls.keys, cls.other_keys = fixture.keys, Keys()
        cls.cert_file, cls.key_file = map(str, cls.keys.issue("client", "shop"))
        cls.expired_cert_file, _ = cls.keys.reissue("server", "expired", time.time() - 86400,
                                                    "127.0.0.1")
        cls.plaintext = cls.start_node("plaintext")
        cls.mutual = cls.start_node("mutual", *cls.keys.secure_flags,
                                    "--set", f"tls.client_ca_file={cls.keys.ca}")
        cls.restricted = fixture.add_user("restricted", "--read", "elsewhere/")
        super().setUpClass()

    def assert_rejected(self, s, kind, cause, endpoints=None, **options):
        kv = s.client(endpoints, default_timeout_ms=FOREVER_MS, **options)
        for call in (*s.start_each_call(itertools.repeat(kv)), kv.lock(s.key).creation):
            self.assertRegex(call.fails(kind), f"(?i){cause}")

    def check_wrong_authority(self, s):
        self.assert_rejected(s, "tls", "authority|issuer|self.signed|verif",
                             ca_file=str(self.other_keys.ca))

    def check_wrong_name(self, s):
        self.assert_rejected(s, "tls", "name|valid for|address mismatch",
                             [s.link(s.endpoints[0], host="127.0.0.2")])

    def check_expired_certificate(self, s):
        self.assert_rejected(s, "tls", "expired", [s.interceptor(self.expired_cert_file)])

    def check_client_certificate(self, s):
        self.assert_rejected(s, "tls", "certificate", [self.mutual])
        kv = s.client([self.mutual], cert_file=self.cert_file, key_file=self.key_file)
        self.assertIsNone(kv.value(s.key))

    def check_server_without_tls(self, s):
        self.assert_rejected(s, "tls", "TLS", [self.plaintext])
        self.assertIsNone(s.client([self.plaintext], ca_file=None, token=None).value(s.key))

    def check_client_without_tls(self, s):
        self.assert_rejected(s, "tls", "TLS", ca_file=None, token=None)

    def check_wrong_token(self, s):
        links = s.links()
        self.assert_rejected(s, "unauthenticated", "token", links, token="wrong")
        self.assertEqual(accepted(links[1:]), [0, 0])

    def check_a_write_without_a_token_reports_the_denied_write(self, s):
        call = s.client(token=None).start("put", key=s.key, value="a")
        self.assertIn("anonymous may not write", call.response()["message"])

    def check_missing_permission(self, s):
        self.assert_rejected(s, "permission_denied", "restricted", token=self.restricted)

    def check_a_rejected_handshake_is_reported_although_another_node_is_down(self, s):
        links = s.links()
        links[2].refuse()
        self.assert_rejected(s, "tls", "certificate", links, ca_file=str(self.other_keys.ca))

    def check_one_bad_certificate_does_not_fail_a_call(self, s):
        link = s.link(s.endpoints[0], host="127.0.0.2")
        endpoints = [link.address, s.endpoints[1]]
        # A client starts at a random endpoint, so each call has a client of its own.
        s.verify_each_call(s.start_each_call(s.client(endpoints) for _ in itertools.count()))
        wait_for(lambda: s.client(endpoints).value(s.key) is None and link.accepted,
                 "a client to start at the bad certificate")

    def check_a_connection_that_is_closed_immediately_is_not_a_tls_error(self, s):
        """A TCP load balancer behaves in this way while its backends are down."""
        backend = s.link(s.endpoints[0])
        backend.refuse()
        s.client([s.link(backend.address)]).start("get", key=s.key,
                                                  timeout_ms=1500).fails("unavailable")

    def check_a_new_connection_reads_the_files_again(self, s):
        ca_file = shutil.copy(self.other_keys.ca, harness.make_directory(s.prefix))
        kv = s.client(ca_file=ca_file)
        kv.start("get", key=s.key).fails("tls")
        shutil.copy(self.keys.ca, ca_file)
        self.assertIsNone(kv.value(s.key))


class Requests(conformance.Checks):
    """Observes and rejects the client's requests with an interceptor."""

    # Interceptors run in this process, where too many of them would delay each other.
    concurrency = 2

    @staticmethod
    def connect(s, **options):
        """Returns an interceptor, three links to it, and a client that uses the links. Closes those
        of the previous call."""
        s.close()
        gateway = s.interceptor()
        links = s.links(gateway)
        return gateway, links, s.client(links, **options)

    def check_transient_failures_are_retried_with_the_same_idempotency_key(self, s):
        for count, (code, message, fails_over) in enumerate((
                ("UNAVAILABLE", "NOT_LEADER: injected", True),
                ("UNAVAILABLE", "QUORUM_UNAVAILABLE: injected", True),
                ("DEADLINE_EXCEEDED", "COMMIT_TIMEOUT: injected", False),
                ("RESOURCE_EXHAUSTED", "OVERLOADED: injected", False),
                ("RESOURCE_EXHAUSTED", "DISK_FULL: injected", False),
                ("OUT_OF_RANGE", "RETRY_WINDOW: injected", False),
                ("CANCELLED", "injected", None), ("INTERNAL", "injected", None),
                ("UNKNOWN", "injected", None)), 1):
            gateway, links, kv = self.connect(s)
            gateway.fail("Increment", code, message, times=1)
            self.assertEqual(kv.call("increment", key=s.key, delta="1"), {"value": str(count)})
            key, = {request.idempotency_key for request in gateway.requests("Increment")}
            self.assertTrue(key)
            if fails_over is not None:
                self.assertEqual(accepted(links), [1, int(fails_over), 0], message)

    def check_permanent_failures_cause_neither_a_retry_nor_a_failover(self, s):
        for code, message in (("UNAVAILABLE", "AWAITING_RESTORE: injected"),
                              ("RESOURCE_EXHAUSTED", "injected"), ("UNIMPLEMENTED", "injected")):
            gateway, links, kv = self.connect(s, default_timeout_ms=FOREVER_MS)
            gateway.fail("Put", code, message)
            self.assertIn("injected", kv.start("put", key=s.key, value="a").fails(
                "other", "invalid", "unavailable"))
            kv.value(s.key)
            self.assertEqual((len(gateway.calls("Put")), accepted(links[1:])), (1, [0, 0]))

    def check_retries_back_off_and_report_the_last_failure(self, s):
        gateway, _, kv = self.connect(s)
        gateway.fail("Get", "RESOURCE_EXHAUSTED", "OVERLOADED: injected")
        # There are several calls because the last failure of a call can also be its deadline.
        calls = [kv.start("get", key=s.key, timeout_ms=4000) for _ in range(4)]
        self.assertIn("injected", "".join(call.fails("unavailable") for call in calls))
        # The shortest delays are 10, 20, 40, 80, 160, 320 and then 500 ms.
        self.assertIn(len(gateway.calls("Get")), range(2 * len(calls), 15 * len(calls)))

    def check_an_attempt_that_times_out_is_retried_on_the_same_connection(self, s):
        gateway, links, kv = self.connect(s)

        def ignore_first(call):
            if call.number == 0:
                call.ended.wait()
        gateway.rules["Get"] = ignore_first
        self.assertIsNone(kv.call("get", key=s.key, timeout_ms=FOREVER_MS))
        # gRPC rounds timeouts up.
        self.assertLess(gateway.calls("Get")[0].timeout_s, ATTEMPT_TIMEOUT_S + 0.2)
        self.assertEqual(accepted(links), [1, 0, 0])

    @staticmethod
    def set_cluster_time(gateway, time_ms, idempotency_ttl_ms):
        gateway.rules["GetTime"] = lambda _: [kv_message("GetTimeResponse")(
            time_ms=time_ms, idempotency_ttl_ms=idempotency_ttl_ms)]

    def check_the_retry_window_follows_the_cluster_time_and_never_changes(self, s):
        gateway, _, kv = self.connect(s)
        self.set_cluster_time(gateway, 1000 * HOUR_MS, HOUR_MS)

        def time_out_twice(call):
            if call.number < 2:
                raise Status("DEADLINE_EXCEEDED", "COMMIT_TIMEOUT: injected")
            return [kv_message("PutResponse")(version={"term": 1, "index": 1})]
        gateway.rules["Put"] = time_out_twice
        call = kv.start("put", key=s.key, value="a", timeout_ms=100_000)
        call.result()
        until_ms, = {request.retry_until_ms for request in gateway.requests("Put")}
        self.assertAlmostEqual(until_ms - 1000 * HOUR_MS, 101_000,
                               delta=100 + 1000 * call.elapsed_s)

    def check_no_write_is_retried_after_its_idempotency_record_may_have_expired(self, s):
        gateway, _, kv = self.connect(s)
        self.set_cluster_time(gateway, 1000 * HOUR_MS, 3000)
        gateway.fail("Put", "DEADLINE_EXCEEDED", "COMMIT_TIMEOUT: injected")
        kv.start("put", key=s.key, value="a", timeout_ms=FOREVER_MS).fails("unavailable")

    def check_generated_idempotency_keys_ascend_and_the_time_is_cached(self, s):
        gateway, _, kv = self.connect(s)
        for _ in range(6):
            kv.call("put", key=s.key, value="a")
            time.sleep(0.002)
        keys = [request.idempotency_key for request in gateway.requests("Put")]
        self.assertEqual(keys, sorted(keys))
        self.assertEqual(len(set(keys)), 6)
        if s.driver.supports("connection"):
            self.assertEqual(len(gateway.calls("GetTime")), 1)

    def check_the_callers_idempotency_key_has_no_window(self, s):
        gateway, _, kv = self.connect(s)
        kv.call("put", key=s.key, value="a", idempotency_key=s.key)
        self.assertEqual({(request.idempotency_key, request.retry_until_ms)
                          for request in gateway.requests("Put")}, {(s.key, 0)})

    def check_a_batch_retries_only_its_failed_operations(self, s):
        gateway, links, kv = self.connect(s)

        def reject_last(call):
            response, = call.forward()
            if call.number == 0:
                response.results[-1].Clear()
                response.results[-1].code, response.results[-1].message = 4, "COMMIT_TIMEOUT"
                response.failed_count = 1
            return [response]
        gateway.rules["Batch"] = reject_last
        result = kv.call("batch", ops=[op("put", s.prefix + name, value="1") for name in "abc"])
        self.assertEqual(errors(result), [None] * 3)
        first, second = gateway.requests("Batch")
        self.assertEqual(list(second.ops), [first.ops[-1]])
        self.assertEqual(len({each.put.idempotency_key for each in first.ops} - {""}), 3)
        self.assertEqual(accepted(links[1:]), [0, 0])

    def check_a_batch_stops_after_a_failed_request(self, s):
        gateway, _, kv = self.connect(s)

        def reject_second(call):
            if call.number > 0:
                raise Status("PERMISSION_DENIED", "injected")
        gateway.rules["Batch"] = reject_second
        result = kv.call("batch", ops=[op("get", s.key)] * 2500)
        self.assertEqual(errors(result), [None] * 1000 + ["permission_denied"] * 1500)
        self.assertEqual(len(gateway.calls("Batch")), 2)

    def check_a_scan_retries_a_page_and_has_a_timeout_per_page(self, s):
        gateway, _, kv = self.connect(s, default_timeout_ms=4000)
        keys = [s.prefix + name for name in "abcdef"]
        for key in keys:
            s.put(key, "")

        def delay(call):
            if call.number == 2:
                raise Status("UNAVAILABLE", "NOT_LEADER: injected")
            time.sleep(0.8)
        gateway.rules["Scan"] = delay
        items = kv.call("scan", prefix=s.prefix, page_size=1)["items"]
        self.assertEqual([item["key"] for item in items], keys)

    def check_a_scan_within_a_hash_tag_is_a_snapshot(self, s):
        gateway, _, kv = self.connect(s)
        prefix = f"{{{s.prefix}}}"
        keys = [prefix + name for name in "abcd"]
        s.batch("put", keys, value=b"old")

        def write_between_pages(call):
            if call.request.page_token:
                s.batch("put", [*keys[:-1], prefix + "e"], value=b"new")
                s.delete(keys[-1])
        gateway.rules["Scan"] = write_between_pages
        items = kv.call("scan", prefix=prefix, page_size=1)["items"]
        self.assertEqual([(item["key"], item["value"]) for item in items],
                         [(key, "old") for key in keys])

        def lose_snapshot(call):
            if call.request.page_token:
                raise Status("OUT_OF_RANGE", "SNAPSHOT_LOST: injected")
        gateway.rules["Scan"] = lose_snapshot
        kv.start("scan", prefix=prefix, page_size=1, timeout_ms=FOREVER_MS).fails("snapshot_lost")

    def check_a_conditional_touch_requires_the_version(self, s):
        kv = s.client()
        s.put(s.key, "a")
        outdated = s.version(s.key)
        s.put(s.key, "b")
        touch = {"key": s.key, "ttl_ms": HOUR_MS}
        kv.start("touch", **touch, if_match=outdated).fails("conflict")
        self.assertEqual(s.ttl_ms(s.key), 0)
        self.assertTrue(kv.call("touch", **touch, if_match=s.version(s.key))["existed"])
        self.assertGreater(s.ttl_ms(s.key), 0)
        s.delete(s.key)
        kv.start("touch", **touch, if_match=outdated).fails("conflict")

    def check_a_missing_method_is_reported_without_a_retry(self, s):
        gateway, _, kv = self.connect(s, default_timeout_ms=FOREVER_MS)
        s.put(s.key, "a")
        for method, start in (("Touch", lambda: kv.start("touch", key=s.key, ttl_ms=HOUR_MS)),
                              ("WaitForLock", lambda: kv.lock(s.key).creation)):
            gateway.fail(method, "UNIMPLEMENTED", "injected")
            self.assertIn("injected", start().fails("other", "invalid"))
            self.assertEqual(len(gateway.calls(method, "Put")), 1)

    def check_a_write_whose_response_is_lost_is_applied_once(self, s):
        counter = op("increment", s.key, delta="1")
        for method, name, fields, expected in (
                ("Put", "put", {"key": s.key, "value": "1", "if_match": "0.0"}, "1"),
                ("Increment", "increment", {"key": s.key, "delta": "1"}, "2"),
                ("Txn", "txn", {"ops": [counter]}, "3"),
                ("Batch", "batch", {"ops": [counter]}, "4"),
                ("Delete", "delete", {"key": s.key}, None)):
            gateway, links, kv = self.connect(s)
            proxies.lose_response(gateway, method, links[0].disconnect)
            try:
                result = kv.call(name, **fields)
            except NotApplicable:
                s.put(s.key, expected)
                continue
            self.assertEqual(s.value(s.key), expected)
            self.assertGreater(len(gateway.calls(method)), 1)
        self.assertTrue(result.get("deleted"))

    def check_an_increment_is_applied_once_if_its_gateway_goes_silent(self, s):
        gateway, links, kv = self.connect(s)
        proxies.lose_response(gateway, "Increment", links[0].silence)
        self.assertEqual(kv.call("increment", key=s.key, delta="1"), {"value": "1"})
        self.assertEqual((s.value(s.key), accepted(links)), ("1", [1, 1, 0]))

    @staticmethod
    def wait_for_pipeline(s, gateway, kv):
        """Waits until the client sends concurrent calls on a pipeline, and returns that stream."""
        s.driver.require("connection")
        gateway.rules["Get"] = lambda _: time.sleep(0.05)

        def used_stream():
            known = len(gateway.calls("Get"))
            for call in [kv.start("get", key=s.key) for _ in range(3)]:
                call.result()
            return next(filter(None, (call.stream for call in gateway.calls("Get")[known:])), None)
        return wait_for(used_stream, "a call on a pipeline")

    def check_writes_on_a_broken_pipeline_are_applied_once(self, s):
        """Every second increment has been applied, but has no result when the stream ends. Each
        counter has its own delta, so a result of another call would have the wrong value."""
        deltas = {f"{s.key}{n}": 1000 + n for n in range(8)}
        withheld_keys = {key.encode() for key in list(deltas)[1::2]}
        endings = (None, *(Status(code, "injected") for code in (
            "UNAVAILABLE", "UNAUTHENTICATED", "RESOURCE_EXHAUSTED", "INTERNAL", "UNIMPLEMENTED")))
        for count, ending in enumerate(endings, 1):
            gateway, _, kv = self.connect(s, default_timeout_ms=FOREVER_MS)
            stream, withheld = self.wait_for_pipeline(s, gateway, kv), {}

            def withhold(call, stream=stream, withheld=withheld):
                responses = list(call.forward())
                if call.request.key in withheld_keys and call.request.key not in withheld:
                    withheld[call.request.key] = call
                    stream.ended.wait()
                return responses
            gateway.rules["Increment"] = withhold
            calls = [kv.start("increment", key=key, delta=str(deltas[key])) for key in deltas]
            harness.wait_for(lambda withheld=withheld: len(withheld) == len(withheld_keys),
                             "the increments to be applied")
            stream.end(ending)
            expected = [str(count * delta) for delta in deltas.values()]
            self.assertEqual([call.result()["value"] for call in calls], expected, ending)
            self.assertEqual(list(map(s.value, deltas)), expected, ending)
            self.assertIn(stream, [call.stream for call in withheld.values()])
            self.assertEqual(len({(request.key, request.idempotency_key, request.retry_until_ms)
                                  for request in gateway.requests("Increment")}), len(deltas))

    def check_a_late_result_is_not_given_to_another_call(self, s):
        gateway, _, kv = self.connect(s)
        self.wait_for_pipeline(s, gateway, kv)
        releases = {name: threading.Event() for name in ("late", "waiting")}
        for release in releases.values():
            s.callback(release.set)

        def echo_after_release(call):
            releases[call.request.key.decode()].wait()
            return [kv_message("GetResponse")(value=call.request.key, version={"index": 1})]
        gateway.rules["Get"] = echo_after_release
        waiting = [kv.start("get", key="waiting")]
        kv.start("get", key="late", timeout_ms=300).fails("unavailable")
        waiting += [kv.start("get", key="waiting") for _ in range(3)]
        for release in releases.values():
            time.sleep(0.2)
            release.set()
        self.assertEqual([call.result()["value"] for call in waiting], ["waiting"] * 4)

    def check_a_pipeline_that_ends_while_idle_is_replaced_without_a_failover(self, s):
        gateway, links, kv = self.connect(s)
        for ending in (None, Status("INTERNAL", "injected")):
            stream = self.wait_for_pipeline(s, gateway, kv)
            stream.end(ending)

            # The client cannot tell that a stream was idle if it has sent a call on it meanwhile.
            # A scan is unary, but opens a new stream once the client has noticed the end.
            def is_replaced(stream=stream):
                kv.call("scan", prefix=s.prefix)
                return gateway.streams("Pipeline")[-1] is not stream
            wait_for(is_replaced, "a new pipeline")
        self.wait_for_pipeline(s, gateway, kv)
        self.assertEqual(accepted(links), [1, 0, 0])

    def check_a_canceled_write_is_canceled_at_the_gateway(self, s):
        s.driver.require("cancel")
        gateway, _, kv = self.connect(s)
        stream = self.wait_for_pipeline(s, gateway, kv)
        release = threading.Event()
        s.callback(release.set)
        gateway.rules["Put"] = lambda _: release.wait() and [kv_message("PutResponse")()]
        put = kv.start("put", key=s.key, value="a")
        call = wait_for(lambda: gateway.calls("Put"), "the put")[0]
        put.cancel()
        put.fails("canceled")
        wait_for(lambda: call in stream.canceled, "the cancellation")

    def check_a_renewal_that_times_out_is_repeated_as_a_unary_call(self, s):
        gateway, _, kv = self.connect(s)
        self.wait_for_pipeline(s, gateway, kv)
        release = threading.Event()
        s.callback(release.set)

        def withhold_first(call):
            if call.number == 0:
                release.wait()
        gateway.rules["Touch"] = withhold_first
        kv.keep_alive(s.key, "a", ttl_ms=6000).ready()
        wait_for(lambda: len(gateway.calls("Touch")) > 1, "a second attempt")
        self.assertIsNone(gateway.calls("Touch")[1].stream)

    def check_large_requests_are_unary(self, s):
        gateway, _, kv = self.connect(s)
        self.wait_for_pipeline(s, gateway, kv)
        for call in [kv.start("put", key=s.key, value="x" * (16 << 10)) for _ in range(3)]:
            call.result()
        self.assertEqual({call.stream for call in gateway.calls("Put")}, {None})

    def check_a_slow_consumer_delays_no_other_watch_and_loses_nothing(self, s):
        s.driver.require("connection")
        gateway, _, kv = self.connect(s)
        slow = kv.watch(key=s.key, initial_state=False).ready()
        fast = kv.watch(key=s.prefix + "fast", initial_state=False).ready()
        slow_call, fast_call = gateway.calls("Watch")
        self.assertIs(slow_call.stream, fast_call.stream or self.fail("no shared stream"))
        self.assertEqual(fast_call.request.heartbeat_interval_ms, 0)
        written = []
        while not slow_call.ended.is_set():
            self.assertLess(len(written), 64, "the client buffers events without a limit")
            written.append(str(len(written)).ljust(MIB // 2))
            s.put(s.key, written[-1])
            s.put(s.prefix + "fast", "a")
            self.assertEqual(fast.values(1), ["a"])
        s.put(s.key, "end")
        self.assertTrue(slow.values(len(written) + 1) == [*written, "end"])

    def check_a_watch_resumes_without_repeating_events(self, s):
        """Each stream ends in another way after one event, whose resume token is withheld."""
        gateway, _, kv = self.connect(s)
        endings = [Status("UNAVAILABLE", "injected"), Status("RESOURCE_EXHAUSTED", "injected"),
                   Status("INTERNAL", "injected"), "ok", "silence"]

        def interrupt(call):
            has_events = False
            for response in call.forward():
                has_events = has_events or response.events
                if has_events:
                    response.resume_token = b""
                yield response
                if call.number < len(endings) and any(
                        int(event.kv.value) >= call.number for event in response.events):
                    if isinstance(endings[call.number], Status):
                        raise endings[call.number]
                    if endings[call.number] == "silence":
                        call.ended.wait()
                    return
        gateway.rules["Watch"] = interrupt
        watch = kv.watch(key=s.key, initial_state=False).ready()
        for number in map(str, range(len(endings) + 1)):
            s.put(s.key, number)
            self.assertEqual(watch.values(1), [number])
        first, *others = gateway.requests("Watch")
        self.assertEqual(first.heartbeat_interval_ms, 500)
        self.assertTrue(all(request.resume_token for request in others))

    def check_a_watch_resets_after_events_have_been_lost(self, s):
        gateway, links, kv = self.connect(s)
        a, b = s.prefix + "a", s.prefix + "b"
        s.put(a, "1")
        watch = kv.watch(prefix=s.prefix).ready()
        watch.next()

        def reject_tokens(call):
            if call.request.resume_token:
                s.delete(a)
                s.put(b, "2")
                raise Status("OUT_OF_RANGE", "injected")
        gateway.rules["Watch"] = reject_tokens
        links[0].disconnect()
        self.assertEqual(watch.next(), (True, [("put", b, "2")]))
        s.put(a, "3")
        self.assertEqual(watch.next(), (False, [("put", a, "3")]))

    def check_the_heartbeat_stream_is_open_only_while_the_client_is_in_use(self, s):
        s.driver.require("connection")
        gateway, links, kv = self.connect(s)
        time.sleep(0.5)
        self.assertEqual(accepted(links), [0, 0, 0])
        gateway.fail("Heartbeat", "RESOURCE_EXHAUSTED", "OVERLOADED: injected", times=1)
        kv.value(s.key)
        _, heartbeat = wait_for(lambda: len(calls := gateway.calls("Heartbeat")) > 1 and calls,
                                "the stream to be reopened")
        self.assertEqual(heartbeat.request.interval_ms, 500)
        wait_for(heartbeat.ended.is_set, "the idle client to close the stream")
        # An idle connection is not silent, although it has carried no message for a long time.
        time.sleep(conformance.SILENCE_LIMIT_S + 0.5)
        kv.value(s.key)
        wait_for(lambda: len(gateway.calls("Heartbeat")) == 3, "a new stream")
        self.assertEqual(accepted(links), [1, 0, 0])


if __name__ == "__main__":
    harness.main()
