"""Decides when a retry-safe put may skip the prepare, although it then cannot read the key's request log.

Such a put must never be ordered after another attempt of the same request. Three rules ensure that:

1. Only the key's owner skips the prepare. The owner is the first node of the replica set, while no members change.
2. The owner does so only the first time that it sees an id, and under a ballot at most FRESH_MS after the id's time.
3. Every other node proposes the put under a ballot above that bound, so replicas prefer its record to the owner's.

A node that has just started, or has just become the owner, follows rule 3 for the ids that were made before then.
"""

from __future__ import annotations

from collections import deque

from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import PutChange, is_unconditional_put
from kvstore.cluster.protocol.retries import UNPREPARED_RETENTION_MS
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.storage.ballot import NONE, ballot_of, unix_ms_of
from kvstore.storage.record import ReplicaState
from kvstore.storage.request_log import RequestId

FRESH_MS = 250
"""A request that takes longer to reach the owner pays for a prepare. Other nodes move their ballots ahead by twice
this, so that the ballot which they prepare with one write is still high enough for the next."""


class UnpreparedPuts:
    """Tracks recent request ids at one node, to decide when a retry-safe put may skip the prepare phase."""

    def __init__(self, ballots: BallotClock, own_id: int, clock_offset_max_s: float) -> None:
        self._ballots = ballots
        self._own_id = own_id
        self._skew_ms = int(2 * clock_offset_max_s * 1000)
        self._owner_since_ms = ballots.latest_ms()
        self._attempts: dict[RequestId, int] = {}
        """The number of attempts of each recent put that have arrived at this node."""
        self._arrivals: deque[RequestId] = deque()

    def topology_changed(self) -> None:
        """Stop skipping the prepare for request ids that a previous owner may have seen, allowing for clock skew."""
        self._owner_since_ms = max(self._owner_since_ms, self._ballots.latest_ms() + self._skew_ms)

    def admit(self, key: bytes, change: object, request: RequestId, topology: Topology) -> bool:
        """Record an attempt and advance the ballot clock past its id's time. Return False if that is too far ahead."""
        ballots = self._ballots
        if request.created_ms > ballots.now_ms() + self._skew_ms + FRESH_MS:
            return False
        if not is_unconditional_put(change):
            ballots.absorb(ballot_of(request.created_ms, 0, 1))
            return True
        lead_ms = 0 if self._is_owner(key, request, topology) else 2 * FRESH_MS
        ballots.absorb(ballot_of(request.created_ms + lead_ms, 0, 1))
        attempts = self._attempts
        arrivals = self._arrivals
        stale_ms = unix_ms_of(ballots.highest) - FRESH_MS
        while arrivals and arrivals[0].created_ms < stale_ms:
            del attempts[arrivals.popleft()]
        earlier = attempts.get(request, 0)
        attempts[request] = earlier + 1
        if not earlier:
            arrivals.append(request)
        return True

    def _is_owner(self, key: bytes, request: RequestId, topology: Topology) -> bool:
        is_first_replica = topology.change is None and topology.replicas_of(key)[0] == self._own_id
        return is_first_replica and request.created_ms > self._owner_since_ms

    def lower_bound(self, key: bytes, change: object, topology: Topology) -> int:
        """Return the ballot that a proposal must exceed to beat the key owner's unprepared put, or NONE (rule 3)."""
        if type(change) is not PutChange or change.request_id is None or not is_unconditional_put(change):
            return NONE
        if self._is_owner(key, change.request_id, topology):
            return NONE
        return ballot_of(change.request_id.created_ms + FRESH_MS + 1, 0, 1)

    def may_skip_prepare(self, request: RequestId, ballot: int, own: ReplicaState | None) -> bool:
        """Return True if the key's owner may skip the prepare: this is a first attempt, and it is recent (rule 2).

        `own` is the key's cached state in this node's replica.
        """
        log = own.record.requests if own is not None and own.record is not None else None
        if (
            log is not None
            and log.entries
            and log.entries[-1].id.created_ms > request.created_ms - UNPREPARED_RETENTION_MS
        ):
            return False  # It would be safe, but the recent requests would lose their results.
        return self.is_first_attempt(request) and unix_ms_of(ballot) <= request.created_ms + FRESH_MS

    def is_first_attempt(self, request: RequestId) -> bool:
        """Return True if no other attempt of the request has arrived here."""
        return self._attempts.get(request) == 1
