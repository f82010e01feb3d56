"""The stream that carries a connection's small calls, many per message."""

import collections
import itertools
import math
from typing import TYPE_CHECKING, Any

from grpc import StatusCode

from . import _clock
from . import kv_pb2 as pb
from ._errors import Error, UnavailableError, result_error
from ._runtime import Signal
from ._stream import SILENCE_LIMIT, Stream

if TYPE_CHECKING:
    from ._connection import Connection

# Maps each method that the stream supports to its field in PipelineCall and PipelineResult.
FIELDS = {name: name.lower() for name in ("Get", "Put", "Delete", "Increment", "Touch", "Txn")}

# A larger request is a unary call, so that it does not delay the other calls.
MAX_REQUEST_BYTES = 16 << 10

_MAX_MESSAGE_CALLS = 1000
_MAX_MESSAGE_BYTES = 256 << 10
_MAX_TIMEOUT_MS = 2**32 - 1


class _Attempt:
    __slots__ = ("field", "request", "deadline", "done", "result")

    def __init__(self, field: str, request: bytes, deadline: float, done: Signal) -> None:
        self.field = field
        self.request = request
        self.deadline = deadline
        self.done = done
        self.result: pb.PipelineResult | None = None


class Pipeline(Stream):
    """Matches results to calls by ID. The calls that are queued during a send form the next
    message. Threads share the dictionaries without a mutex, through single operations only."""

    def __init__(self, connection: "Connection") -> None:
        # Whether the gateway has accepted the stream.
        self.confirmed = False
        self.opened_at = _clock.now()
        self._ids = itertools.count(1)
        # The attempts whose callers are waiting, and the subset that has not been sent.
        self._attempts: dict[int, _Attempt] = {}
        self._unsent: dict[int, _Attempt] = {}
        # The IDs of the abandoned attempts whose cancellations have not been sent.
        self._canceled: collections.deque[int] = collections.deque()
        # Whether an attempt has timed out since the last message.
        self._overdue = False
        super().__init__(connection, "Pipeline")

    @property
    def silence_limit(self) -> float:
        # The gateway sends a result for every call by its deadline. Heartbeats do not cover the
        # stream, because a proxy may have assigned it to another gateway.
        return SILENCE_LIMIT if self._overdue or not self.confirmed else math.inf

    async def call(self, field: str, request: bytes, timeout: float) -> Any:
        """Returns the response of one attempt, or raises Error."""
        attempt = _Attempt(field, request, _clock.now() + timeout, self.connection.runtime.signal())
        call_id = next(self._ids)
        try:
            self._attempts[call_id] = self._unsent[call_id] = attempt
            self._sendable.notify()
            if not self.error:
                await attempt.done.wait(timeout)
        finally:
            self._attempts.pop(call_id, None)
            unsent = self._unsent.pop(call_id, None)
            # The gateway could otherwise apply a write after the caller's next one.
            if attempt.result is None and not unsent and not self.error:
                self._canceled.append(call_id)
                self._sendable.notify()
        if (result := attempt.result) is not None:
            if result.HasField(field):
                return getattr(result, field)
            raise result_error(result.error)
        if self.error:
            # The type and the prefix mark the outcome as unknown, whatever the stream's status is.
            raise UnavailableError(self.error.code, f"the stream failed: {self.error.message}")
        if not unsent and not self._overdue:
            self.silent_for, self._overdue = 0.0, True
        raise UnavailableError(StatusCode.DEADLINE_EXCEEDED, "the attempt timed out")

    def _take_request(self) -> bytes | None:
        if not self._unsent and not self._canceled:
            return None
        message = pb.PipelineRequest()
        calls, now, size = message.calls, _clock.now(), 0
        while self._canceled and len(calls) < _MAX_MESSAGE_CALLS:
            calls.add(id=self._canceled.popleft(), cancel=True)
        for call_id in list(self._unsent):
            if len(calls) == _MAX_MESSAGE_CALLS or size >= _MAX_MESSAGE_BYTES:
                break
            attempt = self._unsent.get(call_id)
            if attempt and attempt.deadline > now:
                self._unsent.pop(call_id, None)
                timeout_ms = math.ceil(min((attempt.deadline - now) * 1000, _MAX_TIMEOUT_MS))
                call = calls.add(id=call_id, timeout_ms=timeout_ms)
                getattr(call, attempt.field).MergeFromString(attempt.request)
                size += len(attempt.request)
        return message.SerializeToString() if calls else None

    def _handle_response(self, message: bytes) -> None:
        self.confirmed, self._overdue = True, False
        for result in pb.PipelineResponse.FromString(message).results:
            if attempt := self._attempts.get(result.id):
                attempt.result = result
                attempt.done.notify()

    def _handle_end(self, error: Error) -> None:
        for attempt in list(self._attempts.values()):
            attempt.done.notify()
