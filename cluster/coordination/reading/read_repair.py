"""Read repair, which brings a key's replicas back in sync after a read has seen them differ and has responded.

Repair messages obey the same acceptor rules as writes. A replica that is behind gets the record as an ordinary accept.
If a promise blocks that accept, a proposal through the key's primary clears the promise. A replica that is ahead of the
read's result holds an unmerged weak write or an unfinished strong write. Its record is fetched and sent to the other
replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import FORCED_READ_BACK, Merge
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    ChangeOutcome,
    PeerResult,
    ReadRecord,
    RecordReply,
    Refused,
)
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record

REPAIR_S = 5.0
"""The timeout of a read repair. If the repair fails, the next read of the key starts another."""


class ReadRepair:
    """Repairs the replicas of one key after one read."""

    def __init__(self, context: ProtocolContext, topology: Topology, key: bytes) -> None:
        self._context = context
        self._topology = topology
        self._key = key
        self._record: Record | None = None
        self._is_proposed = False

    def begin(self, returned: Record | None, held: Mapping[int, Record | None]) -> None:
        """Start the repair, if the replicas differ.

        `returned` is the record that the read returned, with its value. `held` has the record that each replica
        reported, possibly without the value.
        """
        ballot = _ballot(returned)
        ahead = [node_id for node_id, record in held.items() if _ballot(record) > ballot]
        if ahead:
            self._context.transport.send(ahead[0], ReadRecord(self._key, value=True), self._on_fetched)
        elif returned is not None:
            self._send_record(returned, tuple(node_id for node_id, record in held.items() if _ballot(record) < ballot))

    def _on_fetched(self, node_id: int, reply: PeerResult) -> None:
        """Send the newer record that one replica has returned to all other replicas."""
        if type(reply) is RecordReply and reply.record is not None:
            others = tuple(other for other in self._topology.replicas_of(self._key) if other != node_id)
            self._send_record(reply.record, others)

    def _send_record(self, record: Record, node_ids: tuple[int, ...]) -> None:
        self._record = record
        # A weak record yields to a running strong proposal, whose outcome it would otherwise make unknown.
        accept = Accept(self._key, record, NONE, yielding=record.weak)
        for node_id in node_ids:
            self._context.transport.send(
                node_id, self._context.for_epoch(self._topology.epoch, accept), self._on_accept_reply
            )

    def _on_accept_reply(self, node_id: int, reply: PeerResult) -> None:
        """Handle a replica's reply to a read repair.

        If a leftover Paxos promise blocked the repair, ask the key's primary to override the promise. This is tried
        only once.
        """
        record = self._record
        assert record is not None, "the record is set before any accept is sent"
        if type(reply) is not Refused or reply.ballot >= record.ballot or self._is_proposed:
            return
        self._is_proposed = True
        clear_promise(self._context, self._topology, self._key, record, _ignore)


def clear_promise(
    context: ProtocolContext, topology: Topology, key: bytes, record: Record, on_end: Callable[[ChangeOutcome], None]
) -> None:
    """Run a new Paxos round through the key's primary, so that an abandoned promise no longer blocks a replica's
    repair.

    Call this function when a replica has rejected `record` although it holds nothing newer. `on_end` receives the
    outcome within REPAIR_S. A ReadBackResult means success: the newest record is committed on a majority, and was also
    sent to the other replicas.
    """
    deadline_s = context.clock.monotonic_s() + REPAIR_S
    if record.weak:
        context.submit(key, Merge(record), topology.majority, deadline_s, _ignore)
    # A merge that finds the write already committed sends no accept, so the last replica needs this forced one.
    context.submit(key, FORCED_READ_BACK, topology.majority, deadline_s, on_end)


def _ignore(outcome: object) -> None:
    """Discard the outcome of a repair. A later repair fixes whatever this one missed."""


def _ballot(record: Record | None) -> int:
    return record.ballot if record is not None else NONE
