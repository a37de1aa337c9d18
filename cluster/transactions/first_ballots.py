"""Decides when a transaction may commit without a Paxos prepare for its transaction record.

The proposer of a register's lowest ballot needs no prepare, because nothing can have been chosen before. A transaction
record is new if its name contains the time at which the request was created, and two rules give it a lowest ballot:

1. Only the record's owner (writing/unprepared.py) uses a ballot from before that time, and only once. A
   node that has just started, or has just become the owner, does not use it for requests from before then.
2. Every other proposal that changes the record has a ballot from that time or later (steps.py).

A retry of the request at another node prepares as usual, and so does a node that aborts an attempt.
"""

from collections import deque

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts
from kvstore.storage.ballot import NONE, ballot_of

REMEMBERED_MS = 2_000
"""How long the owner remembers that it has used a record's lowest ballot. An older request does not get that ballot."""


class FirstBallots:
    """Hands out the lowest ballot of each new transaction record that this node owns, at most once."""

    def __init__(self, services: NodeServices, unprepared: UnpreparedPuts) -> None:
        self._services = services
        self._unprepared = unprepared
        self._claimed: set[bytes] = set()
        self._claims: deque[tuple[int, bytes]] = deque()
        self._forgotten_ms = 0

    def claim(self, record_key: bytes, created_ms: int) -> int:
        """Return the lowest ballot of the record, or NONE if this node must prepare."""
        services = self._services
        self._forgotten_ms = max(self._forgotten_ms, services.context.ballots.now_ms() - REMEMBERED_MS)
        while self._claims and self._claims[0][0] <= self._forgotten_ms:
            self._claimed.remove(self._claims.popleft()[1])
        if created_ms <= self._forgotten_ms or record_key in self._claimed:
            return NONE
        if not self._unprepared.is_owner(record_key, created_ms, services.topology()):
            return NONE
        self._claimed.add(record_key)
        self._claims.append((created_ms, record_key))
        return ballot_of(created_ms - 1, 0, services.node_id)
