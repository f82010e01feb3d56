"""Keys that a process keeps from expiring: locks and keep-alives.

A lock is a key with a TTL. The holder creates the key if it is absent, renews it on the condition
of its version, and deletes it on release. The gateway's queue only decides when a waiter tries.
"""

import abc
import contextlib
import math
import os
import socket
from collections.abc import Iterable, Iterator
from typing import Self

from grpc import StatusCode

from . import _clock
from . import kv_pb2 as pb
from ._batch import commit
from ._connection import logger
from ._errors import (ConflictError, Error, LockHeldError, LockLostError, TxnConflictError,
                      UnavailableError, is_transient)
from ._lock_queue import wait_for_lock
from ._operations import (Check, Touch, Write, check_ttl_type, encode_data, encode_delete,
                          encode_get, encode_put, encode_touch)
from ._resource import Resource
from ._retry import Retry
from ._transport import Transport
from ._values import ABSENT, Commit, Data, Version, decode_get, decode_version

# These durations are fractions of the TTL. The lease, during which the holder relies on the lock,
# is shorter than the TTL because the clocks of the client and the cluster can drift apart.
_LOCK_RENEWAL_INTERVAL = 0.25
_KEEP_ALIVE_INTERVAL = 1 / 3
_ATTEMPT_TIMEOUT = 0.2
_LEASE = 0.9

# Timers stop while the machine is suspended, so a sleep reads the clock at least this often.
_MAX_SLEEP = 1.0


class _RenewedKey(abc.ABC):
    """A key with a TTL that belongs to the process that wrote it, and not to its children."""

    def __init__(self, transport: Transport, key: Data, value: Data, ttl: float, timeout: float,
                 attempt_timeout: float) -> None:
        check_ttl_type(ttl)
        self._transport = transport
        self._key = encode_data(key)
        self._value = encode_data(value)
        self._ttl = ttl
        self._timeout = timeout
        self._attempt_timeout = attempt_timeout
        self._pid: int | None = None
        self._stopped = transport.runtime.flag()
        self._lost = transport.runtime.flag()
        self._version = ABSENT
        # The time before the first attempt of the last successful write. Any attempt may have
        # started the TTL.
        self._written_at = -math.inf

    @property
    @abc.abstractmethod
    def held(self) -> bool: ...

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until `held` is false. Returns False after the timeout."""
        deadline = math.inf if timeout is None else _clock.now() + timeout
        while self.held and (remaining := deadline - _clock.now()) > 0:
            await self._lost.wait(min(remaining, self._remaining_lease(), _MAX_SLEEP))
        return not self.held

    def _remaining_lease(self) -> float:
        return math.inf

    def _is_active(self) -> bool:
        return self._pid == os.getpid() and not self._stopped.is_set()

    def _urgent_retry(self, timeout: float) -> Retry:
        """Returns a retry whose attempts are short enough to try several gateways per TTL."""
        retry = Retry(timeout, min(_ATTEMPT_TIMEOUT * self._ttl, self._attempt_timeout))
        retry.urgent = True
        return retry

    async def _put(self, retry: Retry, if_match: Version | None) -> float:
        """Writes the key, and returns the new value for `_written_at`."""
        started_at = _clock.now()
        request = encode_put(self._key, self._value, self._ttl, if_match=if_match)
        response = await self._transport.write("Put", request, pb.PutResponse, retry)
        self._version = decode_version(response.version)
        return started_at

    async def _renew(self, retry: Retry) -> float:
        """Restarts the TTL, and returns the new value for `_written_at`. Raises ConflictError if
        the key is missing or has another version."""
        started_at = _clock.now()
        # A renewal is harmless to repeat, so it needs no idempotency key.
        await self._transport.read("Touch", encode_touch(self._key, self._ttl, self._version),
                                   pb.TouchResponse, retry)
        return started_at

    async def _sleep_until_due(self, interval: float) -> bool:
        """Waits until a fraction of the TTL has passed since the last write. Returns False if the
        renewals should end instead."""
        while self._is_active() and not self._transport.closed:
            delay = self._written_at + interval * self._ttl - _clock.now()
            if delay <= 0:
                return True
            await self._stopped.wait(min(delay, _MAX_SLEEP))
        return False

    async def _delete(self, retry: Retry) -> bool:
        """Deletes the key. Returns False if another client has written the key. During an outage,
        gives up at the deadline and lets the key expire."""
        if self._transport.closed:
            return True
        try:
            await self._transport.write("Delete", encode_delete(self._key, self._version),
                                        pb.DeleteResponse, retry)
        except ConflictError:
            return False
        except Error as error:
            logger.warning("failed to delete the key %r, which will expire: %s", self._key, error)
        return True


class KeepAlive(_RenewedKey, Resource):
    """A key that exists while this process runs. Create it with `Client.keep_alive`."""

    def __init__(self, transport: Transport, key: Data, value: Data, ttl: float, timeout: float,
                 attempt_timeout: float) -> None:
        super().__init__(transport, key, value, ttl, timeout, attempt_timeout)
        if ttl <= 0:
            raise ValueError("the ttl of a keep-alive key must be positive")
        # Whether a put with an unknown outcome may have created the key with another version.
        self._version_in_doubt = False

    @property
    def held(self) -> bool:
        """Whether the key is still being renewed. This is false after `close`, and once a renewal
        has found that another client has written the key. Sends no request."""
        return self._is_active() and not self._lost.is_set() and not self._transport.closed

    async def close(self) -> None:
        """Ends the renewals and deletes the key, unless another client has written it since."""
        if self._is_active():
            self._stopped.set()
            await self._transport.runtime.shield(self._delete_after_renewals())

    async def _delete_after_renewals(self) -> None:
        retry = self._urgent_retry(min(self._ttl, self._timeout))
        # A renewal in progress may create the key with a new version. `_run` sets the flag when the
        # last renewal has ended.
        if self._transport.closed or await self._lost.wait(retry.remaining()):
            await self._delete(retry)

    async def _open(self) -> None:
        self._written_at = await self._put(Retry(self._timeout, self._attempt_timeout), None)
        self._pid = os.getpid()
        self._transport.runtime.spawn(self._run(), "norikv-keep-alive")

    async def _run(self) -> None:
        try:
            await self._renew_until_closed()
        finally:
            self._lost.set()

    async def _renew_until_closed(self) -> None:
        failures = Retry(math.inf, math.inf)
        while await self._sleep_until_due(_KEEP_ALIVE_INTERVAL):
            try:
                await self._renew_or_create(self._urgent_retry(min(self._ttl, self._timeout)))
                failures.record_progress()
            except ConflictError:
                logger.warning("stopped renewing the key %r, because another client has written it",
                               self._key)
                self._stopped.set()
            except Error as error:
                logger.warning("failed to renew the key %r: %s", self._key, error)
                await self._stopped.wait(failures.next_delay())

    async def _create(self, retry: Retry) -> float:
        try:
            return await self._put(retry, ABSENT)
        except Error as error:
            self._version_in_doubt |= not isinstance(error, ConflictError)
            raise

    async def _renew_or_create(self, retry: Retry) -> None:
        """Raises ConflictError if another client has written the key."""
        try:
            try:
                self._written_at = await self._renew(retry)
            except ConflictError:
                self._written_at = await self._create(retry)
        except ConflictError:
            if not self._version_in_doubt:
                raise
            request = encode_get(self._key, "linearizable")
            response = await self._transport.read("Get", request, pb.GetResponse, retry)
            if entry := decode_get(request, response):
                if entry.value != self._value:
                    raise
                # The put with the unknown outcome was applied. The next renewal is due at once.
                self._version = entry.version
        self._version_in_doubt = False


class Lock(_RenewedKey):
    """A lock that is held within a `with` block. Create it with `Client.lock`. Several tasks or
    threads may use it."""

    def __init__(self, transport: Transport, key: Data, value: Data | None, ttl: float,
                 timeout: float, attempt_timeout: float, wait: float | None) -> None:
        super().__init__(transport, key, b"" if value is None else value, ttl, timeout,
                         attempt_timeout)
        if ttl < 1:
            raise ValueError("the ttl of a lock must be at least one second")
        self._wait = math.inf if wait is None else wait
        self._has_default_value = value is None
        self._fencing_token = ""
        # The latest permanent error of a renewal since the last successful write.
        self._rejection: Error | None = None

    @property
    def fencing_token(self) -> str:
        """Greater than the tokens of all earlier holders of the lock, when compared as a string."""
        return self._fencing_token

    @property
    def held(self) -> bool:
        """Whether the lock is still held, as far as this process knows. Sends no request. Once the
        lock has been lost, it stays lost."""
        if not self._is_active():
            return False
        if self._remaining_lease() <= 0:
            self._lost.set()
        return not self._lost.is_set()

    async def txn(self, ops: Iterable[Write | Check]) -> Commit:
        """Runs a transaction that commits only if the lock is held, and renews the lock.

        The keys must have the same hash tag as the lock. Raises LockLostError, without writing
        anything, if the lock has been lost. Other errors are the same as for `Client.txn`, except
        that transient failures are retried for as long as the lock is held.
        """
        ops = list(ops)
        try:
            with self._renewal() as retry:
                renewal = Touch(self._key, self._ttl, if_match=self._version)
                result = await commit(self._transport, [*ops, renewal], retry)
            return Commit(result.version, result.results[:-1])
        except TxnConflictError as error:
            if len(ops) not in error.conflicts:
                raise
            self._lost.set()
            raise self._lost_error() from None
        except Error as error:
            if error.code != StatusCode.INVALID_ARGUMENT:
                raise
            raise Error(error.code, f"{error.message} (lock.txn adds a write of the lock "
                                    f"{self._key!r} as ops[{len(ops)}])") from None

    async def __aenter__(self) -> Self:
        if self._pid is not None:
            raise RuntimeError("a Lock can be entered only once; call Client.lock again")
        if self._has_default_value:
            self._value = f"{socket.gethostname()}:{os.getpid()}".encode()
        await self._acquire()
        self._pid = os.getpid()
        self._transport.runtime.spawn(self._renew_while_held(), "norikv-lock")
        return self

    async def __aexit__(self, exception_type: object, *details: object) -> None:
        if not self._is_active():
            return
        held = self.held
        self._stopped.set()
        self._lost.set()
        if held:
            retry = self._urgent_retry(min(self._remaining_lease(), self._timeout))
            held = await self._transport.runtime.shield(self._delete(retry))
        if not held and exception_type is None:
            raise self._lost_error()

    async def _acquire(self) -> None:
        started_at = _clock.now()
        wait_end = started_at + self._wait
        # A short wait must not fail on a free lock only because the first endpoint is silent.
        write_end = max(wait_end, started_at + self._attempt_timeout)
        failure = await wait_for_lock(self._transport, self._key,
                                      lambda: self._try_to_create(wait_end, write_end),
                                      Retry(wait_end - _clock.now(), self._attempt_timeout))
        if isinstance(failure, UnavailableError) and _clock.now() < write_end:
            failure = await self._try_to_create(wait_end, write_end)
        if isinstance(failure, ConflictError):
            raise LockHeldError(StatusCode.DEADLINE_EXCEEDED,
                                f"another client holds the lock {self._key!r}") from failure
        if failure:
            raise UnavailableError(
                failure.code, f"failed to acquire the lock {self._key!r}: {failure.message}")

    async def _try_to_create(self, wait_end: float, write_end: float) -> Error | None:
        """Returns None if the lock has been acquired, or else the conflict or transient error."""
        retry = Retry(min(write_end - _clock.now(), self._timeout), self._attempt_timeout)
        retry.complete_attempts_until = min(wait_end, retry.deadline)
        try:
            self._written_at = await self._put(retry, ABSENT)
            self._fencing_token = f"{self._version.term:020}.{self._version.index:020}"
            if self._remaining_lease() < self._ttl / 2:
                retry = Retry(min(_LEASE * self._ttl, self._attempt_timeout), self._attempt_timeout)
                self._written_at = await self._renew(retry)
        except Error as error:
            if isinstance(error, ConflictError) or is_transient(error):
                return error
            raise
        return None

    async def _renew_while_held(self) -> None:
        failures = Retry(math.inf, math.inf)
        while await self._sleep_until_due(_LOCK_RENEWAL_INTERVAL):
            try:
                with self._renewal() as retry:
                    await self._renew(retry)
            except Error as error:
                if isinstance(error, ConflictError):
                    self._lost.set()
                elif not is_transient(error) and self.held:
                    self._rejection = error
                if not self.held:
                    if self._is_active():
                        logger.warning("lost the lock %r: %s", self._key, error)
                    return
                await self._stopped.wait(failures.next_delay())

    @contextlib.contextmanager
    def _renewal(self) -> Iterator[Retry]:
        """Extends the lease if the block touches the key in time. Raises LockLostError."""
        if not self.held:
            raise self._lost_error()
        started_at = _clock.now()
        yield self._urgent_retry(self._remaining_lease())
        if self.held:
            # Concurrent renewals can finish in any order.
            self._written_at, self._rejection = max(self._written_at, started_at), None

    def _remaining_lease(self) -> float:
        return self._written_at + _LEASE * self._ttl - _clock.now()

    def _lost_error(self) -> LockLostError:
        inherited = self._pid not in (None, os.getpid())
        state = "stays with the parent process after a fork" if inherited else "is no longer held"
        cause = f" (a renewal failed with {self._rejection})" if self._rejection else ""
        return LockLostError(StatusCode.ABORTED, f"the lock {self._key!r} {state}{cause}")
