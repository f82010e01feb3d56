"""Limits the retention of generated idempotency keys to the time for which a call is retried."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass

from . import kv_pb2 as pb
from ._connection import Backoff
from ._errors import Error, UnavailableError

# The number of seconds after which the time is requested again, because the local clock drifts.
_MAX_READING_AGE = 60.0

# A reading is behind by the delay of its response, so windows are extended by this many seconds.
_RESPONSE_DELAY = 1.0

# The errors that guarantee that an attempt had no effect.
_REJECTIONS = ("RETRY_WINDOW", "NOT_LEADER", "QUORUM_UNAVAILABLE", "SHARD_QUARANTINED", "RESTORING",
               "OVERLOADED", "DISK_FULL")


@dataclass(frozen=True)
class Reading:
    """A response of GetTime and its time of arrival."""

    response: pb.GetTimeResponse
    monotonic_time: float
    wall_time: float

    def is_current(self) -> bool:
        # The monotonic clock stops while the machine is suspended.
        return max(time.monotonic() - self.monotonic_time,
                   time.time() - self.wall_time) < _MAX_READING_AGE


class ClusterClock:
    """Caches the cluster's time for all threads of a client."""

    def __init__(self) -> None:
        self._reading: Reading | None = None

    def read(self, get_time: Callable[[], pb.GetTimeResponse]) -> Reading | None:
        """Returns a current reading, or None if GetTime was rejected. Raises UnavailableError."""
        reading = self._reading
        if reading is None or not reading.is_current():
            try:
                response = get_time()
            except UnavailableError:
                raise
            except Error:
                # The write is sent without a window. It succeeds or reports the cause itself.
                return None
            reading = self._reading = Reading(response, time.monotonic(), time.time())
        return reading

    def discard(self) -> None:
        self._reading = None


class RetryWindow:
    """Chooses `retry_until_ms` for the attempts of one call.

    The value does not change once an attempt may have been applied, because that attempt could
    otherwise outlive the idempotency record of a later one. With `default_retention`, the value is
    always 0, and only the duration of the retries is limited.
    """

    def __init__(self, clock: ClusterClock, backoff: Backoff, *, default_retention: bool) -> None:
        self._clock = clock
        self._backoff = backoff
        self._default_retention = default_retention
        self._until_ms: int | None = None
        self._fixed = False

    def until_ms(self, get_time: Callable[[], pb.GetTimeResponse]) -> int:
        """Returns the value for the next attempt, or raises UnavailableError. Ends the retries
        early if the cluster's maximum is lower than the timeout."""
        if self._until_ms is not None:
            return self._until_ms
        reading = self._clock.read(get_time)
        self._until_ms = 0
        if reading is not None:
            maximum = reading.response.idempotency_ttl_ms / 1000
            self._backoff.limit(maximum)
            if not self._default_retention:
                length = min(self._backoff.remaining() + _RESPONSE_DELAY, maximum)
                age = time.monotonic() - reading.monotonic_time
                self._until_ms = reading.response.time_ms + math.floor((age + length) * 1000)
        return self._until_ms

    def record(self, errors: list[Error]) -> None:
        """Records the transient errors of an attempt."""
        if self._until_ms is not None:
            self._fixed |= not all(error.message.startswith(_REJECTIONS) for error in errors)
        if any(error.message.startswith("RETRY_WINDOW") for error in errors):
            self._clock.discard()
            if self._fixed:
                # The record may have expired, and a clock correction could reopen the window.
                self._backoff.limit(0)
        if not self._fixed:
            self._until_ms = None
