"""Remembers the outcomes of weak and eventual increments and appends by their `change_id`, so that none counts twice.

An idempotency record would need a quorum, so the outcomes are kept only in this node's memory. A retry with an id that
is not there is applied only if the node is certain that no earlier attempt was stored.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from time import monotonic
from typing import Any

from msgspec import Struct

from kvstore.cluster.model.outbox import OutboxFull
from kvstore.cluster.model.requests import NodeOverloaded, NoDiskSpace, ReplicasUnavailable
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.responses.problems import Problem

RETENTION_S = 60.0
IDS_MAX = 100_000
"""This many ids take about 60 MB."""
TRANSIT_S = 1.0
"""How long a retry may have travelled since the client computed its `retry_after_ms`."""
TEMPORARY_REJECTIONS = (NodeOverloaded, NoDiskSpace, OutboxFull, ReplicasUnavailable)
"""The outcomes that are forgotten at once, so that a retry can succeed."""

OnOutcome = Callable[[Any], None]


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
    """The changes that this node has recently started. `address` is its advertised HTTP address."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._changes: OrderedDict[Hashable, RememberedChange] = OrderedDict()
        self._complete_since_s = monotonic()

    def find(self, name: Hashable, params: QueryParams, now_s: float) -> RememberedChange | None:
        """Return the earlier attempt of a change, or None if the change may be applied. Raises Problem if unsure."""
        found = self._changes.get(name)
        if found is None and params.retry_after_ms is not None:
            first_attempt_s = now_s - params.retry_after_ms / 1000 - TRANSIT_S
            if params.retry_at != self._address or first_attempt_s <= self._complete_since_s:
                detail = (
                    "Outcome unknown: an earlier attempt of this change may have been stored, either by another node "
                    "or before this node's oldest remembered change_id. This retry was not applied."
                )
                raise Problem("outcome-unknown", detail, outcome="unknown")
        return found

    def add(self, name: Hashable, on_outcome: OnOutcome) -> OnOutcome:
        """Remember that a change is running, and return the callback that must get its outcome."""
        changes, now_s, waiters = self._changes, monotonic(), [on_outcome]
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
