"""The waiters of one lock in one client, which share one position in the gateway's queue."""

import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator

from grpc import StatusCode

from . import _fork
from . import kv_pb2 as pb
from ._errors import ConflictError, Error, UnavailableError
from ._retry import Retry
from ._runtime import Signal
from ._subscription import Subscription
from ._transport import Transport

# Tries to create the lock's key. Returns None on success, or else the conflict or transient error.
Attempt = Callable[[], Awaitable[Error | None]]

# The queues that have waiters. A child process does not inherit the threads of those waiters, so
# the key includes the process ID.
_queues: dict[tuple[int, Transport, bytes], "_LockQueue"] = {}


async def wait_for_lock(transport: Transport, key: bytes, attempt: Attempt,
                        retry: Retry) -> Error | None:
    """Calls `attempt` on each turn, and returns None once it has succeeded. At the deadline,
    returns a ConflictError or an UnavailableError, depending on the latest event."""
    if retry.remaining() <= 0:
        return _unknown_error()
    waiter = transport.runtime.signal()
    with _membership(transport, key, waiter) as queue:
        return await queue.acquire(waiter, attempt, retry)


@contextlib.contextmanager
def _membership(transport: Transport, key: bytes, waiter: Signal) -> Iterator["_LockQueue"]:
    name = (os.getpid(), transport, key)
    with _fork.turnstile, _fork.mutex:
        queue = _queues[name] = _queues.get(name) or _LockQueue(transport, key)
        queue.waiters[waiter] = None
    try:
        yield queue
    finally:
        with _fork.mutex:
            del queue.waiters[waiter]
            if queue.waiters:
                queue.first_waiter().notify()
            else:
                del _queues[name]
                queue.leave_gateway()


class _LockQueue(Subscription):
    """Only the first waiter waits for the gateway. If it gives up, the next keeps the position."""

    def __init__(self, transport: Transport, key: bytes) -> None:
        super().__init__(transport)
        # The waiters in order of arrival. A waiter is notified when it becomes the first.
        self.waiters: dict[Signal, None] = {}
        self._key = key
        self._has_turn = False
        self._latest: Error = _unknown_error()

    def first_waiter(self) -> Signal:
        """The caller must hold the mutex."""
        return next(iter(self.waiters))

    def leave_gateway(self) -> None:
        self._unsubscribe()
        self._has_turn = False

    async def acquire(self, waiter: Signal, attempt: Attempt, retry: Retry) -> Error | None:
        while retry.remaining() > 0:
            with _fork.turnstile, _fork.mutex:
                is_first = self.first_waiter() is waiter
            if not is_first:
                await waiter.wait(retry.remaining())
            elif not self._has_turn:
                await self._wait_for_gateway(retry)
            elif await self._use_turn(attempt):
                return None
        return self._latest.copy()

    def _deliver(self, response: pb.WaitForLockResponse) -> None:
        if response.state == pb.WaitForLockResponse.TURN:
            self._has_turn = True
        elif response.state == pb.WaitForLockResponse.QUEUED:
            self._latest = _held_error()
        else:
            self._latest = _unknown_error()
        self._changed.notify()

    def _next_request(self) -> pb.WaitForLockRequest:
        return pb.WaitForLockRequest(key=self._key)

    async def _wait_for_gateway(self, retry: Retry) -> None:
        try:
            await self._wait(retry)
        except Error as error:
            self._latest = UnavailableError(error.code, error.message)
            await self._back_off(error, retry)
        if isinstance(self._latest, ConflictError):
            retry.record_progress()

    async def _use_turn(self, attempt: Attempt) -> bool:
        """Returns whether the lock has been acquired."""
        self._has_turn = False
        try:
            failure = await attempt()
        except BaseException:
            # The next waiter uses the turn, which the gateway does not repeat for a second.
            self._has_turn = True
            raise
        # The remaining waiters join the end of the gateway's queue after a success, so that other
        # clients get their turns. After an outage, the responses that have arrived are out of date.
        if not isinstance(failure, ConflictError):
            self.leave_gateway()
        self._latest = failure or _held_error()
        return failure is None


def _held_error() -> Error:
    return ConflictError(StatusCode.ALREADY_EXISTS, "the lock is not free")


def _unknown_error() -> Error:
    return UnavailableError(StatusCode.DEADLINE_EXCEEDED, "its state is unknown")
