"""The runtime of the synchronous client. Its coroutines block, and never suspend."""

import os
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import grpc

from . import _fork
from ._errors import canceled_error, status_error
from ._runtime import Metadata, Options, Requests

T = TypeVar("T")


def run(work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that awaits only the primitives of this module, and returns its result."""
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("a coroutine of the synchronous client was suspended")


class Channel:
    def __init__(self, channel: grpc.Channel, metadata: Metadata) -> None:
        self.closed = False
        self._channel = channel
        self._metadata = metadata
        self._methods: dict[str, Callable[..., bytes]] = {}
        _fork.channels.add(self)

    async def call(self, path: str, request: bytes, timeout: float) -> bytes:
        thread = threading.get_ident()
        _fork.callers.add(thread)
        try:
            if path not in self._methods:
                self._methods[path] = self._channel.unary_unary(path)
            return self._methods[path](request, timeout, self._metadata)
        except grpc.RpcError as status:
            raise status_error(status.code(), status.details() or "") from None
        except ValueError:
            if self.closed:
                raise canceled_error("channel") from None
            raise
        finally:
            _fork.callers.discard(thread)

    def stream(self, path: str, request: bytes | Requests) -> "Call":
        with _fork.mutex:
            if self.closed:
                return Call(None)
            if isinstance(request, bytes):
                return Call(self._channel.unary_stream(path)(request, metadata=self._metadata))
            # gRPC starts a thread that consumes the iterator.
            requests: Requests = request
            return Call(self._channel.stream_stream(path)(iter(lambda: run(requests()), None),
                                                          metadata=self._metadata))

    async def close(self) -> None:
        self.disconnect()

    def disconnect(self) -> None:
        with _fork.mutex:
            self.closed = True
            self._channel.close()


class Call:
    def __init__(self, call: Any) -> None:
        # This is None if the channel was already closed.
        self._call = call
        self._pid = os.getpid()

    async def read(self) -> bytes | None:
        try:
            if self._call is not None:
                return next(self._call, None)
        except grpc.RpcError as status:
            raise status_error(status.code(), status.details() or "") from None
        except ValueError:
            # Another thread has closed the channel.
            pass
        raise canceled_error("channel")

    def cancel(self) -> None:
        if self._call is not None and self._pid == os.getpid():
            self._call.cancel()


class Flag:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(min(timeout, threading.TIMEOUT_MAX))


class Signal:
    __slots__ = ("_lock",)

    def __init__(self) -> None:
        # The lock is free while a notification is pending.
        self._lock = threading.Lock()
        self._lock.acquire()

    def notify(self) -> None:
        try:
            if self._lock.locked():
                self._lock.release()
        except RuntimeError:
            # Another thread has just notified the waiter.
            pass

    async def wait(self, timeout: float) -> None:
        self._lock.acquire(timeout=max(timeout, 0) if timeout < threading.TIMEOUT_MAX else -1)


class ThreadRuntime:
    # A unary call runs on the caller's thread, whereas a message passes through three others.
    min_pipelined_calls = 2

    def channel(self, endpoint: str, credentials: grpc.ChannelCredentials | None, options: Options,
                metadata: Metadata) -> Channel:
        return Channel(grpc.insecure_channel(endpoint, options) if credentials is None
                       else grpc.secure_channel(endpoint, credentials, options), metadata)

    def flag(self) -> Flag:
        return Flag()

    def signal(self) -> Signal:
        return Signal()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        threading.Thread(target=run, args=(work,), name=name, daemon=True).start()

    async def shield(self, work: Coroutine[Any, Any, T]) -> T:
        return await work

    async def run_blocking(self, function: Callable[[], T]) -> T:
        return function()

    async def close(self) -> None:
        """Each thread exits within a second, when it finds that the client is closed."""
