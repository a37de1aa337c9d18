"""The broken replacements for product functions that the mutants in faults.py patch in.

Each replacement has the signature of the function that it replaces.
"""

from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from typing import Any
from unittest.mock import patch

from msgspec import structs
from msgspec.structs import replace

from kvstore.cluster.commands.batches import Results
from kvstore.cluster.coordination.forwarding.forwarding import ForwardedWrites, Write
from kvstore.cluster.coordination.reading.key_reader import KeyReader, _ReadRun
from kvstore.cluster.coordination.reading.listing import KeyLister
from kvstore.cluster.coordination.reading.range_comparison import MergedBlock, merge_by_key
from kvstore.cluster.coordination.weak_writing.displaced_writes import DisplacedWrites
from kvstore.cluster.coordination.weak_writing.hints import HintedHandoff
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.history.enforcement import PolicyEnforcer
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.membership.epochs import abort_change
from kvstore.cluster.membership.topology import ChangePhase, MembershipChange, Topology
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Entry, History, PreparedChange
from kvstore.cluster.model.intents import ResolveIntent, TxnAttempt, TxnRecord, txn_record_of
from kvstore.cluster.model.listing_snapshot import ListingSnapshot
from kvstore.cluster.model.locks.state import LockState, after_acquire, after_release
from kvstore.cluster.model.patches import apply_patches
from kvstore.cluster.model.requests import ReadOk, ReadRequest, ReplicasUnavailable
from kvstore.cluster.protocol.acceptor import Acceptor, newest
from kvstore.cluster.protocol.messages.outbox import OutboxSummary
from kvstore.cluster.protocol.messages.replication import Accept, Accepted, NoReply, PeerResult, RecordReply
from kvstore.cluster.protocol.overlap import newest_lacking
from kvstore.cluster.protocol.prepared import PreparedBallot, PreparedBallots, prepared_from
from kvstore.cluster.protocol.quorum import JointVotes
from kvstore.cluster.protocol.reader import Agreed, StrongRead
from kvstore.cluster.protocol.steps import Replies
from kvstore.cluster.protocol.writes.proposer import Proposer
from kvstore.cluster.rebalancing.stream import PartitionStream
from kvstore.cluster.rebalancing.topology_register import RegisterValue, TopologyRegister
from kvstore.cluster.recovery.startup_check import StartupCheck
from kvstore.cluster.repair.tombstone_gc.collector import TombstoneCollector
from kvstore.cluster.replica.filters.key_filter import KeyFilter
from kvstore.cluster.replica.partition_operations import PartitionOperations
from kvstore.cluster.replica.replica import Replica
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.snapshots.marks import RangeMarks
from kvstore.cluster.snapshots.open_snapshots import ReplicaSnapshot
from kvstore.cluster.transactions.outcomes import TransactionRequest
from kvstore.cluster.transactions.service import TransactionService
from kvstore.cluster.transactions.transaction import Propose, Transaction
from kvstore.cluster.write_path.batch import ChangeBatch
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.ranges import RangeBlock, RangeQuery, digest_of
from kvstore.storage.record import Record, ReplicaState
from tests.simulation.loop import WALL_START_MS

# -- the acceptor ------------------------------------------------------------------------------------------------


def accept_ignoring_promise(self: Acceptor, state: ReplicaState, message: Accept) -> bool:
    return message.record.ballot > state.ballot


def relay_ignoring_promise(self: Acceptor, state: ReplicaState, message: Accept) -> bool:
    ballot = message.record.ballot
    is_relay = message.next_ballot == NONE and not message.yielding
    return ballot > state.ballot and (is_relay or (ballot >= state.promised and not message.yielding))


def never_displace(self: Acceptor, held: Record | None, record: Record) -> bool:
    return False


def reply_before_commit(self: Replica, ticket: int, respond: Callable[..., None], token: int, reply: Any) -> None:
    respond(token, reply)


# -- the proposer ------------------------------------------------------------------------------------------------


def skip_write_back(self: StrongRead, held: dict[int, Record | None]) -> Generator[Any, Any, Agreed]:
    return Agreed(newest(list(held.values())), tuple(held))
    yield


def never_own_value(self: Proposer, base: Record | None) -> bool:
    return False


def treat_refusals_as_not_applied(self: Proposer, replies: Replies) -> None:
    self._note_higher_ballots(replies)
    if all(type(reply) is not Accepted for _, reply in replies):
        self.sent = None


def submit_without_queueing(
    self: Primary, batch: ChangeBatch, indexes: Sequence[int] = (0,), *, from_cas_queue: bool = False
) -> None:
    for index in indexes:
        self.queues.setdefault(batch.changes[index][0])
        self._tick_batch.add(batch.pending(index))


def skip_release(self: Primary, key: bytes) -> None:
    return None


def is_put_ignoring_condition(change: Any) -> bool:
    return type(change) is PutChange and change.condition.holds(None) and change.fence is None


def take_without_removing(self: PreparedBallots, key: bytes, expired_up_to: int | None = None) -> PreparedBallot | None:
    found = self._ballots.get(key)
    state = self.own_state(key)
    return PreparedBallot(found[0], state.record) if found and state and state.record else None


# -- clocks, state loss, expiry and hints --------------------------------------------------------------------------

_original_clock_init = BallotClock.__init__


def init_without_ceiling(
    self: BallotClock, clock: Any, node_id: int, ceiling_ms: int, reserve: Callable[..., None]
) -> None:
    _original_clock_init(self, clock, node_id, 0, reserve)


def always_durable(self: BallotClock) -> bool:
    return True


def frozen_time(self: BallotClock) -> int:
    """Stop the clock, so that the time that a restart takes does not hide a reused ballot."""
    return WALL_START_MS


async def skip_filling_filter(self: KeyFilter, engine: Any, cached_keys: Any) -> int:
    self.is_complete = True
    return 0


def never_detect_loss(self: StartupCheck, node_id: int, remembered: Any) -> None:
    return None


async def skip_comparison(self: TombstoneCollector, node_id: int, partition: int, watermark: int) -> None:
    return None


def never_read_back(context: Any, record: Record | None) -> bool:
    return False


def hide_expired_value(self: _ReadRun, result: Any) -> None:
    """Hide an expired value from the reader without committing its deletion."""
    if isinstance(result, Agreed):
        result = Agreed(self.reader.visible_record(self.request.key, result.record), result.node_ids)
    _original_on_result(self, result)


_original_on_result = _ReadRun._on_result


def drop_hint(self: HintedHandoff, number: int) -> None:
    entry = self._entries.get(number)
    if entry is not None:
        self._remove(number)


# -- forwarding --------------------------------------------------------------------------------------------------


def treat_lost_reply_as_not_sent(self: ForwardedWrites, node_id: int, reply: PeerResult) -> None:
    _original_on_reply(self, node_id, NoReply(sent=False) if isinstance(reply, NoReply) else reply)


_original_on_reply = ForwardedWrites._on_reply


def report_unknown_as_not_applied(self: ForwardedWrites, writes: list[Write]) -> None:
    for batch, index in writes:
        batch.pending(index).report(ReplicasUnavailable(batch.needed, 0, ()))


# -- locks -------------------------------------------------------------------------------------------------------


def release_and_reset_fence(state: LockState, token: bytes, only: Any = None) -> LockState | None:
    after = after_release(state, token, only)
    return None if after is None else LockState(0, after.permits, after.grants, after.recent)


def acquire_without_clock(state: LockState, request: Any, expired: Any, now_ms: int) -> LockState | None:
    return after_acquire(state, request, expired, 0)


def early_expiry(since_s: float, grant: Any) -> float:
    return float(since_s + grant.ttl_ms / 1000 * 0.4)


def ignore_seen_fences(base: Record | None, fence: Any) -> int:
    return 0


# -- membership changes --------------------------------------------------------------------------------------------


def count_only_old_replicas(self: JointVotes, node_ids: Collection[int]) -> int:
    return len(self.sets[0].intersection(node_ids))


async def adopt_topology_without_vote(
    self: TopologyRegister, topology: Topology, function: Any = lambda current: current
) -> RegisterValue:
    if topology.change is None and (following := function(await _original_update(self, topology)).following):
        self.adopt_topology(following)
    return await _original_update(self, topology, function)


_original_update = TopologyRegister.update


def may_abort_until_done(self: MembershipChange) -> bool:
    return self.phase not in (ChangePhase.DONE, ChangePhase.RETURNING, ChangePhase.ABORTED)


def abort_even_after_switch(topology: Topology) -> Topology:
    change = topology.change
    if change.phase is ChangePhase.SWITCHED:
        voters = tuple(node_id for node_id in topology.by_node_id if node_id not in change.joining)
        before = structs.replace(change, placement=topology.owners, voters=voters)
        topology = structs.replace(topology, placement=change.placement, last_change=before)
    return abort_change(topology)


async def skip_drop(self: PartitionOperations, partition: int, limit: int) -> int:
    return 0


# -- transactions ------------------------------------------------------------------------------------------------


class TransactionThatTrustsItsReads(Transaction):
    async def confirm(self) -> Any:
        self._held = {key: outcome for key, outcome in self._held.items() if key in self.intents}
        return await super().confirm()


async def presume_abort(attempt: TxnAttempt, key: bytes, propose: Propose) -> bool:
    await propose([(key, ResolveIntent(attempt))])
    return True


def prepared_ignoring_summaries(ballot: int, own: ReplicaState | None, _: object) -> PreparedBallot | None:
    return prepared_from(ballot, own, [])


def txn_record_without_aborts(record: Record | None) -> TxnRecord:
    return structs.replace(txn_record_of(record), aborted=())


def with_new_record(self: TransactionService, request: TransactionRequest, deadline_s: float) -> Any:
    return self._with_new_record(request, deadline_s)


def digest_without_tombstones(key: bytes, ballot: int) -> tuple[int, int]:
    """Leave dead records out of the digest of a key range, so that a tombstone looks like a key that never existed."""
    return digest_of(key, ballot) if ballot > 0 else (0, 0)


# -- snapshot listings -------------------------------------------------------------------------------------------

_snapshot_block = KeyLister.snapshot_block
_apply_preimages = ReplicaSnapshot.apply_preimages


def save_without_seal(self: RangeMarks, changes: Sequence[tuple[bytes, Record | None, object]]) -> None:
    preimages = {key: before for key, before, _ in reversed(changes)}
    self._save(dict.fromkeys(self._snapshots.values(), preimages))


async def block_without_undecided_keys(self: KeyLister, *arguments: Any) -> Any:
    if isinstance(block := await _snapshot_block(self, *arguments), MergedBlock):
        block.undecided = {}
    return block


async def block_without_expired_values(self: KeyLister, snapshot: ListingSnapshot, *arguments: Any) -> Any:
    snapshot.skips_expired = True
    return await _snapshot_block(self, snapshot, *arguments)


def restore_stored_keys_only(self: ReplicaSnapshot, block: RangeBlock, changed: list[bytes], query: RangeQuery) -> None:
    _apply_preimages(self, block, [key for key in changed if key in block.ballots], query)


# -- history -----------------------------------------------------------------------------------------------------

_finish_change = PreparedChange.finish
_prepare_change = History.prepare_change
_trimmed = History.trimmed
_recording = PolicyEnforcer._recording


def finish_with_own_time(self: PreparedChange, time_ms: int, *arguments: Any, **options: Any) -> Any:
    own_ms = max(unix_ms_of(self.entry.version), self.history.last_ms)
    return _finish_change(self, own_ms, *arguments, **options)


def record_first_key_only(self: PolicyEnforcer, keys: Sequence[bytes], *arguments: Any) -> Any:
    return _recording(self, keys[:1], *arguments)


def prepare_every_delete(self: History, before: Record | None, after: Record, author: Any, **options: Any) -> Any:
    change, writes = _prepare_change(self, before, after, author, **options)
    return change or PreparedChange(self, Entry.of(after, 0, author), frozenset()), writes


def trim_and_stay_complete(self: History, *arguments: Any) -> History:
    trimmed = _trimmed(self, *arguments)
    return self if trimmed is self else structs.replace(trimmed, is_complete=True)


def keep_ballots_across_policies(self, services, registers, coordinator, on_change, original=Policies.__init__) -> None:
    original(self, services, registers, coordinator, lambda: None)


async def update_from_own_copy(self, prefix, change, timeout_s, original=Policies.change):
    policy = self.table.with_policy(prefix, change, 0).by_prefix.get(prefix)
    return await original(self, prefix, policy, timeout_s)


async def learn_markers_only(self: Any, batch: Any) -> bool:
    """Read the markers of a batch, but keep the changes that they cover."""
    ids = [(changes[0].run, partition) for partition, changes in batch.changes.items()]
    records = await self._read([self._marker_key(*marker) for marker in ids], Level.STRONG)
    numbers = [int((record and record.value) or 0) for record in records]  # An aborted transaction leaves a tombstone.
    self._markers |= dict(zip(ids, numbers, strict=True))
    return False


def request_without_lower_bound(*fields: Any, above: int) -> TransactionRequest:
    return TransactionRequest(*fields)


def outbox_summary_with(**fields: Any) -> Any:
    def summary(*true_fields: Any) -> OutboxSummary:
        return replace(OutboxSummary(*true_fields), **fields)

    return patch("kvstore.cluster.outbox.service.OutboxSummary", summary)


def marker_of_the_node(self: Any, run: int, partition: int) -> bytes:
    return b"\0outbox/%d/%d" % (self._services.node_id, partition)


def note_delays_without_sickness(self, node_id, delays) -> None:
    self.delays[node_id] = delays


def newest_lacking_in_records(record: Record | None, replies: Iterable[RecordReply]) -> Record | None:
    return newest_lacking(record, [replace(reply, displaced=None) for reply in replies])


def newest_lacking_in_displaced(record: Record | None, replies: Iterable[RecordReply]) -> Record | None:
    return newest_lacking(record, [replace(reply, record=None) for reply in replies])


def merge_any(blocks: Any, topology: Topology, query: Any, needed: int, *, is_strong: bool, needs_copies=False) -> Any:
    return merge_by_key(blocks, topology, query, 0, is_strong=is_strong)


def finish_at_once(self: DisplacedWrites, key: bytes, version: int, *_: Any) -> None:
    self._finish(key, version)


_decide = Transaction._decide


async def decide_by_locked_replicas(self: Transaction, *arguments: Any) -> Any:
    self.majority = len(self._replicas)
    return await _decide(self, *arguments)


_begin_read = KeyReader.begin_read


def read_without_outcome_lookup(self: KeyReader, request: ReadRequest, on_outcome: Any, **options: Any) -> None:
    """Answer a weak read's lookup of a transaction as if the transaction had no outcome yet."""
    if getattr(on_outcome, "__name__", "") == "on_transaction_record":
        on_outcome(ReadOk(None, 0, ()))
    else:
        _begin_read(self, request, on_outcome, **options)


class ForgottenResults(Results):
    def add(self, index, outcome):
        pass


def only_writable_replica(self: DisplacedWrites, key: bytes) -> list[int]:
    return [self._services.node_id] if self._is_writable_replica(key) else []


_resolve = PartitionStream._resolve


async def resolve_without_holders(self: PartitionStream, holders: list[int], gaining: list[int], key: bytes) -> None:
    await _resolve(self, [], gaining, key)


def apply_patches_on_arrival(record, patches, version):
    return apply_patches(record, [(max(version, each), text) for each, text in patches], version)
