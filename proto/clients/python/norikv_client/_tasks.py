"""The runtime of the asyncio client.

The TCP connection of a closed channel stays open until all of its call objects have been released.
gRPC's exceptions refer to those objects, so this module raises its errors outside of the handlers,
where they do not keep the original exception as their context.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

import grpc

from ._errors import canceled_error, status_error
from ._runtime import Metadata, Options, Requests

T = TypeVar("T")

_TICKS_PER_SECOND = 100


class Channel:
    def __init__(self, runtime: "TaskRuntime", channel: grpc.aio.Channel,
                 metadata: Metadata) -> None:
        self.closed = False
        self._runtime = runtime
        self._channel = channel
        self._metadata = metadata
        self._methods: dict[str, Callable[..., Awaitable[bytes]]] = {}

    async def call(self, path: str, request: bytes, timeout: float) -> bytes:
        if path not in self._methods:
            self._methods[path] = self._channel.unary_unary(path)
        task = asyncio.current_task()
        assert task is not None
        cancellations = task.cancelling()
        try:
            return await self._methods[path](request, timeout=timeout, metadata=self._metadata)
        except grpc.RpcError as status:
            error = status_error(status.code(), status.details() or "")
        except asyncio.CancelledError:
            # gRPC also raises this exception for the calls of a closed channel.
            if not self.closed or task.cancelling() > cancellations:
                raise
            error = canceled_error("channel")
        raise error

    def stream(self, path: str, request: bytes | Requests) -> "Call":
        if self.closed:
            return Call(None)
        if isinstance(request, bytes):
            return Call(self._channel.unary_stream(path)(request, metadata=self._metadata))
        call = self._channel.stream_stream(path)(metadata=self._metadata)
        return Call(call, self._runtime.start(_write_requests(call, request)))

    async def close(self) -> None:
        if not self.closed:
            self.closed = True
            await self._channel.close()


class Call:
    def __init__(self, call: Any, writer: asyncio.Task[None] | None = None) -> None:
        # This is None if the call has been canceled or the channel was already closed.
        self._call = call
        self._writer = writer

    async def read(self) -> bytes | None:
        error = None
        try:
            if self._call is not None:
                message = await self._call.read()
                return message if isinstance(message, bytes) else None
        except grpc.RpcError as status:
            error = status_error(status.code(), status.details() or "")
        except asyncio.CancelledError:
            # Canceling either the call or the task that reads it ends both.
            pass
        raise error or canceled_error("stream")

    def cancel(self) -> None:
        for each in (self._call, self._writer):
            if each is not None:
                each.cancel()
        self._call = self._writer = None


class Flag:
    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, timeout: float) -> bool:
        if not self.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._event.wait()
        return self.is_set()


class Signal:
    __slots__ = ("_timers", "_notified", "_future")

    def __init__(self, timers: dict[int, "_Timer"]) -> None:
        self._timers = timers
        self._notified = False
        self._future: asyncio.Future[None] | None = None

    def notify(self) -> None:
        self._notified = True
        if self._future and not self._future.done():
            self._future.set_result(None)

    async def wait(self, timeout: float) -> None:
        if not self._notified:
            loop = asyncio.get_running_loop()
            self._future = loop.create_future()
            if timeout == math.inf:
                await self._future
            else:
                tick = math.ceil((loop.time() + timeout) * _TICKS_PER_SECOND)
                timer = self._timers.get(tick) or _Timer(self._timers, tick)
                timer.signals.add(self)
                try:
                    await self._future
                finally:
                    timer.signals.remove(self)
                    if not timer.signals:
                        timer.end()
        self._notified = False


class _Timer:
    """Ends all waits that time out in the same tick. A timer for each wait would be a large part of
    the cost of a pipelined call."""

    def __init__(self, timers: dict[int, "_Timer"], tick: int) -> None:
        self.signals: set[Signal] = set()
        self._timers = timers
        self._tick = tick
        self._handle = asyncio.get_running_loop().call_at(tick / _TICKS_PER_SECOND, self.end)
        timers[tick] = self

    def end(self) -> None:
        """Wakes up the waiters. A later wait for the same tick gets a new timer."""
        if self._timers.get(self._tick) is self:
            del self._timers[self._tick]
        self._handle.cancel()
        for signal in self.signals:
            signal.notify()


class TaskRuntime:
    min_pipelined_calls = 1

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._timers: dict[int, _Timer] = {}

    def channel(self, endpoint: str, credentials: grpc.ChannelCredentials | None, options: Options,
                metadata: Metadata) -> Channel:
        return Channel(self, grpc.aio.insecure_channel(endpoint, options) if credentials is None
                       else grpc.aio.secure_channel(endpoint, credentials, options), metadata)

    def flag(self) -> Flag:
        return Flag()

    def signal(self) -> Signal:
        return Signal(self._timers)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts a task whose result the caller may abandon."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # This keeps asyncio from logging that the exception was never retrieved.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return task

    async def shield(self, work: Coroutine[Any, Any, T]) -> T:
        # Canceling either the caller or the task does not cancel the other.
        await asyncio.wait([task := self.start(work)])
        if task.cancelled():
            raise canceled_error("client")
        return task.result()

    async def run_blocking(self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)


async def _write_requests(call: grpc.aio.StreamStreamCall, requests: Requests) -> None:
    # The reader of the call reports its failure.
    with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
        while (request := await requests()) is not None:
            await call.write(request)
