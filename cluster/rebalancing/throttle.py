"""Limits the rate of rebalancing to the configured bandwidth, and slows it further the busier clients keep the node.

Rebalancing works in small batches of rows, called steps, and pauses after each. The time that a step spends waiting for
other nodes is subtracted from its pause. Otherwise a busy cluster would stall the very membership change that would
relieve it.

The limits for a busy node apply in proportion to its load (runtime/traffic.py). With a tenth of that traffic, for
example, the steps are ten times as large and ten times as many rows may move per second.
"""

import asyncio
from typing import NamedTuple

from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.traffic import TrafficMeter

BYTES_PER_S = 32 << 20
"""The default limit for the bytes per second that one node receives during rebalancing."""
BUSY_ROWS_PER_S = 2_400
"""The rows per second that rebalancing may move in one replica set while the node is fully busy.

This rate uses about a quarter of a core. It is scaled up if the configured bandwidth is above BYTES_PER_S.
"""
STEP_ROWS = 1_000
"""The maximum number of rows that rebalancing handles in one batch.

Batches are this large while no client is active.
"""
BUSY_STEP_ROWS = 32
"""The usual number of rows that rebalancing handles in one batch while the node is fully busy.

A batch blocks the event loops and disks of the nodes involved. A batch of this size takes about as long as one write.
"""
QUICK_STEP_S = 0.5
"""Batches that were made smaller after a failure grow again while they take less time than this."""
ONE_STEP_LOAD = 0.25
"""From this load on, a node copies one block at a time. One block is then enough to reach the permitted rate."""


class Step(NamedTuple):
    """One batch of rebalancing work."""

    rows: int
    """The maximum number of rows that the batch may handle."""
    started_s: float


class Throttle:
    """Sets the number of rows in each batch that this node handles during rebalancing, and the pause after it."""

    def __init__(self, clock: Clock, traffic: TrafficMeter, bytes_per_s: int) -> None:
        self._now_s = clock.monotonic_s
        self.bytes_per_s = bytes_per_s
        self._traffic = traffic
        self._paused_until_s = float("-inf")
        """The time at which the work done so far is within the rate limits. Concurrent steps share these limits."""
        self._step_duration_s = 0.0
        self._rows_max: float = STEP_ROWS
        self.share = 1.0
        """This node's fraction of the row rate that rebalancing may use.

        It is below 1 if other nodes move rows at the same time.
        """

    @property
    def _busy_rows_per_s(self) -> float:
        return BUSY_ROWS_PER_S * self.share * max(1, self.bytes_per_s / BYTES_PER_S)

    @property
    def is_busy(self) -> bool:
        """True if this node has so much client traffic that it should run only one batch at a time."""
        return self._traffic.load() >= ONE_STEP_LOAD

    def begin_step(self) -> Step:
        """Start one batch of rebalancing work.

        If recent batches were slow, this one may be larger, because client requests then hardly notice the extra delay.
        """
        load = self._traffic.load()
        busy_rows = max(BUSY_STEP_ROWS, self._step_duration_s * self._busy_rows_per_s / 2)
        return Step(int(min(busy_rows / load, self._rows_max) if load else self._rows_max), self._now_s())

    def note_failed_step(self) -> None:
        """Make the next batches smaller. A replica with a slow disk could otherwise time out on every attempt."""
        self._rows_max = min(max(self._rows_max / 2, BUSY_STEP_ROWS), STEP_ROWS)

    async def end_step(self, step: Step, rows: int, size_bytes: int = 0) -> None:
        """Finish a batch of rebalancing work of `rows` and `size_bytes`, and sleep as the rate limits require."""
        now_s = self._now_s()
        took_s = now_s - step.started_s
        self._step_duration_s = min(took_s, 1.5 * self._step_duration_s + 0.001)  # limits the effect of one slow step
        if took_s < QUICK_STEP_S:
            self._rows_max = min(1.25 * self._rows_max, STEP_ROWS)
        due_s = max(size_bytes / self.bytes_per_s, self._traffic.load() * rows / self._busy_rows_per_s)
        self._paused_until_s = max(self._paused_until_s, step.started_s) + due_s
        await asyncio.sleep(max(self._paused_until_s - now_s, 0) if due_s else 0)
