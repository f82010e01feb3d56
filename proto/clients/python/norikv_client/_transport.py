"""Failover between endpoints, and the retries of calls."""

import math
import os
import re
import secrets
import sys
import time
import weakref
from collections.abc import Sequence

from google.protobuf.message import Message
from grpc import StatusCode

from . import _clock, _fork
from . import kv_pb2 as pb
from ._connection import CONNECT_TIMEOUT, Connection, Response
from ._errors import Error, TLSError, UnavailableError, is_transient
from ._retry import Retry
from ._retry_window import Reading, RetryWindow
from ._runtime import Flag, Runtime
from ._stream import SILENCE_LIMIT
from ._tls import TLS, check_credentials, diagnose, load_credentials, trim_token

WriteRequest = (pb.PutRequest | pb.DeleteRequest | pb.IncrementRequest | pb.TouchRequest
                | pb.TxnRequest)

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
        self._metadata = (() if token is None
                          else (("authorization", f"Bearer {trim_token(token)}"),))
        # The current endpoint, and the process that has chosen it.
        self._position = 0
        self._pid: int | None = None
        self._current: Connection | None = None
        # A connection that has been replaced remains open while calls still use it.
        self._connections: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._cluster_time: Reading | None = None
        self._diagnosed_at = -math.inf
        self._diagnosis: str | None = None

    async def close(self) -> None:
        # The interpreter runs finalizers after stopping threads that may hold the mutex.
        if sys.is_finalizing():
            return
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
            if self._pid != os.getpid():
                # The application may have given `random` the same seed in all of its processes.
                self._position, self._pid = secrets.randbelow(len(self._endpoints)), os.getpid()
                self._current = None
            elif self._current and self._current.failed:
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
                return await self.connection().call(method, payload, response_type, retry)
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
                return await self.connection().call(method, request.SerializeToString(),
                                                    response_type, retry)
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
                reading = Reading(
                    await self.connection().call("GetTime", b"", pb.GetTimeResponse, retry))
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


def new_idempotency_key() -> str:
    """Like a version 7 UUID, the key starts with the time, because the server stores ascending
    idempotency keys more cheaply than random ones."""
    return f"{time.time_ns() // 1_000_000:012x}{os.urandom(10).hex()}"
