"""Decides when a put with a request id (an idempotency key) may skip the Paxos prepare phase.

A put that skips the prepare cannot read the key's request log, so it cannot tell whether it is a duplicate. It
must therefore never be ordered after another attempt of the same request. Request ids and ballots both contain a
timestamp, and three rules use these timestamps:

1. Only the key's owner skips the prepare. The owner is the key's first replica, in the stored order or under a lease
   in the shared order (ownership_lease.py). During a membership change, a key has no owner.
2. The owner skips the prepare only the first time that it sees an id, and only under a ballot whose timestamp is at
   most FRESH_MS after the id's timestamp.
3. Every other node proposes the put under a ballot above that bound, so replicas prefer its record to the owner's.

A node that has just started, or has just become the owner, follows rule 3 for the ids that were made before then.

Any put that does not read the log also erases the results in it, so a retry of an earlier write would never learn its
outcome. A put therefore reads the record of a key that has recent request ids, even if the put has no id itself.
"""

from collections import deque

from kvstore.cluster.coordination.writing.ownership_lease import OwnershipLeases
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import PutChange, is_unconditional_put
from kvstore.cluster.protocol.prepared import PREPARED_MS_MAX, RecordSummary
from kvstore.cluster.protocol.writes.retries import UNPREPARED_RETENTION_MS
from kvstore.cluster.runtime.ballot_clock import LEAD_MS_MAX, BallotClock
from kvstore.storage.ballot import NONE, ballot_of, unix_ms_of
from kvstore.storage.record import ReplicaState
from kvstore.storage.request_log import RequestId

FRESH_MS = LEAD_MS_MAX // 2
"""The maximum age of a request id for which a put may skip the Paxos prepare phase.

Only a key's first replica skips the prepare. Other nodes move their ballots ahead by twice this time, so that a ballot
which was promised during one write is still high enough for the next.
"""
RECENT_RECORD_MS = UNPREPARED_RETENTION_MS + PREPARED_MS_MAX
"""A record whose ballot is younger than this may hold recent request ids. A ballot that was promised in advance can be
PREPARED_MS_MAX older than the write that uses it.
"""


def has_recent_requests(own: ReplicaState | None, now_ms: int) -> bool:
    """Return True if a key's cached state lists a write that its client may still retry."""
    log = own.record.requests if own is not None and own.record is not None else None
    return log is not None and bool(log.entries) and log.entries[-1].id.created_ms > now_ms - UNPREPARED_RETENTION_MS


def may_have_recent_requests(summaries: list[RecordSummary], ballot: int) -> bool:
    """Return True if any record that a replica reported with its promise of `ballot` may have recent request ids."""
    for record_ballot, log_digest, _ in summaries:
        if log_digest and unix_ms_of(record_ballot) > unix_ms_of(ballot) - RECENT_RECORD_MS:
            return True
    return False


class UnpreparedPuts:
    """Tracks the request ids that this node saw recently, to decide when a put may skip the Paxos prepare phase."""

    def __init__(self, ballots: BallotClock, own_id: int, clock_offset_max_s: float) -> None:
        self._ballots = ballots
        self._own_id = own_id
        self._skew_ms = int(2 * clock_offset_max_s * 1000)
        self._owner_since_ms = ballots.latest_ms()
        self.leases = OwnershipLeases(ballots)
        self._attempts: dict[RequestId, int] = {}
        """The number of attempts of each recent put that have arrived at this node."""
        self._arrivals: deque[RequestId] = deque()

    def topology_changed(self) -> None:
        """After a topology change, require a Paxos prepare for all request ids created so far, allowing for clock skew.

        Another node may already have handled those requests.
        """
        self._owner_since_ms = max(self._owner_since_ms, self._ballots.latest_ms() + self._skew_ms)

    def is_in_the_future(self, created_ms: int) -> bool:
        """Return True if the creation time of a request is further ahead than a correct clock can be."""
        return created_ms > self._ballots.now_ms() + self._skew_ms + FRESH_MS

    def admit(self, key: bytes, change: object, request: RequestId, topology: Topology) -> bool:
        """Count an attempt of a write, and make this node's next ballots later than the timestamp in its request id.

        Return False if that timestamp is too far in the future.
        """
        ballots = self._ballots
        if self.is_in_the_future(request.created_ms):
            return False
        if not is_unconditional_put(change):
            ballots.absorb_time(request.created_ms)
            return True
        lead_ms = 0 if self.is_owner(key, request.created_ms, topology) else 2 * FRESH_MS
        ballots.absorb_time(request.created_ms + lead_ms)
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

    def is_owner(self, key: bytes, created_ms: int, topology: Topology) -> bool:
        """Return True if this node is the only one that ever owns the key's requests with this creation time."""
        if topology.change is not None or created_ms <= self._owner_since_ms:
            return False
        node_ids = topology.replicas_of(key)
        lender_id = node_ids[0]
        if topology.shared_order[node_ids][0] == self._own_id:
            return lender_id == self._own_id or self.leases.borrow(lender_id, created_ms)
        return lender_id == self._own_id and self.leases.keep(created_ms)

    def lower_bound(self, key: bytes, change: object, topology: Topology) -> int:
        """Return the ballot that this node's proposal of a put must exceed, or NONE if there is no such bound.

        The key's first replica may have sent another attempt of the same put without a Paxos prepare. A higher ballot
        ensures that the other attempt cannot be applied after this one.
        """
        if type(change) is not PutChange or change.request_id is None or not is_unconditional_put(change):
            return NONE
        if self.is_owner(key, change.request_id.created_ms, topology):
            return NONE
        return ballot_of(change.request_id.created_ms + FRESH_MS + 1, 0, 1)

    def may_skip_prepare(self, request: RequestId, ballot: int, own: ReplicaState | None) -> bool:
        """Return True if a put may skip the Paxos prepare phase, because its request id is recent and not seen before.

        Call this method only on the key's first replica. `own` is the key's cached state in that replica.
        """
        if has_recent_requests(own, request.created_ms):
            return False  # It would be safe, but the recent requests would lose their results.
        return self.is_first_attempt(request) and unix_ms_of(ballot) <= request.created_ms + FRESH_MS

    def is_first_attempt(self, request: RequestId) -> bool:
        """Return True if no other attempt of the request has arrived here."""
        return self._attempts.get(request) == 1
