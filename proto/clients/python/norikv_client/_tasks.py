"""The runtime of the asyncio client.

The TCP connection of a closed channel stays open until all of its call objects have been released.
gRPC's exceptions refer to those objects, so this module raises its errors outside of the handlers,
where they do not keep the original exception as their context.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

import grpc

from ._errors import Error, canceled_error, status_error
from ._runtime import Metadata, Options

T = TypeVar("T")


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

    def stream(self, path: str, request: bytes) -> "Call":
        return Call(self._runtime,
                    self._channel.unary_stream(path)(request, metadata=self._metadata))

    async def close(self) -> None:
        if not self.closed:
            self.closed = True
            await self._channel.close()


class Call:
    def __init__(self, runtime: "TaskRuntime", call: grpc.aio.UnaryStreamCall) -> None:
        self._runtime = runtime
        self._call = call
        # gRPC cancels the whole call when a read is canceled. Each read therefore has its own task,
        # which the next read continues to await.
        self._reading: asyncio.Task[bytes | Error | None] | None = None

    async def read(self) -> bytes | None:
        self._reading = self._reading or self._runtime.start(self._read())
        message = await _result(self._reading)
        self._reading = None
        if isinstance(message, Error):
            raise message
        return message

    def cancel(self) -> None:
        if self._call is not None:
            self._call.cancel()
        self._call = None

    async def _read(self) -> bytes | Error | None:
        if self._call is None:
            return canceled_error("stream")
        try:
            message = await self._call.read()
        except grpc.RpcError as status:
            return status_error(status.code(), status.details() or "")
        except asyncio.CancelledError:
            return canceled_error("stream")
        return message if isinstance(message, bytes) else None


class Flag:
    def __init__(self) -> None:
        self._event = asyncio.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, timeout: float) -> bool:
        return self.is_set() or await _within(timeout, self._event.wait())


class Mutex:
    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def acquire(self, timeout: float) -> bool:
        return await _within(timeout, self._lock.acquire())

    def release(self) -> None:
        self._lock.release()


class TaskRuntime:
    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def channel(self, endpoint: str, credentials: grpc.ChannelCredentials | None, options: Options,
                metadata: Metadata) -> Channel:
        return Channel(self, grpc.aio.insecure_channel(endpoint, options) if credentials is None
                       else grpc.aio.secure_channel(endpoint, credentials, options), metadata)

    def flag(self) -> Flag:
        return Flag()

    def mutex(self) -> Mutex:
        return Mutex()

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
        return await _result(self.start(work))

    async def run_blocking(self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)


async def _result(task: asyncio.Task[T]) -> T:
    """Awaits a task. Canceling either the caller or the task does not cancel the other."""
    await asyncio.wait([task])
    if task.cancelled():
        raise canceled_error("client")
    return task.result()


async def _within(timeout: float, work: Awaitable[bool]) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            return await work
    return False
