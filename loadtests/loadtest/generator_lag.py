"""Notices when the load generator is the bottleneck.

A busy or starved process runs its timers late, and sees its responses late by as much. That shows both a saturated core
and a machine that other programs keep busy, whereas Locust's own warning covers only the first.
"""

import time

import gevent

from kvstore.loadtest.steps import ADD_GENERATORS

TICK_S = 0.05
LAG_S_MAX = 0.01
"""A second counts as slow if the timers are later than this on average, which is several times a local request."""
SLOW_SECONDS_MIN = 3
SLOW_SHARE_MIN = 0.1
"""Starting the users makes a few seconds slow, so a warning needs more than that."""


class LagMeter:
    """Counts the seconds in which a process generated load, and those in which it was behind."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.slow_seconds = 0.0

    def run(self) -> None:
        """Measure until the greenlet is killed."""
        while True:
            began_s, ticks = time.monotonic(), 0
            while (took_s := time.monotonic() - began_s) < 1:
                gevent.sleep(TICK_S)
                ticks += 1
            self.seconds += took_s
            self.slow_seconds += took_s if took_s / ticks - TICK_S > LAG_S_MAX else 0


def bottleneck_warning(seconds: float, slow_seconds: float) -> str | None:
    if slow_seconds < max(SLOW_SECONDS_MIN, SLOW_SHARE_MIN * seconds):
        return None
    return (
        f"The load generator was the bottleneck for {slow_seconds:.0f} of {seconds:.0f} s, so the latencies are too "
        f"high and the rate is too low. {ADD_GENERATORS}"
    )
