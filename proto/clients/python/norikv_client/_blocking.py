"""The synchronous client, which runs the methods of the asyncio client on the thread runtime.

The adapters below derive each method's signature and documentation from the original.
"""

import copy
import functools
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from . import aio
from ._threads import ThreadRuntime, run
from ._tls import TLS
from ._values import Entry
from ._watch import Update

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")


def _adapt(method: Callable[Concatenate[Any, P], T],
           convert: Callable[[T], U]) -> Callable[Concatenate[Any, P], U]:
    """Returns a method that calls `method` on `self._inner` and converts the result."""
    def adapted(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return convert(method(self._inner, *args, **kwargs))
    functools.update_wrapper(adapted, method)
    return adapted


def _blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]
              ) -> Callable[Concatenate[Any, P], T]:
    convert: Callable[[Coroutine[Any, Any, T]], T] = run
    return _adapt(method, convert)


def _iterating(method: Callable[Concatenate[Any, P], AsyncGenerator[T, None]]
               ) -> Callable[Concatenate[Any, P], Generator[T, None, None]]:
    convert: Callable[[AsyncGenerator[T, None]], Generator[T, None, None]] = _iterate
    return _adapt(method, convert)


def _iterate(items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    async def next_item() -> T:
        return await anext(items)

    async def close() -> None:
        await items.aclose()

    try:
        while True:
            yield run(next_item())
    except StopAsyncIteration:
        return
    finally:
        run(close())


class Scan(Generator[Entry, None, None]):
    __doc__ = aio.Scan.__doc__

    def __init__(self, inner: aio.Scan) -> None:
        self._inner = inner
        self._entries = _iterate(inner)

    @property
    def is_snapshot(self) -> bool:
        """Whether all pages so far were read from one snapshot. This is false before the first
        page, and for a range that spans hash tags."""
        return self._inner.is_snapshot

    def __next__(self) -> Entry:
        return next(self._entries)

    def send(self, value: None) -> Entry:
        return self._entries.send(value)

    def throw(self, *exception: Any) -> Entry:
        return self._entries.throw(*exception)


class Watch:
    __doc__ = aio.Watch.__doc__

    def __init__(self, inner: aio.Watch) -> None:
        self._inner = run(inner.__aenter__())

    close = _blocking(aio.Watch.close)

    @property
    def resume_token(self) -> bytes:
        """A token for the events that follow the updates returned so far."""
        return self._inner.resume_token

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Update:
        try:
            return run(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class KeepAlive:
    __doc__ = aio.KeepAlive.__doc__

    def __init__(self, inner: aio.KeepAlive) -> None:
        self._inner = run(inner.__aenter__())

    close = _blocking(aio.KeepAlive.close)
    wait_lost = _blocking(aio.KeepAlive.wait_lost)

    @property
    def held(self) -> bool:
        """Whether the key is still being renewed. This is false after `close`, and once a renewal
        has found that another client has written the key. Sends no request."""
        return self._inner.held

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class Lock:
    __doc__ = aio.Lock.__doc__

    def __init__(self, inner: aio.Lock) -> None:
        self._inner = inner

    txn = _blocking(aio.Lock.txn)
    wait_lost = _blocking(aio.Lock.wait_lost)

    @property
    def fencing_token(self) -> str:
        """Greater than the tokens of all earlier holders of the lock, when compared as a string."""
        return self._inner.fencing_token

    @property
    def held(self) -> bool:
        """Whether the lock is still held, as far as this process knows. Sends no request."""
        return self._inner.held

    def __enter__(self) -> Self:
        run(self._inner.__aenter__())
        return self

    def __exit__(self, *exception: object) -> None:
        run(self._inner.__aexit__(*exception))


class _ThreadClient(aio.Client):
    _runtime_type = ThreadRuntime


class Client:
    """A client for one cluster. Threads can share it, and it remains usable after a fork.

    `endpoints` are the gRPC addresses of gateways, as a list or separated by commas. The client
    uses a random endpoint until it is unavailable or stops responding, and then the next. It
    retries transient failures for `timeout` seconds, allowing `attempt_timeout` seconds for each
    attempt, and then raises UnavailableError.

    Every write has an idempotency key, so retries do not apply it twice. Pass your own
    `idempotency_key` only if you need to repeat a call, for example after your process restarts.
    The cluster retains such a key for 24 hours by default, and a generated key only for `timeout`.
    """

    def __init__(self, endpoints: str | Iterable[str] = "127.0.0.1:7447", *,
                 tls: TLS | None = None, token: str | None = None, timeout: float = 30,
                 attempt_timeout: float = 5) -> None:
        self._inner = _ThreadClient(endpoints, tls=tls, token=token, timeout=timeout,
                                    attempt_timeout=attempt_timeout)

    get = _blocking(aio.Client.get)
    put = _blocking(aio.Client.put)
    delete = _blocking(aio.Client.delete)
    increment = _blocking(aio.Client.increment)
    touch = _blocking(aio.Client.touch)
    txn = _blocking(aio.Client.txn)
    snapshot = _blocking(aio.Client.snapshot)
    batch = _blocking(aio.Client.batch)
    scan = _adapt(aio.Client.scan, Scan)
    count = _blocking(aio.Client.count)
    delete_prefix = _blocking(aio.Client.delete_prefix)
    watch = _adapt(aio.Client.watch, Watch)
    follow = _iterating(aio.Client.follow)
    lock = _adapt(aio.Client.lock, Lock)
    keep_alive = _adapt(aio.Client.keep_alive, KeepAlive)
    close = _blocking(aio.Client.close)

    @property
    def timeout(self) -> float:
        return self._inner.timeout

    @timeout.setter
    def timeout(self, seconds: float) -> None:
        self._inner.timeout = seconds

    @property
    def attempt_timeout(self) -> float:
        return self._inner.attempt_timeout

    @attempt_timeout.setter
    def attempt_timeout(self, seconds: float) -> None:
        self._inner.attempt_timeout = seconds

    def with_timeout(self, timeout: float, attempt_timeout: float | None = None) -> Self:
        """Returns a client that has other timeouts but shares this client's connection."""
        client = copy.copy(self)
        client._inner = self._inner.with_timeout(timeout, attempt_timeout)
        return client

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
