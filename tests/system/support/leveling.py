"""Decides whether a series of resource measurements has leveled off.

The first third of the series is ignored, because caches and logs are still filling up. The median
of the last third is then compared with the median of the middle third. Medians are not affected by
short peaks, such as the additional disk space that a compaction needs."""

import dataclasses
import statistics

SAMPLES_MIN = 15


@dataclasses.dataclass(frozen=True)
class Tolerance:
    """The permitted growth, which is `absolute` plus `relative` times the earlier median."""

    absolute: float
    relative: float


@dataclasses.dataclass(frozen=True)
class Trend:
    # The medians of the middle third and of the last third of the series.
    earlier: float
    later: float
    # The highest value of `later` at which the series has leveled off.
    limit: float

    @property
    def has_leveled_off(self):
        return self.later <= self.limit


def trend(samples, tolerance):
    """Returns the Trend of the samples. Raises ValueError if there are fewer than SAMPLES_MIN."""
    if len(samples) < SAMPLES_MIN:
        raise ValueError(f"a trend requires {SAMPLES_MIN} samples, but there are {len(samples)}")
    third = len(samples) // 3
    earlier = statistics.median(samples[-2 * third:-third])
    return Trend(earlier, statistics.median(samples[-third:]),
                 earlier * (1 + tolerance.relative) + tolerance.absolute)
