"""Prepared ballots: promises given with the last accept, so that the next write needs one round trip.

CASPaxos section 2.2.1 calls it the one-round-trip optimisation. It is safe under three conditions, all kept here
or by the caller: a prepared ballot is taken out before it is used, so it is used once; it is put in only by an
accept whose next ballot a majority promised, or by a prepare whose ballot no accept has borne; and one proposer works
on a key at a time (coordination/writing/primary.py).

It is worth using only while this node's own replica still shows that promise and that record. A replica that moved
on says that somebody else was here: an accept would be refused, and with it the outcome would become unknown. Nor
while it shows other fences: those came from a replica that was told more (acceptor.py, 5), past all promises, so that
whoever was promised a ballot before may not have been told of them. Only a round of its own makes that sure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import NamedTuple

from kvstore.storage.ballot import NONE
from kvstore.storage.fences import fences_digest
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.request_log import RequestLog, request_log_digest

PREPARED_MS_MAX = 60_000
"""How old a prepared ballot may be used: a version's time, which people and weak writes see, is its ballot's."""
PREPARED_MAX = 131_072
"""Keys with a prepared ballot: as many as the cache holds small records of. About 250 bytes each, so 32 MB; a key that
falls out pays one more round trip."""
EVICTION_BATCH = 1_024
"""So many fall out together."""


class PreparedBallot(NamedTuple):
    """The ballot, and the record that a majority held when they promised it."""

    ballot: int
    base: Record | None
    watermark: int = NONE
    """If there is no record: the ballot up to which the key may have been deleted and purged."""


RecordSummary = tuple[int, int, int]
"""Identifies the record that a replica held when it promised: its ballot, the digest of its request log, the floor."""


def summary_of(record: Record | None, watermark: int) -> RecordSummary:
    """Return the summary of a record that has no fences."""
    return (NONE, 0, watermark) if record is None else (record.ballot, request_log_digest(record.requests), NONE)


def prepared_from(ballot: int, own: ReplicaState | None, summaries: Iterable[RecordSummary]) -> PreparedBallot | None:
    """Return the prepared ballot if the majority that promised it holds the same record as this node's replica.

    The replicas then need not send their values. Return None if any of them holds something else.
    """
    if own is None or (own.record is not None and own.record.fences is not None):
        return None
    own_ballot, own_log, _ = summary_of(own.record, NONE)
    highest_watermark = NONE
    for held_ballot, held_log, watermark in summaries:
        if held_ballot != own_ballot or held_log != own_log:
            return None
        highest_watermark = max(highest_watermark, watermark)
    return PreparedBallot(ballot, own.record, highest_watermark)


class PreparedBallots:
    """Key -> Prepared, bounded; the oldest falls out first."""

    def __init__(
        self, own_state: Callable[[bytes], ReplicaState | None], expired_up_to: Callable[[], int] = lambda: NONE
    ) -> None:
        """own_state(key): what this node's replica holds, as far as it is in memory.

        expired_up_to(): the time of a ballot up to this one is no longer near enough to now to be a version's.
        """
        self.own_state = own_state
        self.expired_up_to = expired_up_to
        self._ballots: dict[bytes, tuple[int, int, int, RequestLog | None]] = {}
        """For each key: the prepared ballot, and the ballot, the digest of the fences and the request log of its base.
        A key without a record has its floor in place of the digest."""

    def put(self, key: bytes, ballot: int, base: Record | None, watermark: int = NONE) -> None:
        """Remembers that a majority has `base` and promised `ballot`."""
        if len(self._ballots) >= PREPARED_MAX:
            for oldest in list(islice(self._ballots, EVICTION_BATCH)):  # one by one, the search for it grows each time
                del self._ballots[oldest]
        if base is None:
            self._ballots[key] = (ballot, NONE, watermark, None)
        else:
            self._ballots[key] = (ballot, base.ballot, fences_digest(base.fences), base.requests)

    def take(self, key: bytes, expired_up_to: int | None = None) -> PreparedBallot | None:
        """The prepared ballot, gone from here; None if there is none or it is not worth trying.

        expired_up_to: what that has just said, from those who take many.
        """
        entry = self._ballots.pop(key, None)
        if entry is None or entry[0] <= (self.expired_up_to() if expired_up_to is None else expired_up_to):
            return None
        state = self.own_state(key)
        if state is None:
            return None
        if (record := state.record) is None:
            return PreparedBallot(entry[0], None, entry[2]) if (state.promised, NONE) == entry[:2] else None
        if (state.promised, record.ballot, fences_digest(record.fences), record.requests) != entry:
            return None
        return PreparedBallot(entry[0], record)

    def clear(self) -> None:
        """Forgets all, as a change of epoch demands."""
        self._ballots.clear()
