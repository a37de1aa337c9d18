"""Lends the right to skip a Paxos prepare from a key's first stored replica to the first one in the shared order.

A request must have at most one owner (unprepared.py), although nodes may disagree about the order in use. The owner is
therefore the *lender*, the first replica in the stored order, unless it has lent the request to the *borrower*, the
first one in the shared order. A lease covers the requests that were created in a range of time:

- It starts after the newest request that the lender may have owned.
- It ends at the lender's ballot ceiling. A restarted node owns no request from before its ceiling, so even a lender
  that is rolled back to a release without leases keeps its word.

A lease never becomes false, so it may be delayed for any time. Renewing it costs disk commits, so a lender does that
only while a borrower asks.
"""

from collections.abc import Callable
from math import inf

from kvstore.cluster.runtime.ballot_clock import LEAD_MS_MAX, BallotClock

LEASE_MS = 1_500
"""How far ahead a renewed lease ends. A lender that restarts sooner waits for the rest of that time."""
RENEW_MS = 900
"""A lease is renewed when less than this remains, which covers two heartbeat intervals, a commit and clock skew."""
ASK_MS = 60_000
"""How long a borrower asks for leases after its last request with an id. The first one after that needs a prepare."""
LEND_MS = 1_000
"""How long a lender renews its lease after a borrower's heartbeat has asked for it."""

Lease = tuple[int, int]
"""Covers the requests that were created after the first Unix time, in milliseconds, and up to the second."""


class OwnershipLeases:
    """This node's state as a lender and as a borrower."""

    def __init__(self, ballots: BallotClock) -> None:
        self._ballots = ballots
        self.uses_shared_order = False
        self._owned_until_ms = ballots.latest_ms()
        self._lent_until_ms = ballots.latest_ms() + LEASE_MS + LEAD_MS_MAX  # A lost data directory had a ceiling too.
        self._lend_until_ms = -inf
        self._ask_until_ms = -inf
        self.borrowed: dict[int, Lease] = {}
        """The latest lease from each member, by node id."""
        self.send_heartbeats: Callable[[], None] = lambda: None
        """Sends the first request for a lease, and the first lease, at once. Puts need a prepare until it arrives."""

    def keep(self, created_ms: int) -> bool:
        """Return True if this node owns a request as its lender. It then never lends that request."""
        if self.uses_shared_order or created_ms <= self._lent_until_ms:
            return False
        self._owned_until_ms = max(self._owned_until_ms, created_ms)
        return True

    def borrow(self, lender_id: int, created_ms: int) -> bool:
        """Return True if this node owns a request as its borrower, and ask for further leases."""
        if created_ms + ASK_MS > self._ask_until_ms:
            is_first = created_ms > self._ask_until_ms
            self._ask_until_ms = created_ms + ASK_MS
            if is_first and self.is_asking:
                self.send_heartbeats()
        after_ms, until_ms = self.borrowed.get(lender_id, (0, 0))
        return after_ms < created_ms <= until_ms

    @property
    def is_asking(self) -> bool:
        return self.uses_shared_order and self._ballots.now_ms() < self._ask_until_ms

    def lend(self) -> Lease | None:
        """Return the lease for this node's next heartbeat, or None if no borrower needs one."""
        if not self.uses_shared_order or self._ballots.now_ms() >= self._lend_until_ms:
            return None
        until_ms = self._ballots.promise_ceiling(RENEW_MS, LEASE_MS)
        self._lent_until_ms = max(self._lent_until_ms, until_ms)
        return self._owned_until_ms, until_ms

    def on_heartbeat(self, node_id: int, lease: Lease | None, is_asking: bool) -> None:
        if lease is not None:
            self.borrowed[node_id] = lease
        if is_asking:
            now_ms = self._ballots.now_ms()
            is_first = now_ms >= self._lend_until_ms
            self._lend_until_ms = now_ms + LEND_MS
            if is_first and self.uses_shared_order:
                self._ballots.check_next_durable()  # The ceiling of an idle node is in the past.
                self._ballots.when_durable(self.send_heartbeats)
