"""Lets the single strong writes that a node receives in one event loop iteration share a batch.

The node then chooses their primaries, tracks them and reports their outcomes once for all of them. The batch is
submitted at the end of the iteration. Its writes join the rounds and messages that are waiting to start then, or else
start in the next iteration.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from kvstore.cluster.coordination.driver import OnOutcome, ProtocolContext
from kvstore.cluster.coordination.forwarding.forwarder import DEADLINE_SPREAD_SHARE
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.write_path.batch import ChangeBatch, RunningWrites


class SharedBatch:
    """Collects consecutive writes that have the same quorum size and nearly the same deadline."""

    def __init__(
        self,
        context: ProtocolContext,
        track: Callable[[ChangeBatch], RunningWrites],
        submit: Callable[[ChangeBatch, Sequence[int]], None],
    ) -> None:
        self._ticks = context.ticks
        self._now_s = context.clock.monotonic_s
        self._track = track
        self._submit = submit
        self.batch: ChangeBatch | None = None
        """The batch that has not been submitted yet. Any other write must call flush() first, to stay behind it."""
        self._latest_deadline_s = 0.0
        self._changes: list[tuple[bytes, Any]] = []
        self._callbacks: dict[int, OnOutcome] = {}
        self._running: RunningWrites

    def add(self, key: bytes, change: PutChange, needed: int, timeout_s: float, on_outcome: OnOutcome) -> None:
        """Add a write, which counts as running from now on. `on_outcome` gets its outcome or an exception once."""
        deadline_s = self._now_s() + timeout_s
        batch = self.batch
        if batch is None or batch.needed != needed or not batch.deadline_s <= deadline_s <= self._latest_deadline_s:
            self.flush()
            self._latest_deadline_s = deadline_s + timeout_s * DEADLINE_SPREAD_SHARE
            self._changes, self._callbacks = [], {}
            on_outcomes = partial(_report_each, self._callbacks)
            self.batch = ChangeBatch(self._changes, needed, deadline_s, on_outcomes, is_gathered=True)
            self._running = self._track(self.batch)
            self._ticks.add_batch(self.flush, is_first=True)
        self._callbacks[len(self._changes)] = on_outcome
        self._changes.append((key, change))
        self._running.unfinished += 1

    def flush(self) -> None:
        """Submit the collected writes now."""
        while (batch := self.batch) is not None:  # An immediate outcome can make its caller add another write.
            self.batch, unanswered = None, self._callbacks
            self._changes, self._callbacks = [], {}
            try:
                self._submit(batch, range(len(batch.changes)))
            except Exception as error:  # The callers have returned, and no timer watches a write that has not started.
                batch.on_outcomes([(index, error) for index in unanswered])


def _report_each(unanswered: dict[int, OnOutcome], outcomes: Sequence[tuple[int, Any]]) -> None:
    for index, outcome in outcomes:
        if index in unanswered:
            call_safely(unanswered.pop(index), outcome)
