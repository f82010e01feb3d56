"""The clock of all deadlines and leases. It advances while the machine is suspended."""

import functools
import sys
import time
from collections.abc import Callable

now: Callable[[], float]
if sys.platform == "linux":
    now = functools.partial(time.clock_gettime, time.CLOCK_BOOTTIME)
elif sys.platform == "darwin":
    # Unlike time.monotonic, this clock includes the time that macOS spends asleep.
    now = functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC)
else:
    now = time.monotonic
