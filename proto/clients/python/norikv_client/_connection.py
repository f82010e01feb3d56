"""Connections to gateways, failover between them, and the pacing of retries."""

import itertools
import logging
import math
import random
import re
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import grpc
from google.protobuf.message import Message

from . import kv_pb2 as pb
from ._errors import AwaitingRestoreError, Error, UnavailableError, status_error

Response = TypeVar("Response", bound=Message)

logger = logging.getLogger("norikv_client")

# The number of seconds without a response after which a timeout causes a failover. An overloaded
# gateway normally pauses a connection for up to 1.5 seconds, and reconnecting would end the pause.
MAX_SILENCE = 2.0

_CHANNEL_OPTIONS = {
    # A new channel must not reuse the TCP connection of the channel that it replaces.
    "grpc.use_local_subchannel_pool": 1,
    # Watches have no deadline, so they rely on pings to detect an unresponsive gateway. The name
    # of the timeout option depends on the gRPC release.
    "grpc.keepalive_time_ms": 10_000,
    "grpc.keepalive_timeout_ms": 10_000,
    "grpc.http2.ping_timeout_ms": 10_000,
    "grpc.http2.max_pings_without_data": 0,
}


@dataclass(frozen=True)
class TLS:
    """TLS settings. The PEM files are read for each new connection, so they can be rotated."""

    # The authority that issued the server certificates. The default is gRPC's trust store.
    ca_file: str | Path | None = None
    # The client certificate and its private key, if the cluster requires them.
    cert_file: str | Path | None = None
    key_file: str | Path | None = None
    # The name to verify in server certificates. The default is the host of the endpoint.
    server_name: str | None = None

    def __post_init__(self) -> None:
        if (self.cert_file is None) != (self.key_file is None):
            raise ValueError("cert_file and key_file must be set together")


def _check_credentials(tls: TLS | None, token: str | None) -> None:
    """Raises TypeError or ValueError for credentials that cannot work with any server."""
    if not isinstance(tls, TLS | None):
        raise TypeError('tls must be a TLS object, as in tls=TLS("ca.pem"); '
                        f"got {type(tls).__name__}")
    if not isinstance(token, str | None):
        raise TypeError('token must be a str, as in token=Path("app.token").read_text(); '
                        f"got {type(token).__name__}")
    if tls is None:
        return
    for name, path, label in (("ca_file", tls.ca_file, "certificate"),
                              ("cert_file", tls.cert_file, "certificate"),
                              ("key_file", tls.key_file, "private key")):
        if path is not None and f"{label.upper()}-----".encode() not in Path(path).read_bytes():
            raise ValueError(f"{name} {str(path)!r} contains no {label} in PEM format")


def _open_channel(endpoint: str, tls: TLS | None) -> grpc.Channel:
    options: list[tuple[str, int | str]] = list(_CHANNEL_OPTIONS.items())
    if tls is None:
        return grpc.insecure_channel(endpoint, options)
    if tls.server_name:
        options.append(("grpc.default_authority", tls.server_name))
    files = [None if path is None else Path(path).read_bytes()
             for path in (tls.ca_file, tls.key_file, tls.cert_file)]
    return grpc.secure_channel(endpoint, grpc.ssl_channel_credentials(*files), options)


class Connection:
    """A channel to one endpoint. gRPC closes the channel when it is garbage collected."""

    def __init__(self, endpoint: str, tls: TLS | None, token: str | None) -> None:
        self.endpoint = endpoint
        self.channel = _open_channel(endpoint, tls)
        self.metadata = () if token is None else (("authorization", f"Bearer {token.strip()}"),)
        self.failed = False
        # The mutex protects the attributes below.
        self._mutex = threading.Lock()
        self._responded_at = -math.inf
        # The start of the earliest call that has timed out since the last response.
        self._waiting_since = math.inf

    def call(self, method: str, request: Message, response_type: type[Response], timeout: float,
             max_silence: float) -> Response:
        """Sends a request once. Returns its response or raises Error.

        A timeout marks the connection as failed only if its calls have had no other outcome for
        `max_silence` seconds.
        """
        send: Callable[..., Response] = self.channel.unary_unary(
            f"/norikv.v1.Kv/{method}", response_deserializer=response_type.FromString)
        sent_at = time.monotonic()
        try:
            response = send(request.SerializeToString(), timeout=timeout, metadata=self.metadata)
        except grpc.RpcError as status:
            error = status_error(status.code(), status.details() or "")
            if error.code != grpc.StatusCode.DEADLINE_EXCEEDED:
                self._record_response()
            elif self._record_timeout(sent_at) >= max_silence:
                self._fail(error)
            raise self.report(error) from None
        self._record_response()
        return response

    def report(self, error: Error) -> Error:
        """Marks the connection as failed if another gateway may avoid the error, and returns the
        error. Rejections and timeouts do not count, because both occur during an overload, when
        new connections would add to the load."""
        if isinstance(error, AwaitingRestoreError):
            return error
        if isinstance(error, UnavailableError) and error.code not in (
                grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.DEADLINE_EXCEEDED,
                grpc.StatusCode.OUT_OF_RANGE):
            self._fail(error)
        return error

    def _record_response(self) -> None:
        with self._mutex:
            self._responded_at = time.monotonic()
            self._waiting_since = math.inf

    def _record_timeout(self, sent_at: float) -> float:
        """Returns the number of seconds for which calls have waited without any response."""
        with self._mutex:
            self._waiting_since = min(self._waiting_since, sent_at)
            return time.monotonic() - max(self._waiting_since, self._responded_at)

    def _fail(self, error: Error) -> None:
        if not self.failed:
            logger.info("request to %s failed: %s", self.endpoint, error)
            self.failed = True


class WatchStream:
    """One Watch call. Any thread may cancel it."""

    def __init__(self, connection: Connection, request: pb.WatchRequest) -> None:
        self._connection = connection
        start = connection.channel.unary_stream("/norikv.v1.Kv/Watch")
        self._call = start(request.SerializeToString(), metadata=connection.metadata)

    def receive(self) -> pb.WatchResponse:
        """Waits for the next response, or raises Error if the call has ended."""
        try:
            response: pb.WatchResponse = pb.WatchResponse.FromString(next(self._call))
            return response
        except grpc.RpcError as status:
            error = status_error(status.code(), status.details() or "")
            raise (error if self._call.cancelled() else self._connection.report(error)) from None
        except StopIteration:
            error = UnavailableError(grpc.StatusCode.UNAVAILABLE, "the stream ended unexpectedly")
            raise self._connection.report(error) from None

    def cancel(self) -> None:
        self._call.cancel()


class Endpoints:
    """Provides the connection that all threads of a client share."""

    def __init__(self, endpoints: Sequence[str], tls: TLS | None, token: str | None) -> None:
        if not endpoints:
            raise ValueError("endpoints must be one or more addresses of the form host:port")
        for endpoint in endpoints:
            if not re.fullmatch(r"[^/]+:\d+", endpoint):
                raise ValueError(f"invalid endpoint {endpoint!r}; expected host:port without a "
                                 "scheme, such as 127.0.0.1:7447")
        _check_credentials(tls, token)
        self._endpoints = itertools.cycle(endpoints)
        self._tls = tls
        self._token = token
        # The mutex protects the attributes below.
        self._mutex = threading.Lock()
        self._current = Connection(next(self._endpoints), tls, token)
        # A connection that has been replaced remains open while calls still use it.
        self._connections = weakref.WeakSet([self._current])
        self._closed = False

    def connection(self) -> Connection:
        """Returns the current connection, or connects to the next endpoint if it has failed."""
        with self._mutex:
            if self._closed:
                raise Error(grpc.StatusCode.CANCELLED, "the client is closed")
            if self._current.failed:
                self._current = Connection(next(self._endpoints), self._tls, self._token)
                self._connections.add(self._current)
            return self._current

    def close(self) -> None:
        with self._mutex:
            self._closed = True
            for connection in self._connections:
                connection.channel.close()


class Backoff:
    """Paces retries with exponential backoff and jitter until a timeout expires."""

    def __init__(self, timeout: float) -> None:
        self._deadline = time.monotonic() + timeout
        self._max_delay = 0.02

    def remaining(self) -> float:
        return self._deadline - time.monotonic()

    def limit(self, timeout: float) -> None:
        """Ends the retries after at most `timeout` more seconds."""
        self._deadline = min(self._deadline, time.monotonic() + timeout)

    def wait(self) -> bool:
        """Sleeps until the next attempt is due. Returns False if no time would remain for it."""
        delay = random.uniform(self._max_delay / 2, self._max_delay)
        self._max_delay = min(2 * self._max_delay, 1.0)
        if delay >= self.remaining():
            return False
        time.sleep(delay)
        return True
