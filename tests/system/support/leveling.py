"""Decides whether a series of resource measurements has leveled off.

The first third of the series is ignored, because caches and logs are still filling up. The rest is
divided into consecutive windows. The *level* of a window is its 10th percentile, because a leak
raises even the lowest samples, whereas temporary usage does not. Examples of temporary usage are
the output of a compaction and the connections of a snapshot transfer.

Growth alone does not prove a leak. For example, the allocator retains the memory of the largest
burst so far, so the level of a correct process occasionally rises in a single step. A leak raises
the level repeatedly. The largest rise between two windows is therefore checked separately, which
allows a much lower limit for the remaining growth."""

import dataclasses
import itertools
import math

WINDOWS = 6
SAMPLES_MIN = 45


@dataclasses.dataclass(frozen=True)
class Limits:
    """Absolute limits, in the unit of the samples. They do not depend on the duration, so a longer
    series reveals a slower leak."""

    # The growth from the first level to the last, excluding the largest rise.
    drift: float = math.inf
    # The growth from the first level to the last.
    growth: float = math.inf
    # The highest level, for a resource that has a known bound.
    ceiling: float = math.inf


@dataclasses.dataclass(frozen=True)
class Trend:
    levels: list

    @property
    def growth(self):
        return self.levels[-1] - self.levels[0]

    @property
    def drift(self):
        rises = (later - earlier for earlier, later in itertools.pairwise(self.levels))
        return self.growth - max(0, *rises)

    def is_within(self, limits):
        return (self.drift <= limits.drift and self.growth <= limits.growth
                and max(self.levels) <= limits.ceiling)


def trend(samples):
    """Returns the Trend of the samples. Raises ValueError if there are fewer than SAMPLES_MIN."""
    if len(samples) < SAMPLES_MIN:
        raise ValueError(f"a trend requires {SAMPLES_MIN} samples, but there are {len(samples)}")
    warm = samples[len(samples) // 3:]
    bounds = [len(warm) * number // WINDOWS for number in range(WINDOWS + 1)]
    return Trend([sorted(warm[start:end])[(end - start) // 10]
                  for start, end in itertools.pairwise(bounds)])
