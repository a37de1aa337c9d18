"""The recoveries of a run, and the periods in which they suspend the rule that the later write wins."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from tests.simulation.loop import Lifetime


@dataclass
class _Recovery:
    process: Lifetime
    started_s: float
    finished_s: float = inf

    @property
    def ended_s(self) -> float:
        return min(self.finished_s, self.process.killed_s)


class RecoveryHistory:
    """Records when each recovery starts and ends, from the nodes' log messages.

    The injected faults do not show all recoveries, because a new member that starts late also recovers.
    """

    def __init__(self, clock_offset_max_s: float) -> None:
        self._catch_up_s = 3.0 + 4 * clock_offset_max_s
        """The longest time that docs/advanced/mixed-levels.md gives the clocks to catch up with the versions."""
        self._recoveries: list[_Recovery] = []
        self._running: dict[Lifetime, _Recovery] = {}

    def note_log_message(self, process: Lifetime, message: str) -> None:
        if message.startswith("Recovery started"):
            self._running[process] = _Recovery(process, process.loop.time())
            self._recoveries.append(self._running[process])
        elif message.startswith("Recovery finished"):
            self._running.pop(process).finished_s = process.loop.time()

    def may_versions_be_ahead(self, at_s: float) -> bool:
        return any(each.started_s <= at_s < each.ended_s + self._catch_up_s for each in self._recoveries)
