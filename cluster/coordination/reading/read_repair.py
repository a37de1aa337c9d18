"""Read repair, which brings a key's replicas back in sync after a read has seen them differ and has responded.

Repair messages obey the same acceptor rules as writes. A replica that is behind gets the record as an ordinary accept.
If a promise blocks that accept, a proposal through the key's primary clears the promise. A replica that is ahead of the
read's result holds an unmerged weak write or an unfinished strong write. Its record is fetched and sent to the other
replicas.
"""

from collections.abc import Callable, Mapping

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import FORCED_READ_BACK, Merge
from kvstore.cluster.protocol.acceptor import ballot_in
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


def repair_replicas(
    context: ProtocolContext, topology: Topology, key: bytes, returned: Record | None, held: Mapping[int, Record | None]
) -> None:
    """Start to repair the replicas of a key after a read, if they differ.

    `returned` is the record that the read returned, with its value. `held` has the record that each replica reported,
    possibly without the value.
    """

    def on_fetched(node_id: int, reply: PeerResult) -> None:
        if type(reply) is RecordReply and reply.record is not None:
            others = [other for other in topology.replicas_of(key) if other != node_id]
            _send_record(context, topology, key, reply.record, others)

    ballot = ballot_in(returned)
    ahead = [node_id for node_id, record in held.items() if ballot_in(record) > ballot]
    behind = [node_id for node_id, record in held.items() if ballot_in(record) < ballot]
    if ahead:
        context.transport.send(ahead[0], ReadRecord(key, value=True), on_fetched)
    elif behind and returned is not None:
        _send_record(context, topology, key, returned, behind)


def _send_record(context: ProtocolContext, topology: Topology, key: bytes, record: Record, node_ids: list[int]) -> None:
    """Send a record to replicas. If a leftover Paxos promise blocks it, ask the key's primary once to override that."""
    is_proposed = False

    def on_reply(_: int, reply: PeerResult) -> None:
        nonlocal is_proposed
        if type(reply) is Refused and reply.ballot < record.ballot and not is_proposed:
            is_proposed = True
            clear_promise(context, topology, key, record, _ignore)

    # A weak record yields to a running strong proposal, whose outcome it would otherwise make unknown.
    accept = Accept(key, record, NONE, yielding=record.weak)
    for node_id in node_ids:
        context.transport.send(node_id, context.for_epoch(topology.epoch, accept), on_reply)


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
