"""The search for the highest rate that a store sustains within its limits.

The rate doubles until it misses the limits, and a bisection then narrows the gap. A pause of the machine can spoil a
step, but cannot make one pass. A rate therefore holds if one step held, and is too high only after several misses.

The consistency check uses processor time in bursts, which would decide the p99. It runs only after the search.
"""

import math
from collections import Counter
from collections.abc import Sequence

from kvstore.loadtest.steps import Capacity, Step

FIRST_RATE = 100
LOWEST_RATE = 10
"""Below this, a step has too few requests for a p99."""
PRECISION = 1.06
"""The search ends when the lowest rate that missed is at most this factor above the highest rate that held."""
MISSES = 2
FINAL_MISSES = 3
"""The rate that ends the search gets one more step, in case two pauses in a row have misled the bisection."""
STEPS_PLANNED = 24
"""A search for some thousand requests a second needs about 20 steps, with its warm-up and repeated steps."""
STEP_S_MIN = 1.5
REQUESTS_MIN = 2000
"""In a step with fewer requests, at most 20 slow ones decide the p99. Its miss does not end the doubling."""
CHECK_S_MAX = 15.0
"""The time that is reserved for the consistency check: a third each for its start, its requests and its analysis."""


def check_seconds(total_s: float) -> float:
    """Return the part of a run's time that the search leaves to the consistency check."""
    return min(total_s / 3, CHECK_S_MAX)


def step_seconds(total_s: float) -> float:
    return min(total_s / 2, max(STEP_S_MIN, total_s / STEPS_PLANNED))


def next_rate(steps: Sequence[Step]) -> float | None:
    """Return the rate to offer after these steps, or None if the search has ended."""
    if _may_double_after_miss(steps):
        return 2 * (steps[-1].offered_rate or 0)
    held = _highest_held(steps)
    misses = Counter(step.offered_rate or 0 for step in steps if (step.offered_rate or 0) > held)
    if not misses:
        return 2 * held or FIRST_RATE
    missed = min(misses)
    if misses[missed] < MISSES:
        return missed
    between = round(math.sqrt(held * missed) if held else missed / 2)
    if missed > PRECISION * held and max(held, LOWEST_RATE) < between < missed:
        return between
    return missed if misses[missed] < FINAL_MISSES else None


def capacity_of(steps: Sequence[Step], p99_limit_ms: float) -> Capacity:
    """Return the highest rate that held, and what kept the search from a higher one."""
    held = _highest_held(steps)
    above = [step for step in steps if (step.offered_rate or 0) > held]
    lowest = min((step.offered_rate or 0 for step in above), default=0)
    nearest = [step for step in above if step.offered_rate == lowest]
    if 2 * sum(not step.generator_kept_up for step in nearest) > len(nearest):
        return Capacity(held, p99_limit_ms, "generator")
    has_ended = next_rate(steps) is None or 0 < lowest <= PRECISION * held
    return Capacity(held, p99_limit_ms, "store" if has_ended else "time")


def _may_double_after_miss(steps: Sequence[Step]) -> bool:
    """Return whether the last step tried a new highest rate, achieved it, and had too few requests to rule it out."""
    if not steps:
        return False
    *earlier, last = steps
    is_highest = all((step.offered_rate or 0) < (last.offered_rate or 0) for step in earlier)
    return is_highest and bool(last.missed) and "rate" not in last.missed and last.requests < REQUESTS_MIN


def _highest_held(steps: Sequence[Step]) -> float:
    return max((step.offered_rate or 0 for step in steps if not step.missed), default=0)
