"""One connection to a gateway, its streams, and the detection of silence.

A node that loses power does not close its connections. While a connection is in use, it therefore
has a Heartbeat stream and a monitor, which measures how long the connection and each of its streams
have been without a message.
"""

import contextlib
import logging
import math
import os
import weakref

from grpc import StatusCode

from . import _clock, _fork
from . import kv_pb2 as pb
from ._errors import Error, UnavailableError, canceled_error, is_transient
from ._retry import Retry
from ._runtime import Call, Channel, Runtime

logger = logging.getLogger("norikv_client")

HEARTBEAT_INTERVAL_MS = 500
SILENCE_LIMIT = 2.0

# The number of seconds after which gRPC gives up on establishing a connection.
CONNECT_TIMEOUT = 10

# The number of seconds without a call after which the heartbeats end.
_IDLE_LIMIT = 10.0

# The monitor wakes up at this interval. It counts a much longer interval as only _MAX_TICK, because
# the process has then been stalled and has not read the messages that arrived.
_TICK = 0.1
_MAX_TICK = 0.3

# gRPC does not report when a message arrived. A read that takes less time than this is assumed to
# have returned a buffered message. The limit exceeds the interpreter's thread switch interval.
_BUFFERED_READ_TIME = 0.02

# Another gateway would not avoid a rejection or a timeout, and new connections add to an overload.
_FAILOVER_CODES = {StatusCode.UNAVAILABLE, StatusCode.CANCELLED, StatusCode.INTERNAL,
                   StatusCode.UNKNOWN}

_SERVICE = "/norikv.v1.Kv/"


class Connection:
    """A channel to one of a client's `endpoint_count` endpoints."""

    def __init__(self, runtime: Runtime, channel: Channel, endpoint: str,
                 endpoint_count: int) -> None:
        self.endpoint = endpoint
        # Once this is set, new calls use the next endpoint.
        self.failed = False
        self._runtime = runtime
        self._channel = channel
        self._endpoint_count = endpoint_count
        self._pid = os.getpid()
        self._calls: set[Retry] = set()
        # A stream that the application abandons is canceled when it is garbage collected.
        self._streams: weakref.WeakSet[Stream] = weakref.WeakSet()
        # The Heartbeat stream, which is None while the monitor is not running.
        self._heartbeats: Stream | None = None
        self._received_at = -math.inf
        self._silent_for = 0.0
        self._idle_for = 0.0
        # The silence limit until the first message arrives.
        self._setup_limit = SILENCE_LIMIT
        self._setup_deadline = _fork.add_setup_deadline(CONNECT_TIMEOUT)

    @property
    def closed(self) -> bool:
        return self._channel.closed or self._pid != os.getpid()

    async def close(self) -> None:
        if not self.closed:
            await self._channel.close()
            for stream in [*self._open_streams(), self._heartbeats]:
                if stream:
                    stream.close()

    async def call(self, method: str, request: bytes, retry: Retry) -> bytes:
        """Sends a request once. Returns its response or raises Error."""
        self._calls.add(retry)
        received_at = self._received_at
        try:
            self._prepare(retry)
            response = await self._channel.call(_SERVICE + method, request, retry.next_timeout())
        except Error as error:
            if error.code == StatusCode.DEADLINE_EXCEEDED and (
                    self._is_silent() or retry.urgent and self._received_at == received_at):
                self._fail_over(error)
            raise self.report(error, retry) from None
        finally:
            self._calls.discard(retry)
        self._record_message()
        return response

    def stream(self, method: str, request: bytes, retry: Retry) -> "Stream":
        with _fork.mutex:
            self._prepare(retry)
            stream = Stream(self, self._channel.stream(_SERVICE + method, request), retry)
            self._streams.add(stream)
        return stream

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
            self._record_message()
        retry.reached_gateway |= self._received_at > -math.inf
        return error

    def _record_message(self) -> None:
        _fork.setup_deadlines.discard(self._setup_deadline)
        self._received_at = _clock.now()
        self._silent_for = 0.0

    def _fail_over(self, error: Error) -> None:
        if not self.failed:
            self.failed = True
            logger.info("connection to %s failed: %s", self.endpoint, error)

    def _silence_error(self) -> Error:
        return UnavailableError(StatusCode.UNAVAILABLE, f"{self.endpoint} stopped responding")

    def _open_streams(self) -> list["Stream"]:
        with _fork.mutex:
            return [stream for stream in self._streams if not stream.closed]

    def _is_patient(self, retry: Retry) -> bool:
        """If every endpoint has appeared silent, the link may only be slow."""
        return retry.silences >= self._endpoint_count

    def _is_silent(self) -> bool:
        established = self._received_at > -math.inf
        return self._silent_for >= (SILENCE_LIMIT if established else self._setup_limit)

    def _prepare(self, retry: Retry) -> None:
        """Starts the monitor for a call or a stream, unless it is running."""
        if retry.silences and self._is_patient(retry):
            # gRPC needs several round trips to connect, so a second attempt must find it connected.
            self._setup_limit = max(self._setup_limit, 2 * retry.attempt_timeout)
        self._idle_for = 0.0
        if self._heartbeats is None:
            with _fork.mutex:
                if self._heartbeats is None:
                    self._silent_for = 0.0
                    self._runtime.spawn(self._monitor(self._open_heartbeats()), "norikv-monitor")

    def _open_heartbeats(self) -> "Stream":
        async def drain() -> None:
            with contextlib.suppress(Error):
                while True:
                    await stream.read()
                    self._record_message()

        request = pb.HeartbeatRequest(interval_ms=HEARTBEAT_INTERVAL_MS).SerializeToString()
        call = self._channel.stream(_SERVICE + "Heartbeat", request)
        stream = self._heartbeats = Stream(self, call, Retry(math.inf, math.inf))
        self._runtime.spawn(drain(), "norikv-heartbeats")
        return stream

    async def _monitor(self, heartbeats: "Stream") -> None:
        """Runs until the connection is idle, or else closes it when it is no longer usable."""
        idle = False
        try:
            while not idle:
                slept_at = _clock.now()
                await self._runtime.sleep(_TICK)
                elapsed = min(_clock.now() - slept_at, _MAX_TICK)
                if self.closed or not self._check(elapsed):
                    return
                heartbeats.silent_for += elapsed
                if heartbeats.closed and heartbeats.silent_for >= HEARTBEAT_INTERVAL_MS / 1000:
                    heartbeats = self._open_heartbeats()
                idle = self._detach_if_idle()
        finally:
            heartbeats.close()
            if not idle:
                await self.close()

    def _check(self, elapsed: float) -> bool:
        """Advances all timers, and returns whether the connection should remain open."""
        self._silent_for += elapsed
        streams = self._open_streams()
        waiting = [stream for stream in streams if stream.waiting]
        retries = [*self._calls.copy(), *(stream.retry for stream in waiting)]
        # The limit remains finite, because overlapping calls would never leave a dead gateway.
        grace = max((each.attempt_timeout for each in retries if self._is_patient(each)), default=0)
        if self._is_silent() and self._silent_for >= SILENCE_LIMIT + grace:
            self._fail_over(self._silence_error())
            return False
        for stream in waiting:
            self._check_stream(stream, elapsed)
        in_use = bool(retries or streams)
        self._idle_for = 0.0 if in_use else self._idle_for + elapsed
        return in_use or not self.failed

    def _check_stream(self, stream: "Stream", elapsed: float) -> None:
        stream.silent_for += elapsed
        if self._is_patient(stream.retry):
            silent = stream.silent_for >= stream.retry.attempt_timeout
        else:
            # If the whole connection is quiet, a new stream on it would only delay the failover.
            silent = stream.silent_for >= SILENCE_LIMIT and self._silent_for < SILENCE_LIMIT / 2
        if silent:
            stream.retry.silences += 1
            if self._is_silent():
                self._fail_over(self._silence_error())
            stream.close(self._silence_error())
        elif stream.retry.remaining() <= 0:
            stream.close(UnavailableError(StatusCode.DEADLINE_EXCEEDED, "the timeout has expired"))

    def _detach_if_idle(self) -> bool:
        if self._idle_for < _IDLE_LIMIT:
            return False
        # A call resets `_idle_for` and then reads `_heartbeats`, without the mutex. Because the
        # order here is the reverse, either the call starts a new monitor or this one continues.
        with _fork.mutex:
            heartbeats, self._heartbeats = self._heartbeats, None
            if self._idle_for < _IDLE_LIMIT:
                self._heartbeats = heartbeats
            return self._heartbeats is None


class Stream:
    """One streaming call. One thread may read it, and any thread may close it."""

    def __init__(self, connection: Connection, call: Call, retry: Retry) -> None:
        self.retry = retry
        self.closed = False
        # Silence is measured only during a read, because unread messages may be pending otherwise.
        self.waiting = False
        self.silent_for = 0.0
        self._connection = connection
        self._call = call
        self._close_reason: Error | None = None

    async def read(self) -> bytes:
        """Returns the next message, or raises Error if the call has ended."""
        self.waiting = True
        started_at = _clock.now()
        try:
            if self._connection.closed:
                raise canceled_error("connection")
            if (message := await self._call.read()) is None:
                raise UnavailableError(StatusCode.UNAVAILABLE, "the stream ended unexpectedly")
        except Error as error:
            reason = self._close_reason or self._connection.report(error, self.retry)
            self.close()
            raise reason from None
        finally:
            self.waiting = False
        self.silent_for = 0.0
        self.retry.reached_gateway = True
        # A buffered message may have arrived long ago, before the gateway became silent.
        if _clock.now() - started_at > _BUFFERED_READ_TIME:
            self._connection._record_message()
        return message

    def close(self, reason: Error | None = None) -> None:
        """Cancels the call. A read then raises `reason`, or the error of a closed connection."""
        if self.closed:
            return
        if not self._connection.closed:
            self._close_reason = reason or canceled_error("stream")
        self.closed = True
        self.silent_for = 0.0
        if self._connection._pid == os.getpid():
            self._call.cancel()
