"""Writes to the prefix "data/" during faults, and checks that watches deliver every write."""

import random
import threading
import time
import unittest

import grpc

from support import faults, harness

COUNTERS = [b"data/counter/%d" % number for number in range(6)] + [b"data/{tag}/counter"]
PAIR = (b"data/{tag}/left", b"data/{tag}/right")


class Watcher:
    """Keeps a copy of a prefix on its own thread, and checks every response. If `reconnects` is
    set, it also abandons healthy streams, so that it often resumes from a token."""

    def __init__(self, case, gateways, prefix, reconnects=False):
        self.case = case
        self.prefix = prefix
        self.errors = []
        self.resume_count = 0
        self._gateways = gateways
        self._reconnects = reconnects
        self._copy = {}
        self._synced = False

        # The last token, and the copy at the time of that token.
        self._checkpoint = None
        self._failure = None
        self._stream = None
        self._stopping = False
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()
        case.addCleanup(self._stop)

    def synced_copy(self):
        """Returns the values by key, or None if the watcher is not synced."""
        if self._failure:
            raise self._failure
        with self._lock:
            return {key: item.value for key, item in self._copy.items()} if self._synced else None

    def _stop(self):
        with self._lock:
            self._stopping = True
            if self._stream:
                self._stream.cancel()
        self._thread.join()

    def _run(self):
        try:
            while self._open():
                self._read()
        except Exception as failure:
            self._failure = failure

    def _open(self):
        with self._lock:
            if self._stopping:
                return False
            token, copy = self._checkpoint or (b"", {})
            self._copy, self._synced = dict(copy), False
            self._stream = random.choice(self._gateways).watch(
                timeout=None, range={"prefix": self.prefix}, resume_token=token,
                send_initial_state=not token)
            return True

    def _read(self):
        resumed = self._checkpoint is not None
        try:
            for response in self._stream:
                with self._lock:
                    self._apply(response, exact=resumed or self._synced)
                    self.resume_count += resumed and response.synced
                if self._reconnects and random.random() < 0.02:
                    self._stream.cancel()
            self.case.fail("the stream ended with OK")
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.OUT_OF_RANGE:
                self._checkpoint = None
            elif error.code() not in faults.RETRYABLE:
                raise
            if error.code() != grpc.StatusCode.CANCELLED:
                self.errors.append(error.code())
                time.sleep(0.05)

    def _apply(self, response, exact):
        for event in response.events:
            if exact:
                self._check_event(event, self._copy.get(event.kv.key))
            if event.type == event.PUT:
                self._copy[event.kv.key] = event.kv
            else:
                self._copy.pop(event.kv.key, None)
        if response.synced:
            self.case.assertFalse(self._synced)
            self._synced = True
        if exact or self._synced:
            left, right = (self._copy[key].value if key in self._copy else None for key in PAIR)
            self.case.assertEqual(left, right, "a transaction was split")
        if response.resume_token:
            # A resumed watch may send tokens while it catches up.
            self.case.assertTrue(exact or self._synced, "a token preceded the initial state's end")
            self._checkpoint = (response.resume_token, dict(self._copy))

    def _check_event(self, event, previous):
        """Detects skipped and repeated events. Every write of a counter adds exactly one."""
        if event.kv.key in COUNTERS:
            self.case.assertEqual(int(event.kv.value), int(previous.value) + 1 if previous else 1)
        if event.type == event.DELETE:
            self.case.assertIsNotNone(previous)
        if previous:
            self.case.assertGreater(event.kv.version.index, previous.version.index)


class WatchWorkload(unittest.TestCase):
    """The writes that a Watcher expects. Subclasses set `driver` and the counter `numbers`."""

    driver = None
    numbers = None

    def write(self, method, **fields):
        # The idempotency key prevents a delayed attempt from changing a key after the writers stop.
        fields["idempotency_key"] = str(next(self.numbers))
        self.driver.call(lambda client: getattr(client, method)(**fields))

    def increment(self):
        self.write("increment", key=random.choice(COUNTERS), delta=1)

    def write_other_keys(self):
        value = b"%d" % next(self.numbers)
        self.write("txn", ops=[{"put": {"key": key, "value": value}} for key in PAIR])
        self.write("put", key=b"data/expiring/%d" % random.randrange(10), value=value,
                   ttl_ms=random.randint(1, 500))
        self.write("put", key=b"data/item/%d" % random.randrange(10), value=value)
        self.write("delete", key=b"data/item/%d" % random.randrange(10))

    def expect_copies_to_converge(self, watchers):
        def read_store():
            page = self.driver.call(lambda client: client.scan(range={"prefix": b"data/"}))
            complete = not page.next_page_token and not any(item.ttl_ms for item in page.items)
            return complete and {item.key: item.value for item in page.items}
        store = harness.wait_for(read_store, "the keys with a TTL to expire")
        for watcher in watchers:
            expected = {key: value for key, value in store.items()
                        if key.startswith(watcher.prefix)}
            harness.wait_for(lambda: watcher.synced_copy() == expected,
                             f"the copy of {watcher.prefix} to equal the store")
