"""Caches the ballots that replicas promised with a key's last accept, so that the next write can skip the prepare.

This is the one-round-trip optimisation of CASPaxos (section 2.2.1). It is safe under three conditions, which this
module and its callers ensure:

- A prepared ballot is removed from the cache before it is used, so it is used only once.
- A ballot is cached only if a majority has promised it and no accept has used it.
- Only one proposer on this node works on a key at a time (coordination/writing/primary.py).

A prepared ballot is used only while this node's own replica still has the same promise and record. Otherwise another
proposer has been active, so the accept would be refused and the write's outcome would be unknown. The fencing tokens
must also be the same. A replica can learn tokens regardless of its promises (rule 5 in acceptor.py), so a proposer with
an earlier promise may not know them, and only a new prepare finds them all.

The ballot becomes the version of the write, so an old ballot would let an earlier weak write supersede it. That weak
write must have been hidden from the primary, on a minority of the replicas. BallotExpiry discards the old ballots
whenever such a write may exist.
"""

from collections.abc import Callable, Iterable
from itertools import islice, takewhile
from math import inf

import msgspec

from kvstore.storage.ballot import NONE
from kvstore.storage.fences import fences_digest
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.request_log import RequestLog, request_log_digest

PREPARED_MS_MAX = 60_000
"""How long a prepared ballot stays usable. The ballot's timestamp becomes the timestamp of the write's version, so it
must not be too old: users see it.
"""
HIDDEN_MS_MAX = 750
"""A write is ordered after every weak write that was acknowledged this long before it. The manual promises a second,
because a version can be a little ahead of its clock.
"""
PREPARED_MAX = 131_072
"""The maximum number of keys for which a prepared ballot is cached.

The number matches how many small records fit in the record cache. Each entry takes about 250 bytes, or 32 MB in total.
The next write of an evicted key needs one more round trip.
"""
EVICTION_BATCH = 1_024
"""The number of entries that are evicted together from the cache of promised ballots. Evicting one at a time is slow,
because a dict has to skip over all deleted entries to find its oldest one.
"""


class PreparedBallot(msgspec.Struct, frozen=True, gc=False):
    """A ballot that a majority has promised, and the record that those replicas held at the time."""

    ballot: int
    base: Record | None
    watermark: int = NONE
    """If the key has no record: the GC watermark, below which the key may have been deleted."""


RecordSummary = tuple[int, int, int]
"""Identifies a replica's record without its value, as (ballot, hash of the request log, GC watermark)."""


def summary_of(record: Record | None, watermark: int) -> RecordSummary:
    """Return the short id that a replica sends in place of its record. The record must have no fencing tokens."""
    return (NONE, 0, watermark) if record is None else (record.ballot, request_log_digest(record.requests), NONE)


def prepared_from(ballot: int, own: ReplicaState | None, summaries: Iterable[RecordSummary]) -> PreparedBallot | None:
    """Return `ballot` with this node's record of the key, if all the replicas that promised it hold that same record.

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


class BallotExpiry:
    """Decides which prepared ballots are too old, from what the members report about their weak writes."""

    def __init__(self, now_s: Callable[[], float], ballot_at_age: Callable[[int], int]) -> None:
        """`now_s` returns the monotonic time, and `ballot_at_age(ms)` the highest ballot that is at least that old."""
        self._now_s = now_s
        self._ballot_at_age = ballot_at_age
        self._settled_s: dict[int, float] = {}
        """For each member, a time such that a majority has each weak write that the member acknowledged before then."""
        self._all_settled_s = -inf
        """A lower bound of all those times."""
        self._expired = NONE

    def set_members(self, node_ids: Iterable[int]) -> None:
        self._settled_s = {node_id: self._settled_s.get(node_id, -inf) for node_id in node_ids}
        self._all_settled_s = min(self._settled_s.values())

    def note_report(self, node_id: int, asked_s: float, longest_wait_ms: int) -> None:
        """Record how long a member's oldest weak write had waited for a majority, at some time after `asked_s`."""
        if node_id in self._settled_s:
            self._expire_if_in_doubt()  # A member reports a write only for a while, even if it stays hidden.
            self._settled_s[node_id] = settled_s = asked_s - longest_wait_ms / 1000
            self._all_settled_s = min(self._all_settled_s, settled_s)

    def expired_up_to(self) -> int:
        """Return the highest ballot that is too old to be used as a version."""
        self._expire_if_in_doubt()
        return max(self._expired, self._ballot_at_age(PREPARED_MS_MAX))

    def _expire_if_in_doubt(self) -> None:
        required_s = self._now_s() - HIDDEN_MS_MAX / 1000
        if self._all_settled_s < required_s:
            self._all_settled_s = min(self._settled_s.values(), default=-inf)
        if self._all_settled_s < required_s:
            self._expired = self._ballot_at_age(HIDDEN_MS_MAX)


class PreparedBallots:
    """Caches one prepared ballot for each key. The oldest is evicted first."""

    def __init__(
        self, own_state: Callable[[bytes], ReplicaState | None], expired_up_to: Callable[[], int] = lambda: NONE
    ) -> None:
        """Create the cache.

        Args:
            own_state: Returns the state of a key on this node's replica, or None if the state is not in memory.
            expired_up_to: Returns the highest ballot that is too old to be used as a version.
        """
        self.own_state = own_state
        self.expired_up_to = expired_up_to
        self._ballots: dict[bytes, tuple[int, int, int, RequestLog | None]] = {}
        """For each key, the promised ballot and three fields that identify the key's record at the time of the promise.

        The three fields are the record's ballot, the hash of its fencing tokens, and its request log. For a key without
        a record, the hash is replaced by the GC watermark.
        """

    def put(self, key: bytes, ballot: int, base: Record | None, watermark: int = NONE) -> None:
        """Record that a majority of the key's replicas holds `base` and has promised `ballot`."""
        if len(self._ballots) >= PREPARED_MAX:
            for oldest in list(islice(self._ballots, EVICTION_BATCH)):
                del self._ballots[oldest]
        if base is None:
            self._ballots[key] = (ballot, NONE, watermark, None)
        else:
            self._ballots[key] = (ballot, base.ballot, fences_digest(base.fences) if base.fences else 0, base.requests)

    def put_back(self, key: bytes, unused: PreparedBallot) -> None:
        self.put(key, unused.ballot, unused.base, unused.watermark)

    def take(self, key: bytes, expired_up_to: int | None = None) -> PreparedBallot | None:
        """Remove and return the prepared ballot for the key, or None if it is missing or out of date.

        A caller that takes many ballots can call expired_up_to() once and pass the result.
        """
        entry = self._ballots.pop(key, None)
        if entry is None or entry[0] <= (self.expired_up_to() if expired_up_to is None else expired_up_to):
            return None
        state = self.own_state(key)
        if state is None:
            return None
        if (record := state.record) is None:
            return PreparedBallot(entry[0], None, entry[2]) if (state.promised, NONE) == entry[:2] else None
        fences = fences_digest(record.fences) if record.fences else 0
        is_current = (state.promised, record.ballot, fences, record.requests) == entry
        return PreparedBallot(entry[0], record) if is_current else None

    def evict_up_to(self, ballot: int) -> None:
        """Evict a batch of the oldest entries, as far as their ballots are not above this one."""
        ballots = self._ballots
        for key in list(takewhile(lambda key: ballots[key][0] <= ballot, islice(ballots, EVICTION_BATCH))):
            del ballots[key]
        if not ballots:
            ballots.clear()  # This frees the hash table.

    def clear(self) -> None:
        """Discard all prepared ballots. This is required whenever a key's replicas change."""
        self._ballots.clear()
