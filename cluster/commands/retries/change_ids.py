"""Remembers the outcomes of weak and eventual increments and appends by their `change_id`, so that none counts twice.

An idempotency record would need a quorum, so the outcomes are kept only in this node's memory. A retry with an id that
is not there is applied only if the node is certain that no earlier attempt was stored.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

from msgspec import Struct

from kvstore.cluster.commands.command import Command, OnOutcome
from kvstore.cluster.commands.retries.refusals import Reason, RetryRefused
from kvstore.cluster.model.outbox import OutboxFull
from kvstore.cluster.model.requests import NodeOverloaded, NoDiskSpace, ReplicasUnavailable
from kvstore.cluster.runtime.tasks import await_callback, set_result_once

RETENTION_S = 60.0
IDS_MAX = 100_000
"""This many ids take about 60 MB."""
TRANSIT_S = 1.0
"""How long a retry may have travelled since the client computed its `retry_after_ms`."""
TEMPORARY_REJECTIONS = (NodeOverloaded, NoDiskSpace, OutboxFull, ReplicasUnavailable)
"""The outcomes that are forgotten at once, so that a retry can succeed."""


class RememberedChange(Struct, gc=False):
    """The state of one id. `waiters` is None once the outcome is known."""

    started_s: float
    waiters: list[OnOutcome] | None
    outcome: Any = None

    def wait(self, on_outcome: OnOutcome) -> None:
        if self.waiters is None:
            on_outcome(self.outcome)
        else:
            self.waiters.append(on_outcome)


class ChangeIds:
    """The changes that this node has recently started."""

    def __init__(self) -> None:
        self._now_s = asyncio.get_running_loop().time
        self._changes: OrderedDict[Hashable, RememberedChange] = OrderedDict()
        self._complete_since_s = self._now_s()

    async def run_once(self, command: Command, begin: Callable[[OnOutcome], None]) -> Any:
        """Return the outcome of an earlier attempt, or else start the change. Raises RetryRefused if unsure."""
        (key, operation), change_id = command.operations[0], command.change_id
        assert change_id is not None
        name = hash((key, type(operation.action))), change_id.text  # The hash bounds the memory for a long key.
        if (earlier := self._changes.get(name)) is not None:
            command.is_replay = True
            return await await_callback(earlier.wait)
        if change_id.retry_after_s is not None:
            first_attempt_s = command.started_s - change_id.retry_after_s - TRANSIT_S
            if not change_id.is_same_node or first_attempt_s <= self._complete_since_s:
                raise RetryRefused(Reason.CHANGE_UNKNOWN)
        outcome: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        finish = self.add(name, partial(set_result_once, outcome))
        try:
            begin(finish)
        except Exception as error:
            finish(error)
        return await outcome

    def add(self, name: Hashable, on_outcome: OnOutcome) -> OnOutcome:
        """Remember that a change is running, and return the callback that must get its outcome."""
        changes, now_s, waiters = self._changes, self._now_s(), [on_outcome]
        change = changes[name] = RememberedChange(now_s, waiters)
        while len(changes) > IDS_MAX or next(iter(changes.values())).started_s < now_s - RETENTION_S:
            self._complete_since_s = changes.popitem(last=False)[1].started_s

        def finish(outcome: Any) -> None:
            change.outcome, change.waiters = outcome, None
            if isinstance(outcome, TEMPORARY_REJECTIONS) and changes.get(name) is change:
                del changes[name]
            while waiters:
                waiters.pop(0)(outcome)

        return finish
