"""Pure functions that decide what a recovering replica does with each key that the other replicas list.

The sources are the replicas that have promised the recovery ballot for the whole partition, so they accept nothing
older. For each key there are three cases:

- All sources hold the same ballot, fencing tokens and request log. That record is chosen, and can be copied.
- The sources differ, so the key needs a consensus round. This includes a fencing token that only one source has,
  because that source and the recovering replica may have formed a majority.
- No source holds the key. Either its tombstone was purged, as the GC watermark shows, or it was never chosen.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvstore.cluster.protocol.messages.rebalancing import ListPartitionReply
from kvstore.cluster.protocol.messages.repair import InventoryReply
from kvstore.cluster.replica.hash_trees import RowPosition, position_of
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary


class RecordIdentity(NamedTuple):
    """The ballot and digests that show whether two replicas hold the same record for a key."""

    ballot: int
    fences: int = 0
    """The digest of the key's fencing tokens, as in RowSummary."""
    requests: int = 0
    """The digest of the record's request log (the ids of recent writes, kept to detect retries), as in RowSummary."""


_ABSENT = RecordIdentity(NONE)


@dataclass(slots=True)
class RecoveryPlan:
    """The actions that a recovering replica must take for one page of keys."""

    to_fetch: dict[bytes, int] = field(default_factory=dict)
    """The keys to copy from the other replicas, because the local record is missing, older or incomplete.

    Each key maps to the ballot of the record on which those replicas agree.
    """
    to_resolve: list[bytes] = field(default_factory=list)
    """The keys on which the other replicas differ, and which therefore need a consensus round."""
    to_drop: list[bytes] = field(default_factory=list)
    """The keys to remove from the recovering replica, because the others deleted them and purged the tombstones.

    Only this replica holds these keys, and their records are no newer than the GC watermark.
    """
    to_keep: list[bytes] = field(default_factory=list)
    """The keys that only the recovering replica holds, and that are too new to have been deleted and purged elsewhere.

    The replica keeps these records. It accepted them validly, although they never reached a majority.
    """


def common_end(pages: Iterable[InventoryReply | ListPartitionReply]) -> RowPosition | None:
    """Return the scan position that every replica's page of rows has reached, or None if no replica has more rows."""
    return min((position_of(page.rows[-1]) for page in pages if not page.complete and page.rows), default=None)


def plan_recovery(
    sources: Sequence[Mapping[bytes, RecordIdentity]], own: Mapping[bytes, RecordIdentity], watermark: int
) -> RecoveryPlan:
    """Decide for each key of a page whether the recovering replica fetches, resolves, drops or keeps it.

    Args:
        sources: The records of each source replica, by key.
        own: The records that the recovering replica still has from before the recovery, by key.
        watermark: The highest GC watermark of any of the replicas.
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
    """Return, by key, the ballot and digests by which each row's record is compared with other replicas.

    Rows after the scan position `end` are skipped, and so are rows that hold only a Paxos promise and no record.
    """
    return {
        row.key: RecordIdentity(row.ballot, row.fences, row.requests)
        for row in rows
        if row.ballot != NONE and (end is None or position_of(row) <= end)
    }
