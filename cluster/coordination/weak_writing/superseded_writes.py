"""Counts and logs the weak writes that lose to a write from the other side of a network partition.

Two writes conflict if the winner's node was unreachable from the loser's side from the first write until the second.
One node on the loser's side counts the conflict, so the nodes need no messages to avoid counting it twice:

- A loser that reached replicas is counted when the winner overwrites it there, whichever mechanism delivers the winner.
  Its coordinator counts it, or the first replica on that side if the coordinator is not a replica.
- A loser that reached no replica is a deferred write or an only-copy hint. Its coordinator counts it on delivery.

A node cannot tell a partition from a stopped peer, or from its own downtime or loss of data, so the log names no cause.
"""

import asyncio
from collections import OrderedDict

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.outages import PeerOutages
from kvstore.process.redaction import redact_key
from kvstore.storage.ballot import NONE, node_id_of, version_text
from kvstore.storage.record import Record

KEYS_MAX = 10_000
"""The number of keys whose last conflict is remembered. That covers all deliveries that can be in flight at once."""
LINES_MAX = 100
"""The most superseded writes that are logged in LOG_PERIOD_S, so that a long partition cannot flood the log."""
LOG_PERIOD_S = 10.0
log = structlog.get_logger()


class SupersededWrites:
    """Decides whether a superseded weak write is a conflict that this node must report."""

    def __init__(self, services: NodeServices) -> None:
        self._topology = services.topology
        self._own_id = services.node_id
        self.outages = PeerOutages(services)
        self.count = 0
        self._winners: OrderedDict[bytes, int] = OrderedDict()
        self._count_in_period = 0

    def on_overwritten(self, key: bytes, version: int, record: Record) -> None:
        """Handle the replacement of a weak write with `record` in this node's replica."""
        winner = record.value_version
        if self._is_conflict(version, winner) and self._is_responsible(key, version):
            self._report(key, version, winner)

    def on_rejected(self, key: bytes, version: int, found: int) -> None:
        """Handle the delivery of a write that only this node had, to a key that has the version `found`."""
        if self._is_conflict(version, found):
            self._report(key, version, found)

    def _is_conflict(self, loser: int, winner: int) -> bool:
        return winner > loser and self.outages.covers(node_id_of(winner), loser, winner)

    def _is_responsible(self, key: bytes, version: int) -> bool:
        coordinator = node_id_of(version)
        replicas = self._topology().replicas_of(key)
        if coordinator in replicas:
            return coordinator == self._own_id
        near = [node_id for node_id in (coordinator, *replicas) if not self.outages.covers(node_id, version, version)]
        return near[:2] == [coordinator, self._own_id]

    def _report(self, key: bytes, loser: int, winner: int) -> None:
        if loser < self._winners.get(key, NONE):
            return
        self._winners[key] = winner
        if len(self._winners) > KEYS_MAX:
            self._winners.popitem(last=False)
        self.count += 1
        self._count_in_period += 1
        if self._count_in_period == 1:
            asyncio.get_running_loop().call_later(LOG_PERIOD_S, self._end_period)
        if self._count_in_period <= LINES_MAX:
            log.warning(
                "Weak write superseded by a later write through another node",
                key=redact_key(key),
                **self._describe(loser, "loser_"),
                **self._describe(winner, "winner_"),
            )

    def _describe(self, version: int, prefix: str) -> dict[str, str]:
        member = self._topology().by_node_id.get(node_id_of(version))
        node, zone = (member.name, member.zone) if member else ("", "")
        return {f"{prefix}version": version_text(version), f"{prefix}node": node, f"{prefix}zone": zone}

    def _end_period(self) -> None:
        if self._count_in_period > LINES_MAX:
            log.warning("More weak writes were superseded than are logged", left_out=self._count_in_period - LINES_MAX)
        self._count_in_period = 0
