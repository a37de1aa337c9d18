"""Remembers when this node had no contact with each peer. Times are ballots, so they compare with versions."""

from collections import defaultdict, deque
from collections.abc import Container, Iterable
from dataclasses import dataclass

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S, QUIET_AFTER_INTERVALS
from kvstore.storage.ballot import BALLOT_MAX, ballot_of, unix_ms_of

POLL_S = 0.1
"""How often a node checks which peers are back. It is half a heartbeat interval."""
OUTAGES_MAX = 16
"""The number of outages kept for each peer. Only the latest ones can still have undelivered writes."""
QUIET_MS = int(1000 * QUIET_AFTER_INTERVALS * HEARTBEAT_INTERVAL_S)
"""A peer that has missed a heartbeat has been silent for at least this long."""
SUSPICION_MS = 1_000
"""How long a missed heartbeat or write counts as the start of an outage that the failure detector has yet to report."""


@dataclass(slots=True)
class _Outage:
    start: int
    end: int = BALLOT_MAX


class PeerOutages:
    """Records the recent outages of each peer, from its last message or first missed write until it is alive again."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._outages: defaultdict[int, deque[_Outage]] = defaultdict(lambda: deque(maxlen=OUTAGES_MAX))
        self._first_missed: dict[int, int] = {}

    def covers(self, node_id: int, first: int, last: int) -> bool:
        """Return True if the peer was unreachable for the whole time between two versions."""
        return any(outage.start <= first and last <= outage.end for outage in self._outages.get(node_id, ()))

    def ongoing(self, node_id: int) -> tuple[int, bool] | None:
        """Return the Unix time in ms at which a peer's present outage began, and whether this node saw it begin."""
        outages = self._outages.get(node_id)
        if not outages or outages[-1].end != BALLOT_MAX:
            return None
        return unix_ms_of(outages[-1].start), len(outages) > 1

    def note_missed(self, version: int, node_ids: Iterable[int] | None = None) -> None:
        """Record that a write has not reached these peers, or any peer. An outage of theirs began no later than it."""
        for node_id in self._services.topology().by_node_id if node_ids is None else node_ids:
            self._first_missed[node_id] = min(version, self._first_missed.get(node_id, version))

    def check(self, peers: Iterable[int], quiet: Container[int]) -> None:
        """Follow the failure detector. The time before the first call is an outage of all peers."""
        for node_id in peers:
            is_alive = self._services.context.transport.is_alive(node_id)
            self._check_peer(node_id, is_alive, not is_alive or node_id in quiet)

    def _check_peer(self, node_id: int, is_alive: bool, is_quiet: bool) -> None:
        ballots = self._services.context.ballots
        outages = self._outages[node_id]
        if is_quiet:
            self.note_missed(ballot_of(ballots.latest_ms() - (QUIET_MS if is_alive else 0), 0, 0), (node_id,))
        if not outages or not (is_alive or outages[-1].end == BALLOT_MAX):
            outages.append(_Outage(BALLOT_MAX))
        latest = outages[-1]
        if latest.end == BALLOT_MAX:
            latest.start = min(latest.start, self._first_missed.pop(node_id, BALLOT_MAX))
            if is_alive:
                latest.end = ballots.ballot_at_age(0)
        elif (
            not is_quiet
            and node_id in self._first_missed
            and self._first_missed[node_id] <= ballots.ballot_at_age(SUSPICION_MS)
        ):
            del self._first_missed[node_id]
