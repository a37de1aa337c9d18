"""The profiles of a load test: how many users there are after which share of its time. Pure.

A profile gets the share of the time that has passed, 0 to 1, and the number of users at its peak (`--users`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

Profile = Callable[[float, int], int]

STEPS = 5
SPIKE_FROM = 0.4
SPIKE_TO = 0.6
BASE_FRACTION = 0.2
"""Of the peak, before and after a spike."""
RAMP_FRACTION = 0.1
"""Of a soak's time, until all users are there."""


def steps(progress: float, peak: int) -> int:
    """As many users more at each of five equal steps: at which load do latencies begin to rise?"""
    step = min(int(progress * STEPS) + 1, STEPS)
    return max(1, round(peak * step / STEPS))


def spike(progress: float, peak: int) -> int:
    """A fifth of the users, all of them at once in the middle fifth, and a fifth again: does it recover?"""
    return peak if SPIKE_FROM <= progress < SPIKE_TO else max(1, round(peak * BASE_FRACTION))


def soak(progress: float, peak: int) -> int:
    """All users for the whole time, after a short ramp in ten parts: does anything grow or wear out?"""
    tenths = min(int(progress / RAMP_FRACTION * 10) + 1, 10)
    return max(1, round(peak * tenths / 10))


PROFILES: Mapping[str, Profile] = {"steps": steps, "spike": spike, "soak": soak, "chaos": soak}
"""In `chaos` nodes are killed meanwhile."""
