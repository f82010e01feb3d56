"""The I/O and concurrency primitives on which the rest of the client is built.

The client's logic is written once, as coroutines that await only these primitives. In the asyncio
runtime, the primitives suspend the current task. In the thread runtime, they block the current
thread instead, so a coroutine runs to completion without an event loop.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

import grpc

T = TypeVar("T")
Options = Sequence[tuple[str, int | str]]
Metadata = tuple[tuple[str, str], ...]
# Waits for the next message of a bidirectional call, and returns None after the last one.
Requests = Callable[[], Coroutine[Any, Any, bytes | None]]


class Call(Protocol):
    """A gRPC call that has a stream of responses."""

    async def read(self) -> bytes | None:
        """Returns the next message, or None at the end of the stream. Raises Error."""

    def cancel(self) -> None:
        """Ends the call. A read that is in progress fails."""


class Channel(Protocol):
    """A gRPC channel. Its calls fail with CANCELLED once it has been closed."""

    closed: bool

    async def call(self, path: str, request: bytes, timeout: float) -> bytes:
        """Returns the response of a unary call, or raises Error."""

    def stream(self, path: str, request: bytes | Requests) -> Call:
        """Starts a call without a deadline. Its requests are sent in the background."""

    async def close(self) -> None:
        """Cancels all calls and disconnects."""


class Flag(Protocol):
    """A flag like `threading.Event`."""

    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    async def wait(self, timeout: float) -> bool:
        """Returns whether the flag was set within the timeout."""


class Signal(Protocol):
    """Wakes up one waiter. It is cheaper than a flag, and each wait resets it."""

    def notify(self) -> None:
        """Ends the wait that is in progress, or else the next one."""

    async def wait(self, timeout: float) -> object:
        """Waits for a notification or the timeout, which may be infinite."""


class Runtime(Protocol):
    """Creates the primitives for one client, and owns its background work."""

    # The number of concurrent calls from which the pipeline is cheaper than unary calls.
    min_pipelined_calls: int

    def channel(self, endpoint: str, credentials: grpc.ChannelCredentials | None, options: Options,
                metadata: Metadata) -> Channel: ...

    def flag(self) -> Flag: ...

    def signal(self) -> Signal: ...

    async def sleep(self, seconds: float) -> None: ...

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Runs a coroutine in the background. It does not keep the interpreter from exiting."""

    def shield(self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Runs a coroutine to its end, even if the caller is canceled."""

    async def run_blocking(self, function: Callable[[], T]) -> T:
        """Calls a function that performs blocking I/O."""

    async def close(self) -> None:
        """Ends the background work. The caller has already closed all channels."""
