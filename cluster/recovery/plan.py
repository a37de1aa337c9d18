"""Findings: what a recovering replica makes of what the others list. Pure.

The witnesses are the replicas that promised the round's ballot for the whole partition, so that nothing older is
accepted there any more. Where they all hold a key under one ballot, with the same fences, that record is settled. Where
they don't, it takes a round of the key's own. (A fence that only one of them was told may have been on a majority all
the same, with this replica as the other half.) Where none holds it, a floor says that it is deleted for good, or it was
never settled.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvstore.cluster.protocol.rebalancing_messages import ListPartitionReply
from kvstore.cluster.protocol.repair_messages import InventoryReply
from kvstore.cluster.replica.hash_trees import RowPosition, position_of
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary


class RecordIdentity(NamedTuple):
    """What one replica holds of a key."""

    ballot: int
    fences: int = 0
    """What stands for them; see Row."""
    requests: int = 0


_ABSENT = RecordIdentity(NONE)


@dataclass(slots=True)
class RecoveryPlan:
    """What has to be done about a stretch of keys."""

    to_fetch: dict[bytes, int] = field(default_factory=dict)
    """Settled, and newer than here, or with other fences: key -> the ballot that all witnesses hold it under."""
    to_resolve: list[bytes] = field(default_factory=list)
    """The witnesses differ."""
    to_drop: list[bytes] = field(default_factory=list)
    """Only here, and a floor covers it: deleted for good."""
    to_keep: list[bytes] = field(default_factory=list)
    """Only here, and true: no majority holds it, but it was accepted."""


def common_end(pages: Iterable[InventoryReply | ListPartitionReply]) -> RowPosition | None:
    """Up to where all pages tell everything; None when nobody has more."""
    return min((position_of(page.rows[-1]) for page in pages if not page.complete and page.rows), default=None)


def plan_recovery(
    sources: Sequence[Mapping[bytes, RecordIdentity]], own: Mapping[bytes, RecordIdentity], watermark: int
) -> RecoveryPlan:
    """What to do about the keys of one stretch.

    witnesses: for each of them, what it holds by key. own: the same of this replica, from before it was barred. floor:
    the highest that any witness told.
    """
    plan = RecoveryPlan()
    for key in sorted({key for records in (*sources, own) for key in records}):
        seen = {records.get(key, _ABSENT) for records in sources}
        local = own.get(key, _ABSENT)
        if len(seen) > 1:
            plan.to_resolve.append(key)
        elif (agreed := seen.pop()).ballot == NONE:
            (plan.to_drop if local.ballot <= watermark else plan.to_keep).append(key)
        elif agreed.ballot >= local.ballot and agreed != local:
            plan.to_fetch[key] = agreed.ballot
    return plan


def record_identities(rows: Sequence[RowSummary], end: RowPosition | None) -> dict[bytes, RecordIdentity]:
    """What the rows with a record say, by key, up to that place."""
    return {
        row.key: RecordIdentity(row.ballot, row.fences, row.requests)
        for row in rows
        if row.ballot != NONE and (end is None or position_of(row) <= end)
    }
