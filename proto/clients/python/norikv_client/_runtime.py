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

    def stream(self, path: str, request: bytes) -> Call:
        """Starts a call without a deadline."""

    async def close(self) -> None:
        """Cancels all calls and disconnects."""


class Flag(Protocol):
    """A flag like `threading.Event`."""

    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    async def wait(self, timeout: float) -> bool:
        """Returns whether the flag was set within the timeout."""


class Mutex(Protocol):
    """A mutex that can be held across an `await`."""

    async def acquire(self, timeout: float) -> bool:
        """Returns whether the mutex was acquired within the timeout."""

    def release(self) -> None: ...


class Runtime(Protocol):
    """Creates the primitives for one client, and owns its background work."""

    def channel(self, endpoint: str, credentials: grpc.ChannelCredentials | None, options: Options,
                metadata: Metadata) -> Channel: ...

    def flag(self) -> Flag: ...

    def mutex(self) -> Mutex: ...

    async def sleep(self, seconds: float) -> None: ...

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Runs a coroutine in the background. It does not keep the interpreter from exiting."""

    def shield(self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Runs a coroutine to its end, even if the caller is canceled."""

    async def run_blocking(self, function: Callable[[], T]) -> T:
        """Calls a function that performs blocking I/O."""

    async def close(self) -> None:
        """Ends the background work. The caller has already closed all channels."""
