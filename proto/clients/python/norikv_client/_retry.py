"""The state that a call or a stream keeps across its attempts."""

import math
import random

from grpc import StatusCode

from . import _clock
from ._errors import Error, UnavailableError

_MIN_BACKOFF = 0.02
MAX_BACKOFF = 1.0


class Retry:
    """The deadline, the backoff and the failures of one call. Most calls succeed at once, so the
    attributes that only failures change have class-level defaults."""

    # The failure to report when the deadline has passed.
    error: Error | None = None
    # The number of attempts that were canceled because of silence.
    silences = 0
    # Whether any attempt used a connection on which a gateway has responded.
    reached_gateway = False
    # The endpoints at which attempts failed, and the subset that failed without a timeout.
    tried: frozenset[str] = frozenset()
    refused: frozenset[str] = frozenset()
    # If set, an attempt that times out without any message on its connection causes a failover.
    urgent = False
    # Set once an urgent attempt has timed out without a result. The pipeline may be delayed by
    # large results or by a backlog of calls, which a unary call does not wait for.
    unary = False
    # An attempt that starts before this time is not shortened to meet the deadline.
    complete_attempts_until = -math.inf
    _backoff = _MIN_BACKOFF
    _retried_at = -math.inf

    def __init__(self, timeout: float, attempt_timeout: float) -> None:
        self.deadline = _clock.now() + timeout
        self.attempt_timeout = attempt_timeout

    def remaining(self) -> float:
        return self.deadline - _clock.now()

    def limit(self, timeout: float) -> None:
        """Ends the retries after at most `timeout` more seconds."""
        self.deadline = min(self.deadline, _clock.now() + timeout)

    def next_timeout(self) -> float:
        """Returns the timeout of an attempt that starts now."""
        now = _clock.now()
        if now < self.complete_attempts_until:
            return self.attempt_timeout
        return min(self.attempt_timeout, self.deadline - now)

    def next_delay(self) -> float:
        """Returns the time to wait before the next attempt, or until the deadline."""
        delay = random.uniform(self._backoff / 2, self._backoff)
        self._backoff = min(2 * self._backoff, MAX_BACKOFF)
        self._retried_at = _clock.now() + delay
        return max(min(delay, self.remaining()), 0)

    def record_failure(self, error: Error) -> None:
        # An attempt that the deadline cut short says less about the cause than the previous one.
        if self.error is None or error.code != StatusCode.DEADLINE_EXCEEDED or self.remaining() > 0:
            self.error = error

    def record_progress(self) -> None:
        """Forgets the earlier failures of a stream that works again."""
        # A stream that fails soon after each success must still back off.
        if _clock.now() - self._retried_at > MAX_BACKOFF:
            self._backoff = _MIN_BACKOFF
        self.silences = 0

    def timeout_error(self) -> UnavailableError:
        if self.error is None:
            return UnavailableError(StatusCode.DEADLINE_EXCEEDED, "the timeout has expired")
        return UnavailableError(self.error.code, self.error.message)
