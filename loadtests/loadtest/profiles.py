"""The load profiles, which set the number of simulated users over the course of a load test.

A profile is a pure function. It takes the elapsed fraction of the test, from 0 to 1, and the peak number of users
(`--users`), and returns the current number of users.
"""

from collections.abc import Callable, Mapping

Profile = Callable[[float, int], int]

DEFAULT_USERS = 60
"""The peak number of users if none is given."""
LEVELS = "levels"
"""The name of the profile that compares the consistency levels. It does not use Locust."""
CAPACITY = "capacity"
"""The name of the profile that searches for the highest rate that holds. It has no fixed shape."""
STEPS = 5
SPIKE_FROM = 0.4
SPIKE_TO = 0.6
BASE_FRACTION = 0.2
"""The number of users before and after a spike, as a fraction of the peak."""
RAMP_FRACTION = 0.1
"""The fraction of a soak test during which the number of users rises to the peak."""


def steps(progress: float, peak: int) -> int:
    """Raise the number of users in five equal steps, to show at which load the latencies start to rise."""
    step = min(int(progress * STEPS) + 1, STEPS)
    return max(1, round(peak * step / STEPS))


def spike(progress: float, peak: int) -> int:
    """Run a fifth of the users, with a jump to all users in the middle, to show whether the cluster recovers."""
    return peak if SPIKE_FROM <= progress < SPIKE_TO else max(1, round(peak * BASE_FRACTION))


def soak(progress: float, peak: int) -> int:
    """Ramp up in ten short steps and then run all users, to reveal leaks and gradual slowdowns."""
    tenths = min(int(progress / RAMP_FRACTION * 10) + 1, 10)
    return max(1, round(peak * tenths / 10))


def rate_periods(profile: str) -> list[tuple[float, float]]:
    """Return a profile's shape for --rate: each period's fraction of the peak rate, and its fraction of the time."""
    if profile == "steps":
        return [(step / STEPS, 1 / STEPS) for step in range(1, STEPS + 1)]
    if profile == "spike":
        return [(BASE_FRACTION, SPIKE_FROM), (1, SPIKE_TO - SPIKE_FROM), (BASE_FRACTION, 1 - SPIKE_TO)]
    return [(1, 1)]


PROFILES: Mapping[str, Profile] = {"steps": steps, "spike": spike, "soak": soak, "chaos": soak}
"""The profiles by name. `chaos` has the same load as `soak`, and locust_run.py also kills nodes during it."""
