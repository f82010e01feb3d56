"""The base class of a connection's streaming calls."""

import math
from typing import TYPE_CHECKING

from grpc import StatusCode

from . import _fork
from ._errors import Error, UnavailableError, canceled_error

if TYPE_CHECKING:
    from ._connection import Connection

SERVICE = "/norikv.v1.Kv/"

HEARTBEAT_INTERVAL_MS = 500
SILENCE_LIMIT = 2.0


class Stream:
    """A streaming call whose responses are read in the background. Any thread may close it.

    Without a `request`, the call is bidirectional, and sends the messages of `_take_request`. The
    call starts at once, so a subclass must initialize itself first.
    """

    def __init__(self, connection: "Connection", method: str, request: bytes | None = None) -> None:
        self.connection = connection
        # The reason why the stream has ended, or None while it is open.
        self.error: Error | None = None
        # The connection's monitor advances this time, and closes the stream at the limit.
        self.silent_for = 0.0
        self.was_silent = False
        self._sendable = connection.runtime.signal()
        self._call = connection.channel.stream(SERVICE + method,
                                               self._next_request if request is None else request)
        connection.runtime.spawn(self._read_responses(), f"norikv-{method}")

    @property
    def silence_limit(self) -> float:
        """The number of seconds within which the gateway must send a message."""
        return math.inf

    @property
    def in_use(self) -> bool:
        """Whether the stream keeps its connection from being idle."""
        return False

    def close(self, error: Error | None = None) -> None:
        """Cancels the call, and fails everything that depends on it."""
        with _fork.mutex:
            if self.error:
                return
            self.error = error or canceled_error("stream")
            self._handle_end(self.error)
        self._call.cancel()
        self._sendable.notify()

    def _take_request(self) -> bytes | None:
        """Returns the next message to send, or None until `_sendable` is notified."""
        return None

    def _handle_response(self, message: bytes) -> None:
        """Runs in the background, and must not wait for the application."""

    def _handle_end(self, error: Error) -> None:
        """Runs once, while the mutex is held."""

    async def _next_request(self) -> bytes | None:
        while not self.error:
            if (request := self._take_request()) is not None:
                return request
            await self._sendable.wait(math.inf)
        return None

    async def _read_responses(self) -> None:
        try:
            while (message := await self._call.read()) is not None:
                self.silent_for = 0.0
                self.connection.record_message()
                self._handle_response(message)
            # A proxy may end a stream of a healthy gateway, so this code causes no failover.
            self.close(UnavailableError(StatusCode.ABORTED, "the stream ended unexpectedly"))
        except Error as error:
            self.close(error.copy())
        finally:
            self.close()
