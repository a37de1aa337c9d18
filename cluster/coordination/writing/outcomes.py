"""Turns the result of a Paxos run into the outcome of a write, after waiting for extra replicas if required."""

from typing import assert_never

from kvstore.cluster.coordination.driver import ProtocolContext, ProtocolDriver
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import Compute, ComputeResult, Merge, PutChange, ReadBack
from kvstore.cluster.model.intents import AllowExpiry, CommitOrAbort, ResolveIntent, WriteIntent
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.requests import Conflict, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import Change, ChangeOutcome, ReadBackResult
from kvstore.cluster.protocol.writes import retries
from kvstore.cluster.protocol.writes.extra_replication import ExtraReplication
from kvstore.cluster.protocol.writes.proposer import ChangeRejected, Chosen
from kvstore.cluster.write_path.batch import PendingWrite
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, is_intent

EARLY_INTENT_BYTES_MAX = 64 << 10
"""A larger intent gets no early reply, because both replies would carry it."""


def outcome_of(
    change: Change | Compute, result: Chosen | ChangeRejected, names: tuple[str, ...]
) -> ChangeOutcome | ComputeResult:
    """Convert the result of a write's Paxos run to the outcome for the client. `names` are the replicas involved."""
    match change:
        case WriteIntent() if not is_intent(result.record) and len(change.operations) == 1:
            # cas_queue.py adds a queue ticket to a conflict.
            outcome = change.operations[0].outcome(result.record, NONE, names)
            return outcome if isinstance(outcome, Conflict) else ReadBackResult(result.record, names)
        case Compute():
            return ComputeResult(result.record, isinstance(result, Chosen))
        case ResolveIntent():  # The coordinator needs only the ballot and the replicas.
            return ReadBackResult(result.record and result.record.without_value(), names)
        case WriteIntent() | CommitOrAbort() | AllowExpiry() | ReadBack():
            return ReadBackResult(result.record, names)
        case PutChange() | Merge() if isinstance(result, Chosen):
            return WriteOk(result.record.version, len(names), names)
        case PutChange():
            return change.conflict(result.record, names)
        case Merge():
            return ReadBackResult(result.record, names)
        case AtomicOperation() if isinstance(result, Chosen):
            return change.outcome(result.base, result.record.version, names)
        case AtomicOperation():
            return change.outcome(result.record, NONE, names)
        case _:
            assert_never(change)


def reply_early(write: PendingWrite, topology: Topology, own_id: int, proposed: Chosen) -> None:
    """Send a write's coordinator the outcome that holds if its witnesses, like this node, accept the proposal."""
    witness = write.batch.witness
    if witness is None or own_id in witness.node_ids or not witness.node_ids.issubset(topology.replicas_of(write.key)):
        return
    if type(write.change) is WriteIntent and len(proposed.record.value or b"") > EARLY_INTENT_BYTES_MAX:
        return
    node_ids = (own_id, *witness.node_ids)
    if topology.votes_of(write.key)(node_ids) >= max(write.batch.needed, topology.majority):
        names = topology.names(node_ids)
        logged = retries.logged_outcome(proposed.record, write.change.request_id, names)
        witness.reply_early(proposed.record.ballot, topology.epoch, logged or outcome_of(write.change, proposed, names))


def replicate_and_report(
    context: ProtocolContext, write: PendingWrite, topology: Topology, record: Record, result: Chosen | ChangeRejected
) -> None:
    """Copy a committed record to more replicas than a majority, as the write requires, and then report the outcome.

    The outcome is unknown if too few replicas have the record by the write's deadline.
    """
    key = write.key
    batch = write.batch
    replication = ExtraReplication(
        key, record, needed=batch.needed, majority=topology.majority, votes=topology.votes_of(key)
    )

    def on_replicated(node_ids: tuple[int, ...]) -> None:
        names = topology.names(node_ids)
        logged = retries.logged_outcome(record, write.change.request_id, names)
        write.report(logged or outcome_of(write.change, result, names))

    def on_timeout() -> None:
        names = topology.names(replication.node_ids)
        write.report(Unknown(batch.needed, max(len(names), topology.majority), names, record.version))

    ProtocolDriver(context, key, replication.run(), write.deadline_s, on_replicated, on_timeout, topology).start()
