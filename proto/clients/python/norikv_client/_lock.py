"""A distributed lock that is compatible with `norikvctl lock`.

The lock is a key with a TTL. The holder creates the key if it is absent, renews it with conditional
writes, and deletes it on release. Other clients watch the key until it disappears.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import threading
import time
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from grpc import StatusCode

from . import kv_pb2 as pb
from ._connection import logger
from ._errors import (ConflictError, Error, LockLostError, LockTimeoutError, TxnConflictError,
                      UnavailableError)
from ._operations import Check, Put, Write, check_ttl_type, encode_data
from ._values import ABSENT, Commit, Data
from ._watch import EventType, Watch

if TYPE_CHECKING:
    from ._client import Client

# These durations are fractions of the TTL. The lease, during which the holder relies on the lock,
# is shorter than the TTL because the clocks of the client and the cluster can drift apart.
_RENEWAL_INTERVAL = 0.25
_ATTEMPT_TIMEOUT = 0.2
_MAX_SILENCE = 0.1
_LEASE = 0.9

# The number of seconds that a request may take even if the wait for the lock has ended. Without
# this minimum, `wait=0` could not acquire a free lock.
_MIN_REQUEST_TIMEOUT = 1.0


class Lock:
    """An acquired lock. Create it with `Client.lock`. It is safe to use from several threads."""

    # Greater than the tokens of all earlier holders of the same lock, when compared as a string.
    fencing_token: str

    def __init__(self, client: Client, key: Data, ttl: float) -> None:
        check_ttl_type(ttl)
        if ttl < 1:
            raise ValueError("the ttl of a lock must be at least one second")
        self._client = client
        self._key = key
        self._ttl = ttl
        self._released = threading.Event()
        # The mutex serializes the writes of the key, because each needs the previous version.
        self._mutex = threading.Lock()
        self._version = ABSENT
        self._lease_deadline = -math.inf

    @property
    def held(self) -> bool:
        """Whether the lock is still held, as far as this process knows. Sends no request."""
        return self._remaining_lease() > 0 and not self._released.is_set()

    def txn(self, ops: Iterable[Write | Check]) -> Commit:
        """Runs a transaction that commits only if the lock is held, and renews the lock.

        The keys must have the same hash tag as the lock. Raises LockLostError, without writing
        anything, if the lock has been lost. Other errors are the same as for `Client.txn`, except
        that transient failures are retried for as long as the lock is held.
        """
        ops = list(ops)
        with self._mutex:
            if self.held:
                try:
                    return self._write_key(self._client_for(self._remaining_lease()), ops)
                except TxnConflictError as error:
                    # The write of the lock's key follows the caller's operations.
                    if len(ops) not in error.conflicts:
                        raise
                    self._lease_deadline = -math.inf
                except Error as error:
                    if error.code != StatusCode.INVALID_ARGUMENT:
                        raise
                    raise Error(error.code, f"{error.message} (lock.txn adds a write of the lock "
                                            f"{self._key!r} as ops[{len(ops)}])") from None
        raise self._lost_error()

    @contextlib.contextmanager
    def _hold(self, wait: float | None) -> Iterator[Lock]:
        self._acquire(math.inf if wait is None else time.monotonic() + wait)
        self.fencing_token = f"{self._version.term:020}.{self._version.index:020}"
        threading.Thread(target=self._renew_until_released, name="norikv-lock", daemon=True).start()
        try:
            yield self
        finally:
            held_throughout = self._release(self._client.timeout)
        if not held_throughout:
            raise self._lost_error()

    def _acquire(self, deadline: float) -> None:
        while True:
            timeout = min(max(deadline - time.monotonic(), _MIN_REQUEST_TIMEOUT),
                          self._client.timeout)
            conflict = None
            try:
                self._write_key(self._client.with_timeout(timeout), [])
                # If retries have used up much of the lease, the next iteration renews it.
                if self._remaining_lease() > self._ttl / 2:
                    return
            except ConflictError as error:
                conflict = error
                self._version, self._lease_deadline = ABSENT, -math.inf
                self._wait_until_free(deadline)
            except UnavailableError as error:
                if timeout < self._client.timeout:
                    raise self._timeout_error(f"the last error was {error}") from error
                raise
            if time.monotonic() >= deadline:
                self._release(min(_MIN_REQUEST_TIMEOUT, self._client.timeout))
                raise self._timeout_error("another client held the lock" if conflict
                                          else "the cluster responded too slowly") from conflict

    def _wait_until_free(self, deadline: float) -> None:
        """Returns when the key does not exist or the deadline has passed."""
        if time.monotonic() >= deadline:
            return
        request = pb.WatchRequest(key=encode_data(self._key), keys_only=True,
                                  send_initial_state=True)
        with Watch(self._client._endpoints, request, self._client.timeout, lazy=True) as watch:
            timer = threading.Timer(deadline - time.monotonic(), watch.close)
            if deadline < math.inf:
                timer.start()
            try:
                for update in watch:
                    if not update.events or update.events[-1].type is not EventType.PUT:
                        return
            finally:
                timer.cancel()

    def _write_key(self, client: Client, ops: list[Write | Check]) -> Commit:
        """Creates or renews the key in one transaction with `ops`."""
        holder = f"{socket.gethostname()}:{os.getpid()}"
        # The lease starts before the first attempt, because any attempt may have started the TTL.
        sent_at = time.monotonic()
        commit = client.txn([*ops, Put(self._key, holder, ttl=self._ttl, if_match=self._version)])
        self._version = commit.version
        self._lease_deadline = sent_at + _LEASE * self._ttl
        return Commit(commit.version, commit.results[:-1])

    def _renew_until_released(self) -> None:
        while not self._released.wait(
                self._remaining_lease() - (_LEASE - _RENEWAL_INTERVAL) * self._ttl):
            try:
                self.txn([])
            except Error as error:
                if not self._released.is_set():
                    logger.warning("failed to renew the lock %r: %s", self._key, error)
                return

    def _release(self, timeout: float) -> bool:
        """Deletes the key if the lock is still held, and returns whether it was. During an outage,
        gives up after `timeout` seconds and lets the key expire."""
        held = self.held
        self._released.set()
        timeout = min(self._remaining_lease(), timeout)
        if held and self._mutex.acquire(timeout=timeout):
            try:
                self._client_for(timeout).delete(self._key, if_match=self._version)
            except ConflictError:
                return False
            except UnavailableError as error:
                logger.warning("failed to release the lock %r: %s", self._key, error)
            finally:
                self._mutex.release()
        return held

    def _remaining_lease(self) -> float:
        return max(self._lease_deadline - time.monotonic(), 0)

    def _client_for(self, timeout: float) -> Client:
        """Returns a client whose attempts are short enough to try several gateways per lease."""
        attempt_timeout = min(_ATTEMPT_TIMEOUT * self._ttl, self._client.attempt_timeout)
        client = self._client.with_timeout(timeout, attempt_timeout)
        client._max_silence = min(_MAX_SILENCE * self._ttl, client._max_silence)
        return client

    def _timeout_error(self, reason: str) -> LockTimeoutError:
        return LockTimeoutError(StatusCode.DEADLINE_EXCEEDED,
                                f"failed to acquire the lock {self._key!r} in time; {reason}")

    def _lost_error(self) -> LockLostError:
        return LockLostError(StatusCode.ABORTED, f"the lock {self._key!r} is no longer held")
