"""Limits the retention of generated idempotency keys to the time for which a call is retried."""

import math
from collections.abc import Sequence

from . import _clock
from . import kv_pb2 as pb
from ._errors import Error
from ._retry import Retry

# The number of seconds after which the time is requested again, because the local clock drifts.
_MAX_READING_AGE = 60.0

# A reading is behind by the delay of its response, so windows are extended by this many seconds.
_RESPONSE_DELAY = 1.0

# The errors that guarantee that an attempt had no effect.
_REJECTIONS = ("RETRY_WINDOW", "NOT_LEADER", "QUORUM_UNAVAILABLE", "SHARD_QUARANTINED", "RESTORING",
               "OVERLOADED", "DISK_FULL")


class Reading:
    """A response of GetTime that has just arrived."""

    def __init__(self, response: pb.GetTimeResponse) -> None:
        self.received_at = _clock.now()
        self.time_ms = response.time_ms
        self.max_window = response.idempotency_ttl_ms / 1000

    def is_current(self) -> bool:
        return _clock.now() - self.received_at < _MAX_READING_AGE


class RetryWindow:
    """Chooses `retry_until_ms` for the attempts of one call.

    The value does not change once an attempt may have been applied, because that attempt could
    otherwise outlive the idempotency record of a later one. With `default_retention`, the value is
    always 0, and only the duration of the retries is limited.
    """

    def __init__(self, retry: Retry, *, default_retention: bool) -> None:
        # The value for the next attempt, or None if `open` must choose it.
        self.until_ms: int | None = None
        self._retry = retry
        self._default_retention = default_retention
        self._fixed = False

    def open(self, reading: Reading | None) -> int:
        """Chooses and returns the value. Ends the retries early if the cluster's maximum is lower
        than the timeout."""
        self.until_ms = 0
        if reading is not None:
            self._retry.limit(reading.max_window)
            if not self._default_retention:
                end = min(self._retry.deadline + _RESPONSE_DELAY, _clock.now() + reading.max_window)
                self.until_ms = reading.time_ms + math.floor((end - reading.received_at) * 1000)
        return self.until_ms

    def record(self, errors: Sequence[Error]) -> bool:
        """Records the transient errors of an attempt. Returns whether the window was rejected."""
        if self.until_ms is not None:
            self._fixed |= not all(error.message.startswith(_REJECTIONS) for error in errors)
        rejected = any(error.message.startswith("RETRY_WINDOW") for error in errors)
        if not self._fixed:
            self.until_ms = None
        elif rejected:
            # The record may have expired, and a clock correction could reopen the window.
            self._retry.limit(0)
        return rejected
