"""The stream that carries watches and lock waits. `_fork.mutex` protects its state."""

import collections
import itertools
import math
import weakref
from typing import TYPE_CHECKING, Any, Protocol

from . import _fork
from . import kv_pb2 as pb
from ._errors import Error, result_error
from ._stream import HEARTBEAT_INTERVAL_MS, SILENCE_LIMIT, Stream

if TYPE_CHECKING:
    from ._connection import Connection

# The gateway sends each watch a resume token at least this often.
_TOKEN_INTERVAL_MS = 10_000


class Listener(Protocol):
    """The methods run in the background while the mutex is held, and must not block."""

    def _deliver(self, response: Any) -> None:
        """Processes a WatchResponse or a WaitForLockResponse."""

    def _fail(self, error: Error) -> None:
        """Records that no more responses will follow. Other listeners may share the error."""


class MultiWatch(Stream):
    """Carries all watches and lock waits of a connection.

    The connection's heartbeats do not cover this stream if a proxy has assigned it to another
    gateway. One listener therefore requests heartbeats for all of them. If it is removed, the
    stream relies on resume tokens and slow heartbeats until the next listener is added.
    """

    def __init__(self, connection: "Connection") -> None:
        self._ids = itertools.count(1)
        # A watch that the application has abandoned is canceled at its next response.
        self._listeners: dict[int, weakref.ref[Listener]] = {}
        self._heartbeat_id = 0
        self._unsent: collections.OrderedDict[int, bytes] = collections.OrderedDict()
        super().__init__(connection, "MultiWatch")

    @property
    def silence_limit(self) -> float:
        if self._heartbeat_id in self._listeners:
            return SILENCE_LIMIT
        return 2 * _TOKEN_INTERVAL_MS / 1000 if self._listeners else math.inf

    @property
    def in_use(self) -> bool:
        return bool(self._listeners)

    def add(self, listener: Listener, request: pb.WatchRequest | pb.WaitForLockRequest) -> int:
        """Starts a watch or a lock wait, and returns its ID."""
        watch_id = next(self._ids)
        if self._heartbeat_id not in self._listeners:
            self.silent_for, self._heartbeat_id = 0.0, watch_id
        has_heartbeats = watch_id == self._heartbeat_id
        if isinstance(request, pb.WatchRequest):
            request.heartbeat_interval_ms = HEARTBEAT_INTERVAL_MS if has_heartbeats else 0
            self._send(pb.MultiWatchRequest(watch_id=watch_id, create=request))
        else:
            request.heartbeat_interval_ms = (HEARTBEAT_INTERVAL_MS if has_heartbeats
                                             else _TOKEN_INTERVAL_MS)
            self._send(pb.MultiWatchRequest(watch_id=watch_id, wait_for_lock=request))
        self._listeners[watch_id] = weakref.ref(listener)
        return watch_id

    def remove(self, watch_id: int) -> None:
        if self._listeners.pop(watch_id, None) and not self._unsent.pop(watch_id, None):
            self._send(pb.MultiWatchRequest(watch_id=watch_id, cancel=pb.WatchCancel()))

    def _send(self, request: pb.MultiWatchRequest) -> None:
        self._unsent[request.watch_id] = request.SerializeToString()
        self._sendable.notify()

    def _take_request(self) -> bytes | None:
        with _fork.mutex:
            return self._unsent.popitem(last=False)[1] if self._unsent else None

    def _handle_response(self, message: bytes) -> None:
        response = pb.MultiWatchResponse.FromString(message)
        with _fork.mutex:
            reference = self._listeners.get(response.watch_id)
            listener = reference() if reference else None
            if listener is None:
                self.remove(response.watch_id)
            elif response.HasField("end"):
                del self._listeners[response.watch_id]
                listener._fail(result_error(response.end))
            else:
                listener._deliver(response.lock if response.HasField("lock") else response.response)

    def _handle_end(self, error: Error) -> None:
        for reference in self._listeners.values():
            if listener := reference():
                listener._fail(error)
        self._listeners.clear()
