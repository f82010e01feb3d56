"""Maintains a copy of a key range through a watch, and checks that the watch misses nothing."""

import contextlib
import threading

import grpc

from support import clients, harness


def _connect(node):
    return contextlib.closing(clients.StubClient(clients.channel(node.endpoint)))


def _version_of(item):
    return item.version.term, item.version.index


class WatchedCopy:
    """A context manager that records the version of each key in a range of an operated cluster.
    The workload must not delete keys in the range.

    After UNAVAILABLE, the watch resumes with its last token at the next node. It never reads the
    initial state again, so OUT_OF_RANGE is a failure."""

    def __init__(self, cluster, key_range):
        self.event_count = 0
        self.resume_count = 0
        self._cluster = cluster
        self._range = key_range
        self._versions = {}
        self._token = b""
        self._stream = None
        self._failure = None
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._follow, daemon=True)

    def __enter__(self):
        self._thread.start()
        self._wait_for(lambda: self._token, "the watch to be synced")
        self.event_count = 0
        return self

    def __exit__(self, *_):
        self._stopping.set()
        while self._thread.is_alive():
            self._stream.cancel()
            self._thread.join(0.1)

    def _read_stream(self, client):
        self._stream = client.watch(timeout=None, range=self._range, keys_only=True,
                                    resume_token=self._token, send_initial_state=not self._token)
        for response in self._stream:
            for event in response.events:
                self._versions[event.kv.key] = _version_of(event.kv)
            self.event_count += len(response.events)
            self._token = response.resume_token or self._token

    def _follow(self):
        while not self._failure and not self._stopping.wait(0.05):
            nodes = self._cluster.running()
            try:
                with _connect(nodes[self.resume_count % len(nodes)]) as client:
                    self._read_stream(client)
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.UNAVAILABLE:
                    self.resume_count += 1
                else:
                    self._failure = error

    def _wait_for(self, condition, description):
        harness.wait_for(lambda: self._failure or condition(), description)
        if self._failure:
            raise AssertionError(f"the watch failed: {self._failure}")

    def expect_complete(self):
        """Waits until the copy equals a scan of the range. The writers must have stopped. This
        detects every missed event, unless a later write has replaced its key."""
        stored = {}
        token = b""
        with _connect(self._cluster.running()[0]) as client:
            while True:
                page = client.scan(range=self._range, keys_only=True, limit=10000, page_token=token)
                stored.update((item.key, _version_of(item)) for item in page.items)
                if not (token := page.next_page_token):
                    break
        self._wait_for(lambda: self._versions == stored, "the watch to deliver every write")
        assert self.event_count > 0, "no key in the watched range was written"
