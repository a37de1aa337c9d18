"""Remembers the outcomes of weak and eventual increments and appends by their `change_id`, so that none counts twice.

An idempotency record would need a quorum, so the outcomes are kept only in this node's memory. A retry with an id that
is not there is applied only if the node is certain that no earlier attempt was stored.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from typing import Any

from msgspec import Struct

from kvstore.cluster.commands.command import ChangeId, Command
from kvstore.cluster.commands.retries.refusals import Reason, RetryRefused
from kvstore.cluster.model.outbox import OutboxFull
from kvstore.cluster.model.requests import NodeOverloaded, NoDiskSpace, ReplicasUnavailable, Unknown

RETENTION_S = 60.0
IDS_MAX = 100_000
"""This many ids take about 60 MB."""
TRANSIT_S = 1.0
"""How long a retry may have travelled since the client computed its `retry_after_ms`."""
TEMPORARY_REJECTIONS = (NodeOverloaded, NoDiskSpace, OutboxFull, ReplicasUnavailable)
"""The outcomes that are forgotten at once, so that a retry can succeed."""


class _Change(Struct, gc=False):
    started_s: float
    running: asyncio.Future[None] | None = None
    outcome: Any = Unknown(1, 0, (), None)
    """The outcome stays unknown if the first attempt raises an exception or is cancelled."""


class ChangeIds:
    """The changes that this node has recently started."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._changes: OrderedDict[Hashable, _Change] = OrderedDict()
        self._complete_since_s = self._loop.time()

    async def run_once(self, command: Command, change_id: ChangeId, write: Callable[[Command], Awaitable[Any]]) -> Any:
        """Return the outcome of an earlier attempt, or else that of `write`. Raises RetryRefused if unsure."""
        key, operation = command.operations[0]
        name = hash((key, type(operation.action))), change_id.text  # The hash bounds the memory for a long key.
        if (earlier := self._changes.get(name)) is not None:
            command.is_replay = True
            if earlier.running is not None:
                await asyncio.shield(earlier.running)
            return earlier.outcome
        if change_id.retry_after_s is not None:
            first_attempt_s = command.started_s - change_id.retry_after_s - TRANSIT_S
            if not change_id.is_same_node or first_attempt_s <= self._complete_since_s:
                raise RetryRefused(Reason.CHANGE_UNKNOWN)
        change = self.add(name)
        change.running = running = self._loop.create_future()
        try:
            change.outcome = await write(command)
        finally:
            change.running = None
            running.set_result(None)
        if isinstance(change.outcome, TEMPORARY_REJECTIONS) and self._changes.get(name) is change:
            del self._changes[name]
        return change.outcome

    def add(self, name: Hashable) -> _Change:
        changes, now_s = self._changes, self._loop.time()
        change = changes[name] = _Change(now_s)
        while len(changes) > IDS_MAX or next(iter(changes.values())).started_s < now_s - RETENTION_S:
            self._complete_since_s = changes.popitem(last=False)[1].started_s
        return change
