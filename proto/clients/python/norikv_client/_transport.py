"""Failover between endpoints, and the retries of calls and streams."""

import math
import os
import re
import time
import weakref
from collections.abc import Sequence
from typing import TypeVar

from google.protobuf.message import Message
from grpc import StatusCode

from . import _clock, _fork
from . import kv_pb2 as pb
from ._connection import CONNECT_TIMEOUT, SILENCE_LIMIT, Connection, Stream
from ._errors import Error, TLSError, UnavailableError, is_transient
from ._retry import Retry
from ._retry_window import Reading, RetryWindow
from ._runtime import Flag, Runtime
from ._tls import TLS, check_credentials, diagnose, load_credentials

Response = TypeVar("Response", bound=Message)
WriteRequest = pb.PutRequest | pb.DeleteRequest | pb.IncrementRequest | pb.TxnRequest

# The number of seconds for which all calls share the result of a TLS diagnosis.
_DIAGNOSIS_LIFETIME = 1.0


class Transport:
    """Sends the requests of a client, and of its copies with other timeouts."""

    def __init__(self, runtime: Runtime, endpoints: Sequence[str], tls: TLS | None,
                 token: str | None) -> None:
        if not endpoints:
            raise ValueError("endpoints must be one or more addresses of the form host:port")
        for endpoint in endpoints:
            if not re.fullmatch(r"[^/]+:\d+", endpoint):
                raise ValueError(f"invalid endpoint {endpoint!r}; expected host:port without a "
                                 "scheme, such as 127.0.0.1:7447")
        check_credentials(tls, token)
        self.runtime = runtime
        self.closed = False
        self._endpoints = endpoints
        self._tls = tls
        self._metadata = () if token is None else (("authorization", f"Bearer {token.strip()}"),)
        self._position = 0
        self._current: Connection | None = None
        # A connection that has been replaced remains open while calls still use it.
        self._connections: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._cluster_time: Reading | None = None
        self._diagnosed_at = -math.inf
        self._diagnosis: str | None = None

    async def close(self) -> None:
        with _fork.mutex:
            self.closed = True
            connections = list(self._connections)
        for connection in connections:
            await connection.close()
        await self.runtime.close()

    def connection(self) -> Connection:
        """Returns the current connection, or opens a new one. Raises Error."""
        current = self._current
        if current and not current.failed and not current.closed:
            return current
        with _fork.mutex:
            if self.closed:
                raise Error(StatusCode.CANCELLED, "the client is closed")
            _fork.claim_grpc()
            if self._current and self._current.failed:
                self._position = (self._position + 1) % len(self._endpoints)
                self._current = None
            if self._current is None or self._current.closed:
                self._current = self._connect(self._endpoints[self._position])
                self._connections.add(self._current)
            return self._current

    async def read(self, method: str, request: Message, response_type: type[Response],
                   retry: Retry) -> Response:
        """Sends a request, and resends it unchanged after each transient failure."""
        payload = request.SerializeToString()
        while True:
            try:
                response: Response = response_type.FromString(
                    await self.connection().call(method, payload, retry))
                return response
            except UnavailableError as error:
                if not await self.back_off(retry, error):
                    raise retry.timeout_error() from None

    async def write(self, method: str, request: WriteRequest, response_type: type[Response],
                    retry: Retry, idempotency_key: str | None = None) -> Response:
        """Sends a request like `read`, with the caller's idempotency key or a generated one."""
        request.idempotency_key = idempotency_key or new_idempotency_key()
        window = RetryWindow(retry, default_retention=bool(idempotency_key))
        while True:
            try:
                request.retry_until_ms = await self.open_window(window, retry)
                response: Response = response_type.FromString(
                    await self.connection().call(method, request.SerializeToString(), retry))
                return response
            except UnavailableError as error:
                self.record_write_errors(window, [error])
                if not await self.back_off(retry, error):
                    raise retry.timeout_error() from None

    async def open_window(self, window: RetryWindow, retry: Retry) -> int:
        """Returns `retry_until_ms` for the next attempt, or raises UnavailableError."""
        if window.until_ms is not None:
            return window.until_ms
        reading = self._cluster_time
        if reading is None or not reading.is_current():
            try:
                response = await self.connection().call("GetTime", b"", retry)
                reading = Reading(pb.GetTimeResponse.FromString(response))
            except UnavailableError:
                raise
            except Error:
                # The write is sent without a window. It succeeds or reports the cause itself.
                reading = None
            self._cluster_time = reading
        return window.open(reading)

    def record_write_errors(self, window: RetryWindow, errors: Sequence[Error]) -> None:
        if window.record(errors):
            self._cluster_time = None

    async def back_off(self, retry: Retry, error: Error, interrupt: Flag | None = None) -> bool:
        """Waits until the next attempt is due, or returns False if the deadline has passed. Raises
        the error if it is not transient, or TLSError if that is its cause."""
        if not is_transient(error):
            raise error
        retry.record_failure(error)
        if retry.refused and not retry.reached_gateway and retry.tried.issuperset(self._endpoints):
            await self._check_tls(retry)
        delay = retry.next_delay()
        await (interrupt.wait(delay) if interrupt else self.runtime.sleep(delay))
        return retry.remaining() > 0

    def _connect(self, endpoint: str) -> Connection:
        options: list[tuple[str, int | str]] = [
            # A new channel must not reuse the TCP connection of the channel that it replaces.
            ("grpc.use_local_subchannel_pool", 1),
            # Despite its name, this option is the timeout of a connection attempt.
            ("grpc.min_reconnect_backoff_ms", CONNECT_TIMEOUT * 1000)]
        if self._tls and self._tls.server_name:
            options.append(("grpc.default_authority", self._tls.server_name))
        try:
            credentials = self._tls and load_credentials(self._tls)
        except OSError as error:
            # The file may be missing or inconsistent only while it is being replaced.
            raise UnavailableError(StatusCode.UNAVAILABLE,
                                   f"failed to read a TLS file: {error}") from None
        channel = self.runtime.channel(endpoint, credentials, options, self._metadata)
        return Connection(self.runtime, channel, endpoint, len(self._endpoints))

    async def _check_tls(self, retry: Retry) -> None:
        """Raises TLSError if a handshake is the reason why an endpoint refused the call."""
        def find_cause() -> str | None:
            for endpoint in sorted(retry.refused):
                timeout = min(SILENCE_LIMIT, retry.remaining())
                if timeout > 0 and (cause := diagnose(endpoint, self._tls, timeout)):
                    return f"failed to connect to {endpoint}: {cause}"
            return None

        if _clock.now() - self._diagnosed_at > _DIAGNOSIS_LIFETIME:
            self._diagnosed_at, self._diagnosis = _clock.now(), None
            self._diagnosis = await self.runtime.run_blocking(find_cause)
        if self._diagnosis:
            raise TLSError(StatusCode.UNAVAILABLE, self._diagnosis) from None
        # The next diagnosis follows another round of attempts.
        retry.tried = retry.refused = frozenset()


class Subscription:
    """A sequence of streams, each of which replaces one that has failed. The owner may change the
    request between streams. One thread may receive, and any thread may close it."""

    def __init__(self, transport: Transport, method: str, request: Message, retry: Retry) -> None:
        self.retry = retry
        self._transport = transport
        self._method = method
        self._request = request
        self._stream: Stream | None = None
        self._closed = transport.runtime.flag()

    async def receive(self) -> bytes | None:
        """Returns the next message, or None after the deadline or `close`. If the stream fails,
        raises Error, and the next call opens a new stream."""
        try:
            if self._stream is None and not self._has_ended():
                self._stream = self._transport.connection().stream(
                    self._method, self._request.SerializeToString(), self.retry)
            if self._stream and not self._has_ended():
                return await self._stream.read()
        except Error:
            self.drop_stream()
            if not self._has_ended():
                raise
        self.drop_stream()
        return None

    async def back_off(self, error: Error) -> None:
        """Waits until the next stream is due, or raises the error if it would only recur."""
        if error.code in (StatusCode.RESOURCE_EXHAUSTED, StatusCode.OUT_OF_RANGE):
            error = UnavailableError(error.code, error.message)
        await self._transport.back_off(self.retry, error, self._closed)

    def drop_stream(self) -> None:
        stream, self._stream = self._stream, None
        if stream:
            stream.close()

    def close(self) -> None:
        self._closed.set()
        if stream := self._stream:
            stream.close()

    @property
    def closed(self) -> bool:
        return self._closed.is_set()

    def _has_ended(self) -> bool:
        return self.closed or self.retry.remaining() <= 0


def new_idempotency_key() -> str:
    """Like a version 7 UUID, the key starts with the time, because the server stores ascending
    idempotency keys more cheaply than random ones."""
    return f"{time.time_ns() // 1_000_000:012x}{os.urandom(10).hex()}"
