"""The base class of watches and lock waits, which are started again after each failure."""

import abc
import sys
from typing import Any

from grpc import StatusCode

from . import _fork
from . import kv_pb2 as pb
from ._errors import Error, UnavailableError, canceled_error
from ._multi_watch import MultiWatch
from ._retry import Retry
from ._transport import Transport


class Subscription(abc.ABC):
    """Receives responses in the background, but subscribes only while a caller waits. One thread
    at a time may wait, and any thread may close it. `_fork.mutex` protects its state."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._closed = transport.runtime.flag()
        self._changed = transport.runtime.signal()
        # The stream and the ID on it. After a failure, they remain until `_wait` reports it.
        self._stream: MultiWatch | None = None
        self._id = 0
        self._failure: Error | None = None

    @abc.abstractmethod
    def _deliver(self, response: Any) -> None:
        """Processes a response, and notifies `_changed` if the caller should wake up."""

    def _fail(self, error: Error) -> None:
        self._failure = error
        self._changed.notify()

    @abc.abstractmethod
    def _next_request(self) -> pb.WatchRequest | pb.WaitForLockRequest:
        """Returns the request with which to subscribe again."""

    async def _wait(self, retry: Retry) -> None:
        """Subscribes if necessary, and waits for a change or the deadline. It may return early.
        After a failure, raises Error, and the next call subscribes again."""
        with _fork.turnstile, _fork.mutex:
            if self._closed.is_set():
                return
            stream = self._stream
            if stream is None:
                stream, self._id = self._transport.connection().subscribe(
                    self, self._next_request(), retry)
                self._stream = stream
            # In a child process, no thread reports that the parent's stream has ended.
            elif self._failure or stream.connection.closed:
                failure = self._failure or canceled_error("connection")
                self._unsubscribe()
                raise stream.connection.report_stream(stream, failure, retry)
        await stream.connection.wait(self._changed, retry)

    async def _back_off(self, error: Error, retry: Retry) -> None:
        """Waits until the next attempt is due, or raises the error if it would only recur."""
        if error.code in (StatusCode.RESOURCE_EXHAUSTED, StatusCode.OUT_OF_RANGE):
            error = UnavailableError(error.code, error.message)
        await self._transport.back_off(retry, error, self._closed)

    def _unsubscribe(self) -> None:
        with _fork.mutex:
            stream, self._stream, self._failure = self._stream, None, None
            if stream:
                stream.remove(self._id)

    def _close(self) -> None:
        # The interpreter finalizes generators after stopping threads that may hold the mutex.
        if sys.is_finalizing():
            return
        self._closed.set()
        self._unsubscribe()
        self._changed.notify()
