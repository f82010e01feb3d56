"""Tests the interface of the Python client, its package, its types and its generated code. The
conformance suite in ../clients checks the behavior that all clients share."""

import concurrent.futures
import contextlib
import gc
import itertools
import os
import re
import shutil
import subprocess
import sys
import threading
import unittest
from unittest import mock

import grpc
from grpc import StatusCode

from support import cluster, harness
from support.keys import Keys

PACKAGE = harness.SOURCE / "proto/clients/python"
sys.path.insert(0, str(PACKAGE))

# The package can be imported only after its directory has been added to the path.
from norikv_client import (  # noqa: E402
    ABSENT, TLS, AwaitingRestoreError, BatchError, Check, Client, ConflictError, Counter, Delete,
    Entry, Error, EventType, Get, Increment, LockLostError, LockHeldError, Put, TLSError,
    Touch, TxnConflictError, UnavailableError)
from norikv_client._retry import Retry  # noqa: E402

HISTORY_MIB = 4


def in_background(function, *arguments):
    """Calls a function in a daemon thread, and returns a function that waits for the result."""
    future = concurrent.futures.Future()

    def run():
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)
    threading.Thread(target=run, daemon=True).start()
    return lambda: future.result(harness.TIMEOUT_S)


def next_changes(watch):
    """Returns whether the next update is a reset, and the type, key and value of its events."""
    update = in_background(next, watch)()
    return update.reset, [(event.type.name, event.key, event.value) for event in update.events]


class CallProxy(grpc.GenericRpcHandler):
    """Forwards gRPC calls to a node, with faults that a gateway cannot produce on demand. It
    rejects Pipeline, so that all calls are unary. Calls of the `ignored` method receive no
    response, and the first MultiWatch stream ends with OK after its first response. If
    `unavailable` is set, all calls fail with that message. If `loses_response` is set, the next
    response to a put is replaced with an error that is not retried."""

    def __init__(self, case, node, ignored=None, unavailable=None):
        self.call_count = 0
        self.loses_response = False
        self._unavailable = unavailable
        self._ignored = f"/norikv.v1.Kv/{ignored}"
        self._response_limits = iter([1])
        self._channel = case.enterContext(grpc.insecure_channel(node.rpc_address))
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(8), [self])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        case.addCleanup(server.stop, None)

    def service(self, handler_call_details):
        method = handler_call_details.method
        if method.endswith(("/Heartbeat", "/Pipeline")):
            return None
        self.call_count += 1

        # A unary call is identical to a stream with one request and one response.
        def forward(requests, context):
            if self._unavailable:
                context.abort(StatusCode.UNAVAILABLE, self._unavailable)
            if method == self._ignored:
                harness.wait_for(lambda: not context.is_active(), "the client to cancel its call")
                return
            responses = self._channel.stream_stream(method)(requests)
            context.add_callback(responses.cancel)
            limit = next(self._response_limits, None) if method.endswith("/MultiWatch") else None
            try:
                for response in itertools.islice(responses, limit):
                    if self.loses_response and method.endswith("/Put"):
                        self.loses_response = False
                        context.abort(StatusCode.ABORTED, "the response was lost")
                    yield response
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())
        return grpc.stream_stream_rpc_method_handler(forward)


class Package(unittest.TestCase):
    def setUp(self):
        self.directory = harness.make_directory(self._testMethodName)

    def python(self, *arguments, cwd):
        result = subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True,
                                text=True, check=False)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def test_generated_code_is_current(self):
        subprocess.run([PACKAGE / "generate", self.directory], check=True)
        for name in ("kv_pb2.py", "kv_pb2.pyi"):
            self.assertTrue((self.directory / name).read_bytes()
                            == (PACKAGE / "norikv_client" / name).read_bytes(),
                            f"{name} is out of date; run proto/clients/python/generate")

    def test_mypy_strict(self):
        self.python("-m", "mypy", "--strict", "--cache-dir", self.directory, "norikv_client",
                    cwd=PACKAGE)

    def test_the_readme_leads_from_the_wheel_to_working_programs(self):
        # pip writes to the source directory, so it gets a copy.
        source, target = self.directory / "source", self.directory / "target"
        shutil.copytree(PACKAGE, source)
        self.python("-m", "pip", "wheel", "--no-index", "--no-build-isolation", "--no-deps",
                    "--wheel-dir", "dist", ".", cwd=source)
        self.python("-m", "pip", "install", "--no-index", "--no-deps", "--target", target,
                    *source.glob("dist/norikv_client-*.whl"), cwd=self.directory)
        node = harness.Node(harness.make_directory("readme"), "--total-shards", "1")
        self.addCleanup(node.kill)
        node.start()
        programs = re.findall(r"```python\n(.*?)```", (PACKAGE / "README.md").read_text(), re.S)
        self.assertEqual([self.python("-c", program.replace("127.0.0.1:7447", node.rpc_address),
                                      cwd=target) for program in programs],
                         ["good morning\nholding the lock: True\n"] * 2)
        version = self.python("-c", "import importlib.metadata, norikv_client; "
                              "print(importlib.metadata.version('norikv-client'))", cwd=target)
        self.assertIn(version.strip(), subprocess.check_output(
            [harness.program("server"), "--version"], text=True).split(),
            "update the version in proto/clients/python/pyproject.toml")
        self.assertLessEqual({"py.typed", "kv_pb2.pyi"}, set(os.listdir(target / "norikv_client")))


class DegradedGateway(unittest.TestCase):
    """Tests how the client treats a gateway that is overloaded or does not respond."""

    @classmethod
    def setUpClass(cls):
        cls.nodes = cluster.Cluster(cls, "--set", "raft.max_pending_read_index=1",
                                    shards=1).start().nodes
        cls.addresses = [node.rpc_address for node in cls.nodes]
        cls.node = cls.nodes[0]

    def client(self, addresses, **options):
        return self.enterContext(Client(addresses, **{"timeout": harness.TIMEOUT_S, **options}))

    def test_a_partly_rejected_batch_backs_off(self):
        """The shard rejects each linearizable read that arrives while another is pending."""
        proxy = CallProxy(self, self.node)
        kv = self.client(proxy.address)
        kv.put("rejected", "x")

        def count_retries():
            calls_before = proxy.call_count
            entries = kv.batch([Get("rejected", consistency="linearizable")] * 3)
            self.assertEqual([entry.value for entry in entries], [b"x"] * 3)
            return proxy.call_count - calls_before - 1
        with mock.patch.object(Retry, "next_delay", autospec=True,
                               side_effect=Retry.next_delay) as wait:
            retries = harness.wait_for(count_retries, "a batch to be retried")
        self.assertEqual(wait.call_count, retries)

    def test_a_closed_shard_causes_neither_retries_nor_a_failover(self):
        proxy = CallProxy(self, self.node, unavailable="AWAITING_RESTORE: closed")
        kv = self.client(proxy.address)
        with self.assertNoLogs("norikv_client"):
            self.assertRaises(AwaitingRestoreError, kv.put, "a", "b")
            self.assertRaises(BatchError, kv.batch, [Get("a")])
        self.assertEqual(proxy.call_count, 2)

    def test_a_watch_resumes_if_its_stream_ends_without_an_error(self):
        kv = self.client(CallProxy(self, self.node).address)
        watch = kv.watch("ended", initial_state=False)
        kv.put("ended", "1")
        self.assertEqual(next_changes(watch), (False, [("PUT", b"ended", b"1")]))

    def test_a_lock_distinguishes_contention_from_an_outage(self):
        kv = self.client(self.addresses[0])
        kv.put("contended", "another holder")
        for wait in (0, 0.2):
            with self.assertRaisesRegex(LockHeldError, "another client") as caught:
                kv.lock("contended", wait=wait).__enter__()
            self.assertIsInstance(caught.exception.__cause__, ConflictError)
        with self.node.paused("gateway"):
            self.assertRaises(UnavailableError, kv.with_timeout(0.1).lock("a", wait=0).__enter__)

    def test_a_free_lock_is_acquired_if_its_queue_sends_no_response(self):
        kv = self.client(CallProxy(self, self.node, ignored="MultiWatch").address)
        kv.put("taken", "another holder")
        self.assertRaises(LockHeldError, in_background(kv.lock("taken", wait=0.2).__enter__))
        with kv.lock("free", wait=0.2) as lock:
            self.assertTrue(lock.held)

    def test_a_keep_alive_recognizes_its_own_write_after_losing_the_response(self):
        proxy = CallProxy(self, self.node)
        direct = self.client(self.addresses)
        with self.client(proxy.address).keep_alive("doubt", "1", ttl=6) as alive:
            with self.assertLogs("norikv_client") as logs:
                proxy.loses_response = True
                direct.delete("doubt")
                harness.wait_for(lambda: not proxy.loses_response and logs.records,
                                 "the key to be created again")
            direct.touch("doubt", None)
            harness.wait_for(lambda: not alive.held or direct.get("doubt").ttl, "a renewal")
            self.assertTrue(alive.held)
        self.assertIsNone(direct.get("doubt"))


class Cluster(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.keys = Keys()
        cls.cluster = cluster.Cluster(cls, "--set", f"watch.history_bytes={HISTORY_MIB}MiB",
                                      shards=4, credentials=cls.keys)
        cls.nodes = cls.cluster.nodes
        cls.addresses = [node.endpoint for node in cls.nodes]

    def setUp(self):
        self.cluster.restore_redundancy()
        # Each client starts at its first endpoint, so that a test can kill the gateway in use.
        self.enterContext(mock.patch("secrets.randbelow", return_value=0))
        self.kv = self.client()

    def client(self, addresses=None, **options):
        defaults = {"tls": TLS(self.keys.ca), "token": self.keys.root, "timeout": harness.TIMEOUT_S}
        return self.enterContext(Client(addresses or self.addresses, **{**defaults, **options}))

    @contextlib.contextmanager
    def assert_rejected(self, code):
        """Expects an error that is neither a conflict nor transient."""
        with self.assertRaises(Error) as caught:
            yield
        self.assertEqual((type(caught.exception), caught.exception.code), (Error, code))

    def test_single_keys(self):
        kv = self.kv
        self.assertIsNone(kv.get("clé"))
        first = kv.put("clé", b"", if_match=ABSENT)
        self.assertEqual(kv.get("clé"), Entry("clé".encode(), b"", first, None))
        self.assertRaises(ConflictError, kv.put, "clé", "x", if_match=ABSENT)
        second = kv.put("clé", b"\xff", ttl=3600, if_match=first)
        self.assertGreater(second, first)
        self.assertAlmostEqual(kv.get("clé", consistency="linearizable").ttl, 3600, delta=600)
        self.assertRaises(ConflictError, kv.delete, "clé", if_match=first)
        with self.assert_rejected(StatusCode.FAILED_PRECONDITION):
            kv.increment("clé")
        self.assertEqual([kv.delete("clé", if_match=second), kv.delete("clé")], [True, False])
        self.assertEqual([kv.increment("clé", -2, idempotency_key=name).value for name in "aab"],
                         [-2, -2, -4])

    def test_touch_changes_only_the_ttl(self):
        kv = self.kv
        self.assertFalse(kv.touch("{u}a", 3600))
        self.assertRaises(ConflictError, kv.put, "{u}a", "x", keep_ttl=True)
        first, second = kv.put("{u}a", "x"), kv.put("{u}a", "y")
        self.assertRaises(ConflictError, kv.touch, "{u}a", 1, if_match=first)
        self.assertTrue(kv.touch("{u}a", 3600, if_match=second))
        self.assertAlmostEqual(kv.get("{u}a").ttl, 3600, delta=600)
        ops = [Touch("{u}a", None), Touch("{u}b", 1)]
        self.assertEqual([kv.batch(ops), kv.txn(ops).results], [[True, False]] * 2)
        self.assertEqual(kv.get("{u}a"), Entry(b"{u}a", b"y", second, None))

    def test_a_keep_alive_reports_its_successor(self):
        with self.assertLogs("norikv_client"), self.kv.keep_alive("taken", "old", ttl=3) as alive:
            self.assertFalse(alive.wait_lost(0))
            version = self.kv.put("taken", "old")
            self.assertTrue(alive.wait_lost(harness.TIMEOUT_S))
            self.assertFalse(alive.held)
        self.assertEqual(self.kv.get("taken"), Entry(b"taken", b"old", version, None))

    def test_count_and_delete_a_prefix(self):
        self.kv.batch(Put(key, "") for key in ["count", *(f"count/{i}" for i in range(1100))])
        self.assertEqual(self.kv.count("count/", start="count/997", end="count/999"), 2)
        self.assertRaises(ValueError, self.kv.delete_prefix, "")
        self.assertEqual([self.kv.count("count/"), self.kv.delete_prefix("count/"),
                          self.kv.delete_prefix("count/"), self.kv.count("count")],
                         [1100, 1100, 0, 1])

    def test_a_scan_of_one_hash_tag_is_a_snapshot_by_default(self):
        for options, expected in (({}, b"old"), ({"snapshot": False}, b"new")):
            self.kv.txn(Put(f"{{snapshot}}{i}", "old") for i in range(5))
            entries = self.kv.scan("{snapshot}", page_size=1, **options)
            next(entries)
            self.kv.put("{snapshot}4", "new")
            self.assertEqual(list(entries)[-1].value, expected)

    def test_invalid_requests_are_not_retried(self):
        self.assertRaises(ValueError, self.kv.touch, "a", 1, if_match=ABSENT)
        self.assertRaises(ValueError, self.kv.put, "a", "b", ttl=0)
        self.assertRaisesRegex(ValueError, "keep-alive", self.kv.keep_alive, "a", "b", ttl=0)
        self.assertRaisesRegex(TypeError, "seconds", self.kv.put, "a", "b", ttl="30s")
        self.assertRaisesRegex(TypeError, "seconds", self.kv.lock, "a", ttl="30s")
        self.assertRaisesRegex(TypeError, "ABSENT", self.kv.put, "a", "b", if_match=0)
        for name, value in itertools.product(("timeout", "attempt_timeout"), (None, 0, "30")):
            self.assertRaisesRegex(ValueError, f"^{name} .* seconds", Client, **{name: value})
        for endpoint in ("http://127.0.0.1:7447", "127.0.0.1", ""):
            self.assertRaisesRegex(ValueError, "host:port", Client, endpoint)
        with self.assert_rejected(StatusCode.INVALID_ARGUMENT):
            self.kv.get("a", consistency="unknown")
        with self.assert_rejected(StatusCode.RESOURCE_EXHAUSTED):
            self.kv.put("a", bytes(3 << 20))
        with self.assert_rejected(StatusCode.INVALID_ARGUMENT):
            self.kv.watch("a", resume_token=b"corrupt")

    def test_keys_values_and_prefixes_must_be_strings_or_bytes(self):
        kv = self.kv
        calls = [
            kv.get, kv.delete, kv.increment, kv.snapshot, kv.watch, kv.count, kv.delete_prefix,
            lambda data: kv.put(data, "x"),
            lambda data: kv.put("typed", data),
            lambda data: kv.batch([Put("typed", "x"), Put("typed/2", data)]),
            lambda data: kv.txn([Put("typed", data)]),
            lambda data: kv.txn([Check(data)]),
            lambda data: kv.lock(data).__enter__(),
            lambda data: next(kv.follow(data)),
            lambda data: kv.watch("typed", prefix=data),
        ]
        for name in ("prefix", "start", "end"):
            calls += [lambda data, name=name: list(kv.scan(**{name: data})),
                      lambda data, name=name: kv.watch(**{name: data})]
        for (number, call), data in itertools.product(enumerate(calls), (None, 0, ["a"])):
            with self.subTest(call=number, data=data):
                self.assertRaisesRegex(TypeError, "str or bytes", call, data)
        self.assertIsNone(kv.get("typed"))

    def test_invalid_credentials_are_rejected_before_connecting(self):
        for tls in (str(self.keys.ca), True, False):
            self.assertRaisesRegex(TypeError, r'tls=TLS\("ca.pem"\)', self.client, tls=tls)
        for token in (self.keys.root_file, self.keys.root.encode()):
            self.assertRaisesRegex(TypeError, "read_text", self.client, token=token)
        cert, key = self.keys.issue("client", "swapped")
        for name, tls in (("ca_file", TLS(key)), ("ca_file", TLS(os.devnull)),
                          ("cert_file", TLS(self.keys.ca, key, cert)),
                          ("key_file", TLS(self.keys.ca, cert, cert))):
            self.assertRaisesRegex(ValueError, f"{name} .* contains no", self.client, tls=tls)

    def test_credentials(self):
        with self.assert_rejected(StatusCode.UNAUTHENTICATED):
            self.client(token="wrong").get("a")
        with self.assert_rejected(StatusCode.UNAUTHENTICATED):
            self.client(token=None).watch("a")
        self.assertIsNone(self.client(",".join(self.addresses), token=self.keys.root + "\n",
                                      tls=TLS(self.keys.ca, server_name="norikv")).get("a"))
        for tls in (None, TLS(), TLS(self.keys.ca, server_name="other")):
            self.assertRaises(TLSError, self.client(tls=tls).get, "a")

    def test_transactions(self):
        kv = self.kv
        commit = kv.txn([Put("{t}a", "x"), Increment("{t}b", 2), Delete("{t}c"),
                         Check("{t}d", if_match=ABSENT)])
        version = commit.version
        self.assertEqual(commit.results, [version, Counter(2, version, None), False, None])
        with self.assertRaises(TxnConflictError) as caught:
            kv.txn([Put("{t}c", "x"), Put("{t}a", "y", if_match=ABSENT), Check("{t}d")])
        self.assertEqual(caught.exception.conflicts, {1: version, 2: ABSENT})
        with self.assert_rejected(StatusCode.FAILED_PRECONDITION):
            kv.txn([Put("{t}c", "x"), Increment("{t}a")])
        self.assertEqual(kv.snapshot("{t}a", "{t}c"), [Entry(b"{t}a", b"x", version, None), None])

    def test_batch_reports_partial_failure(self):
        self.assertEqual(self.kv.batch([]), [])
        self.kv.put("batch/a", "x")
        with self.assertRaises(BatchError) as caught:
            self.kv.batch([Increment("batch/b"), Put("batch/a", "y", if_match=ABSENT), Get("none")])
        self.assertEqual(list(map(type, caught.exception.results)),
                         [Counter, ConflictError, type(None)])

    def test_batch_reads_more_than_fits_into_one_response(self):
        self.kv.put("large", bytes(1 << 20))
        entries = self.kv.batch([Get("large")] * 7)
        self.assertEqual([len(entry.value) for entry in entries], [1 << 20] * 7)

    def test_scan_continues_after_its_gateway_is_killed(self):
        def scan(**options):
            return (entry.key for entry in self.kv.scan("scan/", page_size=7, **options))
        keys = [b"scan/%02d" % i for i in range(40)]
        self.kv.batch(Put(key, "x") for key in keys)
        self.assertEqual(list(scan(start=keys[5], end=keys[20], reverse=True)), keys[19:4:-1])
        self.assertCountEqual([*scan(total_segments=2), *scan(segment=1, total_segments=2)], keys)
        self.assertEqual(next(self.kv.scan("scan/", keys_only=True)).value, b"")
        iterator = scan()
        first = next(iterator)
        self.nodes[0].kill()
        self.assertEqual([first, *iterator], keys)

    def test_watch_events(self):
        self.kv.put("{w}a", "1")
        with self.kv.watch(prefix="{w}") as watch:
            token = next(watch).resume_token
            self.kv.txn([Delete("{w}a"), Put("{w}b", "2", ttl=0.0001)])
            events = (event for update in watch for event in update.events)
            self.assertEqual([(event.type, event.key) for event in itertools.islice(events, 3)],
                             [(EventType.DELETE, b"{w}a"), (EventType.PUT, b"{w}b"),
                              (EventType.EXPIRE, b"{w}b")])
            remaining = in_background(list, watch)
        self.assertEqual(remaining(), [])
        with self.kv.watch(prefix="{w}", resume_token=token) as watch:
            self.assertEqual(next(watch).events[0].type, EventType.DELETE)

    def test_the_token_of_a_quiet_watch_outlasts_the_history(self):
        with self.kv.watch("{q}quiet", initial_state=False) as watch:
            in_background(list, watch)
            for _ in range(3):
                token = harness.wait_for(lambda: watch.resume_token, "a token")
                for _ in range(HISTORY_MIB):
                    self.kv.put("{q}filler", bytes(400_000))
                harness.wait_for(lambda: watch.resume_token != token, "a new token")
        self.kv.put("{q}quiet", "1")
        with self.kv.watch("{q}quiet", resume_token=watch.resume_token) as resumed:
            self.assertEqual(next_changes(resumed), (False, [("PUT", b"{q}quiet", b"1")]))

    def test_closing_the_client_fails_its_watches(self):
        watch = self.kv.watch("closed", initial_state=False)
        self.kv.close()
        with self.assert_rejected(StatusCode.CANCELLED):
            next_changes(watch)

    def test_watch_resynchronizes_after_missing_more_than_the_history(self):
        self.kv.txn([Put("{s}/a", "1"), Put("{s}/b", "2")])
        watch = self.client(self.addresses[0]).watch(prefix="{s}/")
        copies = self.kv.follow("{s}/")
        self.assertEqual(next_changes(watch),
                         (True, [("PUT", b"{s}/a", b"1"), ("PUT", b"{s}/b", b"2")]))
        self.assertEqual(next(copies), {b"{s}/a": b"1", b"{s}/b": b"2"})
        self.nodes[0].kill()
        self.kv.txn([Delete("{s}/a"), Put("{s}/b", "3")])
        for _ in range(HISTORY_MIB + 1):
            self.kv.put("{s}filler", bytes(1 << 20))
        self.cluster.restore_redundancy()
        # A replica that lags behind could still have the missed events in its history.
        version = self.kv.put("{s}filler", "")
        for kv in map(self.client, self.addresses):
            harness.wait_for(lambda: (entry := kv.get("{s}filler", consistency="stale_ok"))
                             and entry.version == version, "the replica to catch up")
        self.assertEqual(next(copies), {b"{s}/b": b"3"})
        self.assertEqual(next_changes(watch), (True, [("PUT", b"{s}/b", b"3")]))

    def test_without_a_quorum_calls_fail_and_locks_are_lost(self):
        def count_descriptors():
            gc.collect()
            return len(os.listdir("/proc/self/fd"))
        kv = self.client(self.addresses[0])
        with self.assertRaises(LockLostError), kv.lock("quorum", ttl=2) as lock:
            for node in self.nodes[1:]:
                node.kill()
            before = count_descriptors()
            for _ in range(10):
                self.assertRaises(UnavailableError, kv.with_timeout(0.1).put, "quorum/a", "x")
            with self.assertRaises(BatchError) as caught:
                kv.with_timeout(0.5).batch([Put("quorum/a", "x")])
            self.assertIsInstance(caught.exception.results[0], UnavailableError)
            harness.wait_for(lambda: not lock.held, "the lease to end")
        harness.wait_for(lambda: count_descriptors() < before + 5, "old connections to be closed")

    def test_lock_is_renewed_and_excludes_other_clients(self):
        def run_ctl_lock():
            return subprocess.run(
                [harness.CTL, "lock", "--addr", self.addresses[0], "--ca-file", self.keys.ca,
                 "--token-file", self.keys.root_file, "--no-wait", "held", "--", "printenv",
                 "NORIKV_FENCING_TOKEN"], capture_output=True, text=True, check=False)
        earlier_token = run_ctl_lock().stdout.strip()
        with self.kv.lock("held", ttl=8, value="leader:80") as lock:
            version = self.kv.get("held").version
            self.assertEqual(run_ctl_lock().returncode, 124)
            for wait in (0, 0.3):
                self.assertRaises(LockHeldError, self.kv.lock("held", wait=wait).__enter__)
            lock.txn([])
            self.kv.touch("held", None)
            harness.wait_for(lambda: self.kv.get("held").ttl, "a renewal")
            entry = self.kv.get("held")
            self.assertEqual((entry.value, entry.version), (b"leader:80", version))
            self.assertTrue(lock.held)
        self.assertFalse(lock.held)
        self.assertTrue("" < earlier_token < lock.fencing_token < run_ctl_lock().stdout)

    def test_lock_is_acquired_after_expiration_and_released_after_an_exception(self):
        self.kv.put("abandoned", "a holder that has crashed", ttl=0.3)
        with self.assertRaises(KeyError), self.kv.lock("abandoned", wait=harness.TIMEOUT_S):
            raise KeyError
        self.assertIsNone(self.kv.get("abandoned"))

    def test_an_invalid_lock_transaction_identifies_the_write_of_the_lock(self):
        with self.kv.lock("{tag}lock") as lock:
            with self.assertRaisesRegex(Error, r"hash tag.*'{tag}lock' as ops\[1\]") as caught:
                lock.txn([Put("{other}data", "x")])
            self.assertEqual(caught.exception.code, StatusCode.INVALID_ARGUMENT)

    def test_former_holder_can_neither_write_nor_release(self):
        with self.assertRaises(LockLostError), self.kv.lock("{f}1") as lock:
            self.assertRaises(TxnConflictError, lock.txn, [Check("{f}data")])
            commit = lock.txn([Put("{f}data", "held")])
            self.assertEqual(commit.results, [commit.version])
            self.kv.put("{f}1", "successor")
            self.assertRaises(LockLostError, lock.txn, [Put("{f}data", "lost")])
        with self.assertRaises(LockLostError), self.kv.lock("{f}2"):
            self.kv.put("{f}2", "successor")
        self.assertEqual([entry.value for entry in self.kv.scan("{f}")],
                         [b"successor", b"successor", b"held"])

    def test_no_call_fails_or_is_repeated_while_each_node_is_killed(self):
        kv, stopped = self.kv, threading.Event()
        self.addCleanup(stopped.set)

        def increment_under_lock():
            with kv.lock("kill-lock", ttl=harness.TIMEOUT_S):
                entry = kv.get("kill/locked")
                kv.put("kill/locked", str(int(entry.value) + 1 if entry else 1))
        actions = [lambda: kv.increment("kill/single"), lambda: kv.txn([Increment("kill/txn")]),
                   lambda: kv.batch(Increment(f"kill/batch{i}") for i in range(8)),
                   increment_under_lock, increment_under_lock]
        counts = [0] * len(actions)
        watch, seen = kv.watch(prefix="kill/", initial_state=False), {}

        def repeat(number):
            try:
                while not stopped.wait(0.01):
                    actions[number]()
                    counts[number] += 1
            finally:
                stopped.set()

        def record_events():
            for update in watch:
                for event in update.events:
                    seen.setdefault(event.key, []).append(int(event.value))

        def expected_values():
            return {b"kill/single": counts[0], b"kill/txn": counts[1],
                    b"kill/locked": counts[3] + counts[4],
                    **{b"kill/batch%d" % i: counts[2] for i in range(8)}}

        def wait_for_events(values):
            harness.wait_for(lambda: all(seen.get(key, [0])[-1] >= values[key] for key in values),
                             "the writers and the watch to make progress")

        threads = [in_background(repeat, number) for number in range(len(actions))]
        watcher = in_background(record_events)
        try:
            for node in self.nodes * (10 if harness.LONG else 1):
                for step in (node.kill, self.cluster.restore_redundancy):
                    wait_for_events({key: value + 3 for key, value in expected_values().items()})
                    step()
        finally:
            stopped.set()
            for result in threads:
                result()
        expected = expected_values()
        self.assertEqual({entry.key: int(entry.value) for entry in kv.scan("kill/")}, expected)
        wait_for_events(expected)
        watch.close()
        watcher()
        for key, value in expected.items():
            self.assertEqual(seen[key], list(range(1, value + 1)), key)


if __name__ == "__main__":
    harness.main()
