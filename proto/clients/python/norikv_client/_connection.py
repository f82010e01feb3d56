"""One connection to a gateway, its streams, and the detection of silence.

A node that loses power does not close its connections. While a connection is in use, it therefore
has a Heartbeat stream and a monitor, which measures how long the connection and each of its streams
have been without a message.
"""

import logging
import math
import os
from typing import TypeVar

from google.protobuf.message import Message
from grpc import StatusCode

from . import _clock, _fork
from . import kv_pb2 as pb
from ._errors import Error, UnavailableError, is_transient
from ._multi_watch import Listener, MultiWatch
from ._pipeline import FIELDS, MAX_REQUEST_BYTES, Pipeline
from ._retry import MAX_BACKOFF, Retry
from ._runtime import Channel, Flag, Runtime, Signal
from ._stream import HEARTBEAT_INTERVAL_MS, SERVICE, SILENCE_LIMIT, Stream

Response = TypeVar("Response", bound=Message)

logger = logging.getLogger("norikv_client")

# The number of seconds after which gRPC gives up on establishing a connection.
CONNECT_TIMEOUT = 10

# The number of seconds without a call after which the connection's streams end.
_IDLE_LIMIT = 10.0

# This is far above the size of any valid request for a watch or a lock wait.
_MAX_SUBSCRIPTION_BYTES = 1 << 20

# The monitor wakes up at this interval. It counts a much longer interval as only _MAX_TICK, because
# the process has then been stalled and has not read the messages that arrived.
_TICK = 0.1
_MAX_TICK = 0.3

# Another gateway would not avoid a rejection or a timeout, and new connections add to an overload.
_FAILOVER_CODES = {StatusCode.UNAVAILABLE, StatusCode.CANCELLED, StatusCode.INTERNAL,
                   StatusCode.UNKNOWN}


class Connection:
    """A channel to one of a client's `endpoint_count` endpoints."""

    def __init__(self, runtime: Runtime, channel: Channel, endpoint: str,
                 endpoint_count: int) -> None:
        self.endpoint = endpoint
        # Once this is set, new calls use the next endpoint.
        self.failed = False
        self.runtime = runtime
        self.channel = channel
        self._endpoint_count = endpoint_count
        self._pid = os.getpid()
        # The calls in progress, and the callers that are waiting for a stream.
        self._calls: set[Retry] = set()
        self._waits: set[Retry] = set()
        # The streams, some of which may have ended. They are None while the monitor is not running.
        self._heartbeats: Stream | None = None
        self._pipeline: Pipeline | None = None
        self._multi_watch: MultiWatch | None = None
        self._received_at = -math.inf
        self._silent_for = 0.0
        self._idle_for = 0.0
        # The silence limit until the first message arrives.
        self._setup_limit = SILENCE_LIMIT
        self._setup_deadline = _fork.add_setup_deadline(CONNECT_TIMEOUT)

    @property
    def closed(self) -> bool:
        return self.channel.closed or self._pid != os.getpid()

    async def close(self) -> None:
        if not self.closed:
            await self.channel.close()
        if self._pid == os.getpid():
            self._close_streams()

    async def call(self, method: str, request: bytes, response_type: type[Response],
                   retry: Retry) -> Response:
        """Sends a request once. Returns its response or raises Error."""
        self._calls.add(retry)
        received_at = self._received_at
        response: Response
        try:
            pipeline = self._prepare(retry)
            if (len(self._calls) >= self.runtime.min_pipelined_calls and pipeline.confirmed
                    and not pipeline.error and not retry.unary and method in FIELDS
                    and len(request) <= MAX_REQUEST_BYTES):
                response = await pipeline.call(FIELDS[method], request, retry.next_timeout())
            else:
                response = response_type.FromString(
                    await self.channel.call(SERVICE + method, request, retry.next_timeout()))
                self.record_message()
            return response
        except Error as error:
            if error.code == StatusCode.DEADLINE_EXCEEDED:
                retry.unary |= retry.urgent and not error.message.startswith("COMMIT_TIMEOUT")
                if self._is_silent() or retry.urgent and self._received_at == received_at:
                    self._fail_over(error)
            raise self.report(error, retry) from None
        finally:
            self._calls.discard(retry)

    def subscribe(self, listener: Listener, request: pb.WatchRequest | pb.WaitForLockRequest,
                  retry: Retry) -> tuple[MultiWatch, int]:
        """Starts a watch or a lock wait, and returns its stream and its ID on that stream. The
        caller must hold the mutex. Raises Error if the request is too large."""
        # A message that exceeds the gateway's limit would end the other subscriptions too.
        if request.ByteSize() > _MAX_SUBSCRIPTION_BYTES:
            raise Error(StatusCode.INVALID_ARGUMENT,
                        "the key, the range or the resume token is too long")
        self._prepare(retry)
        if self._multi_watch is None or self._multi_watch.error:
            self._multi_watch = MultiWatch(self)
        return self._multi_watch, self._multi_watch.add(listener, request)

    async def wait(self, event: Flag | Signal, retry: Retry) -> None:
        """Waits until a stream of this connection triggers the event, or until the deadline."""
        self._waits.add(retry)
        try:
            await event.wait(retry.remaining())
        finally:
            self._waits.discard(retry)

    def report_stream(self, stream: Stream, error: Error, retry: Retry) -> Error:
        """Like `report`, for a failure that may be shared by all users of a stream."""
        if not stream.was_silent:
            return self.report(error.copy(), retry)
        retry.silences += 1
        retry.reached_gateway = True
        return error.copy()

    def report(self, error: Error, retry: Retry) -> Error:
        """Records a failure, fails over if another gateway may avoid it, and returns the error for
        the caller."""
        retry.tried |= {self.endpoint}
        broken = (is_transient(error) and error.code in _FAILOVER_CODES
                  and not error.message.startswith("internal error, id"))
        if broken and self.closed:
            if self._is_silent():
                retry.silences += 1
                error = self._silence_error()
            elif self.failed:
                retry.refused |= {self.endpoint}
        elif broken:
            _fork.setup_deadlines.discard(self._setup_deadline)
            retry.refused |= {self.endpoint}
            self._fail_over(error)
        elif error.code != StatusCode.DEADLINE_EXCEEDED:
            self.record_message()
        retry.reached_gateway |= self._received_at > -math.inf
        return error

    def record_message(self) -> None:
        _fork.setup_deadlines.discard(self._setup_deadline)
        self._received_at = _clock.now()
        self._silent_for = 0.0

    def _fail_over(self, error: Error) -> None:
        if not self.failed:
            self.failed = True
            logger.info("connection to %s failed: %s", self.endpoint, error)

    def _silence_error(self) -> Error:
        return UnavailableError(StatusCode.UNAVAILABLE, f"{self.endpoint} stopped responding")

    def _open_streams(self) -> list[Stream]:
        with _fork.mutex:
            streams = [self._heartbeats, self._pipeline, self._multi_watch]
        return [stream for stream in streams if stream and not stream.error]

    def _close_streams(self) -> None:
        with _fork.mutex:
            for stream in self._open_streams():
                stream.close()
            self._heartbeats = self._pipeline = self._multi_watch = None

    def _is_patient(self, retry: Retry) -> bool:
        """If every endpoint has appeared silent, the link may only be slow."""
        return retry.silences >= self._endpoint_count

    def _is_silent(self) -> bool:
        established = self._received_at > -math.inf
        return self._silent_for >= (SILENCE_LIMIT if established else self._setup_limit)

    def _grace(self) -> float:
        """Returns the time by which patient callers extend the silence limit. The limit remains
        finite, because overlapping calls would never leave a dead gateway."""
        retries = self._calls.copy() | self._waits.copy()
        return max((each.attempt_timeout for each in retries if self._is_patient(each)), default=0)

    def _prepare(self, retry: Retry) -> Pipeline:
        """Starts the monitor and the pipeline if necessary. Returns the latest pipeline, which may
        be unconfirmed or may have ended."""
        if retry.silences and self._is_patient(retry):
            # gRPC needs several round trips to connect, so a second attempt must find it connected.
            self._setup_limit = max(self._setup_limit, 2 * retry.attempt_timeout)
        self._idle_for = 0.0
        pipeline = self._pipeline
        if pipeline and not _is_due_for_replacement(pipeline):
            return pipeline
        with _fork.mutex:
            if self._heartbeats is None:
                self._silent_for = 0.0
                self._open_heartbeats()
                self.runtime.spawn(self._monitor(), "norikv-monitor")
            if self._pipeline is None or _is_due_for_replacement(self._pipeline):
                self._pipeline = Pipeline(self)
            return self._pipeline

    def _open_heartbeats(self) -> None:
        request = pb.HeartbeatRequest(interval_ms=HEARTBEAT_INTERVAL_MS).SerializeToString()
        self._heartbeats = Stream(self, "Heartbeat", request)

    async def _monitor(self) -> None:
        """Runs until the connection is idle, or else closes it when it is no longer usable."""
        idle = False
        try:
            while not idle:
                slept_at = _clock.now()
                await self.runtime.sleep(_TICK)
                elapsed = min(_clock.now() - slept_at, _MAX_TICK)
                if self.closed or not self._check(elapsed):
                    return
                self._restore_heartbeats(elapsed)
                idle = self._detach_if_idle()
        finally:
            if not idle:
                await self.close()

    def _check(self, elapsed: float) -> bool:
        """Advances all timers, and returns whether the connection should remain open."""
        self._silent_for += elapsed
        if self._is_silent() and self._silent_for >= SILENCE_LIMIT + self._grace():
            self._fail_over(self._silence_error())
            return False
        streams = self._open_streams()
        for stream in streams:
            stream.silent_for += elapsed
            # If the whole connection is quiet, a new stream on it would only delay the failover.
            if (stream.silent_for >= stream.silence_limit and self._silent_for < SILENCE_LIMIT / 2
                    and stream.silent_for >= self._grace()):
                stream.was_silent = True
                stream.close(UnavailableError(StatusCode.ABORTED,
                                              f"a stream of {self.endpoint} stopped responding"))
        in_use = bool(self._calls or self._waits) or any(stream.in_use for stream in streams)
        self._idle_for = 0.0 if in_use else self._idle_for + elapsed
        return in_use or not self.failed

    def _restore_heartbeats(self, elapsed: float) -> None:
        with _fork.mutex:
            if (heartbeats := self._heartbeats) and heartbeats.error:
                heartbeats.silent_for += elapsed
                if heartbeats.silent_for >= HEARTBEAT_INTERVAL_MS / 1000:
                    self._open_heartbeats()

    def _detach_if_idle(self) -> bool:
        if self._idle_for < _IDLE_LIMIT:
            return False
        # A call resets `_idle_for` and then reads `_pipeline`, without the mutex. Because the
        # order here is the reverse, either the call starts a new monitor or this one continues.
        with _fork.mutex:
            pipeline, self._pipeline = self._pipeline, None
            if self._idle_for < _IDLE_LIMIT:
                self._pipeline = pipeline
                return False
            if pipeline:
                pipeline.close()
            self._close_streams()
            return True


def _is_due_for_replacement(pipeline: Pipeline) -> bool:
    """The delay keeps a gateway that rejects pipelines from receiving one for each call."""
    return pipeline.error is not None and _clock.now() - pipeline.opened_at >= MAX_BACKOFF
