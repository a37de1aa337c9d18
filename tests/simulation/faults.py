"""Proof that the simulator can fail: one rule of the code left out at a time, each of which must be noticed.

Each fault is a small patch of the real code and the options under which it shows soonest; the seeds are tried one
after the other until one is violated. `python -m tests.simulation.faults` does that for all; with names behind it, for
those alone.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from time import process_time
from typing import Any
from unittest.mock import patch

from msgspec import structs

from kvstore.cluster.coordination.hints import HintedHandoff
from kvstore.cluster.coordination.reading.key_reader import _ReadRun
from kvstore.cluster.coordination.writing.batch import ChangeBatch
from kvstore.cluster.coordination.writing.forwarding import ForwardedWrites
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts
from kvstore.cluster.membership.epochs import abort_change
from kvstore.cluster.membership.topology import ChangePhase, MembershipChange, Topology
from kvstore.cluster.model.changes import Merge, PutChange
from kvstore.cluster.model.intents import ResolveIntent, TxnAttempt, TxnRecord, WriteIntent, txn_record_of
from kvstore.cluster.model.locks.state import LockState, after_acquire, after_release
from kvstore.cluster.model.requests import ReplicasUnavailable
from kvstore.cluster.protocol import retries
from kvstore.cluster.protocol.acceptor import Acceptor, newest
from kvstore.cluster.protocol.messages import Accept, Accepted, NoReply, PeerResult
from kvstore.cluster.protocol.prepared import PreparedBallot, PreparedBallots, prepared_from
from kvstore.cluster.protocol.proposer import Proposer
from kvstore.cluster.protocol.quorum import JointVotes
from kvstore.cluster.protocol.reader import Agreed, StrongRead
from kvstore.cluster.protocol.steps import Replies
from kvstore.cluster.rebalancing.topology_register import RegisterValue, TopologyRegister
from kvstore.cluster.recovery.startup_check import StartupCheck
from kvstore.cluster.recovery.state_loss import StateLossDetector
from kvstore.cluster.repair.tombstone_gc.collector import TombstoneCollector
from kvstore.cluster.replica.key_filter import KeyFilter
from kvstore.cluster.replica.partition_operations import PartitionOperations
from kvstore.cluster.replica.replica import Replica
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.transactions.outcomes import TransactionRequest
from kvstore.cluster.transactions.service import TXN_RECORD_PREFIX, TransactionService
from kvstore.cluster.transactions.transaction import Check, Propose, Transaction
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState
from tests.simulation import coordinator_failures, scenarios, weak_races
from tests.simulation.history import Violation
from tests.simulation.loop import WALL_START_MS
from tests.simulation.options import Options
from tests.simulation.world import Script, run_seed

SEEDS_MAX = 150
"""Within so many seeds each must be caught."""


@dataclass(frozen=True)
class Fault:
    """One rule left out."""

    name: str
    leaves_out: str
    then: str
    """What becomes of it."""
    patches: Callable[[], list[Any]]
    options: Options
    script: Script | None = None


ROUGH = Options(
    clients=6,
    keys=1,
    duration_s=8.0,
    think_s=0.08,
    timeout_s=1.0,
    reads=4.0,
    puts=3.0,
    deletes=0.0,
    cases=3.0,
    delay_s=0.003,
    tail=0.15,
    tail_s=0.2,
    lost=0.02,
    overtaking=True,
)
"""Few keys, many at once, and a network that loses and delays."""
PARTED = replace(ROUGH, partitions_rate=0.8, parted_s=1.0)
DUELS = replace(
    ROUGH,
    partitions_rate=3.0,
    parted_s=0.6,
    lost=0.1,
    broken=0.03,
    timeout_s=0.6,
    think_s=0.05,
    reads=6.0,
    puts=1.0,
    cases=6.0,
)
"""Accepts that reach a minority, and proposers that don't see one another."""
KILLED = replace(ROUGH, kills_rate=0.8, kill_all=0.5, down_s=0.3, commit_s=0.01)


# -- the acceptor ------------------------------------------------------------------------------------------------


def _accept_ignores_promise(self: Acceptor, state: ReplicaState, message: Accept) -> bool:
    return message.record.ballot > state.ballot


def _relay_ignores_promise(self: Acceptor, state: ReplicaState, message: Accept) -> bool:
    ballot = message.record.ballot
    is_relay = message.next_ballot == NONE and not message.yielding
    return ballot > state.ballot and (is_relay or (ballot >= state.promised and not message.yielding))


def _displaces_nothing(self: Acceptor, held: Record | None, record: Record) -> bool:
    return False


def _reply_at_once(self: Replica, ticket: int, respond: Callable[..., None], token: int, reply: Any) -> None:
    respond(token, reply)


# -- the proposer ------------------------------------------------------------------------------------------------


def _write_back_nothing(self: StrongRead, held: dict[int, Record | None]) -> Generator[Any, Any, Agreed]:
    return Agreed(newest(list(held.values())), tuple(held))
    yield


def _nothing_is_own(self: Proposer, base: Record | None) -> bool:
    return False


def _all_nack_means_no(self: Proposer, answers: Replies) -> None:
    self._note_higher_ballots(answers)
    if all(type(answer) is not Accepted for _, answer in answers):
        self.sent = None


def _start_at_once(self: Primary, batch: ChangeBatch, places: Iterable[int] = (0,)) -> None:
    for place in places:
        self.queues.setdefault(batch.changes[place][0])
        self._tick_batch.add(batch.pending(place))


def _release_nothing(self: Primary, key: bytes) -> None:
    return None


def _is_put(change: Any) -> bool:
    return type(change) is PutChange and change.condition.holds(None) and change.fence is None


def _take_and_leave(self: PreparedBallots, key: bytes, expired_up_to: int = 0) -> PreparedBallot | None:
    found = self._ballots.get(key)
    state = self.own_state(key)
    return PreparedBallot(found[0], state.record) if found and state and state.record else None


# -- time and memory ---------------------------------------------------------------------------------------------

_begin_clock = BallotClock.__init__


def _begin_without_ceiling(
    self: BallotClock, clock: Any, node_id: int, ceiling_ms: int, reserve: Callable[..., None]
) -> None:
    _begin_clock(self, clock, node_id, 0, reserve)


def _all_is_durable(self: BallotClock) -> bool:
    return True


def _time_stands_still(self: BallotClock) -> int:
    """A clock that only counts, so that the fault does not hide behind the time that a restart takes."""
    return WALL_START_MS


async def _find_nothing(self: KeyFilter, engine: Any) -> None:
    self.is_complete = True


def _nothing_contradicts(self: StartupCheck, node_id: int, remembered: Any) -> None:
    return None


async def _compare_nothing(self: TombstoneCollector, node_id: int, partition: int, floor: int) -> None:
    return None


def _never_doubtful(context: Any, record: Record | None) -> bool:
    return False


def _settled_by_nobody(self: _ReadRun, end: Any) -> None:
    """As the code has it, but an expired value is merely not shown."""
    if isinstance(end, Agreed):
        end = Agreed(self._reader.visible_record(self._request.key, end.record), end.node_ids)
    _reading_ended(self, end)


_reading_ended = _ReadRun._on_result


def _always_may_be_sent(self: HintedHandoff, number: int) -> None:
    kept = self._entries.get(number)
    if kept is not None:
        self._remove(number)


# -- forwarding --------------------------------------------------------------------------------------------------


def _offer_again(self: ForwardedWrites, node_id: int, answer: PeerResult) -> None:
    _answered(self, node_id, NoReply(sent=False) if isinstance(answer, NoReply) else answer)


_answered = ForwardedWrites._on_reply


def _silence_is_no(self: ForwardedWrites, places: list[int]) -> None:
    for place in places:
        self._batch.pending(place).report(ReplicasUnavailable(self._batch.needed, 0, ()))


# -- locks -------------------------------------------------------------------------------------------------------


def _released_with_its_fence(state: LockState, token: bytes, only: Any = None) -> LockState | None:
    after = after_release(state, token, only)
    return None if after is None else LockState(0, after.permits, after.grants, after.recent)


def _acquired_by_counting(state: LockState, wish: Any, over: Any, now_ms: int) -> LockState | None:
    return after_acquire(state, wish, over, 0)


def _ends_early(since_s: float, grant: Any) -> float:
    return float(since_s + grant.ttl_ms / 1000 * 0.4)


def _sees_no_higher_fence(base: Record | None, fence: Any) -> int:
    return 0


# -- members -----------------------------------------------------------------------------------------------------


def _old_set_alone(self: JointVotes, node_ids: Collection[int]) -> int:
    return len(self.sets[0].intersection(node_ids))


async def _commit_unasked(
    self: TopologyRegister, topology: Topology, function: Any = lambda cell: cell
) -> RegisterValue:
    if topology.change is None and (following := function(await _change(self, topology)).following):
        self._adopt_topology(following)
    return await _change(self, topology, function)


_change = TopologyRegister.update


def _is_not_over(self: MembershipChange) -> bool:
    return self.phase not in (ChangePhase.DONE, ChangePhase.RETURNING, ChangePhase.ABORTED)


def _turned_back_from_anywhere(topology: Topology) -> Topology:
    move = topology.change
    if move.phase is ChangePhase.SWITCHED:
        electorate = tuple(node_id for node_id in topology.by_node_id if node_id not in move.joining)
        before = structs.replace(move, placement=topology.owners, voters=electorate)
        topology = structs.replace(topology, placement=move.placement, last_change=before)
    return abort_change(topology)


async def _drop_nothing(self: PartitionOperations, partition: int, limit: int) -> int:
    return 0


_MOVING = replace(scenarios.ONE, spares=3, operators=1, changes_rate=2.0, clients=4, think_s=0.2, duration_s=8.0)
_LOCKS = replace(ROUGH, clients=1, lockers=5, think_s=0.2, fenced=0.6, late_holders=0.6, duration_s=15.0, lost=0.0)
_FLOORS = replace(
    ROUGH,
    clients=4,
    keys=30,
    reads=3.0,
    puts=4.0,
    cases=0.0,
    deletes=5.0,
    duration_s=15.0,
    think_s=0.1,
    lost=0.12,
    tail=0.0,
    hasty_floors=True,
    purge_after_s=0.3,
    clock_offset_max_s=1.0,
    anti_entropy_interval_s=10.0,
)
"""Deletions that one replica misses, and keys that are left alone for long enough that this shows."""
_AMNESIA = replace(
    ROUGH,
    duration_s=15.0,
    kills_rate=1.0,
    wipes=6.0,
    down_s=0.1,
    partitions_rate=0.8,
    parted_s=1.0,
    lost=0.05,
    clock_offset_max_s=1.0,
)

# -- transactions ------------------------------------------------------------------------------------------------

_DEALS = replace(coordinator_failures.QUIET, transactors=5, keys=2, duration_s=2.0, think_s=0.1, delay_s=0.003)
_LOGGED = replace(ROUGH, logged=1.0)
_RACES = replace(coordinator_failures.QUIET, racers=3, duration_s=2.0, think_s=0.1, delay_s=0.003)


class _DropsReadLocks(Transaction):
    def __init__(self, request: TransactionRequest, attempt: TxnAttempt, propose: Propose, check: Check) -> None:
        written = {key for key, edit in request.operations if edit.writes}

        async def propose_and_drop(steps: Any) -> Any:
            outcomes = await propose(steps)
            await propose(
                [
                    (key, ResolveIntent(attempt))
                    for key, step in steps
                    if type(step) is WriteIntent and key not in written
                ]
            )
            return outcomes

        super().__init__(request, attempt, propose_and_drop, check)

    async def confirm(self) -> None:
        """It would notice."""


async def _presume_abort(attempt: TxnAttempt, key: bytes, propose: Propose) -> bool:
    await propose([(key, ResolveIntent(attempt))])
    return True


def _prepared_from_own_record(ballot: int, own: ReplicaState | None, _: object) -> PreparedBallot | None:
    return prepared_from(ballot, own, [])


def _forget_aborts(record: Record | None) -> TxnRecord:
    return structs.replace(txn_record_of(record), aborted=())


def _register_by_chance(self: TransactionService, request: TransactionRequest) -> bytes:
    return TXN_RECORD_PREFIX + self._context.random.randbytes(16).hex().encode()


FAULTS = (
    Fault(
        "accept-below-the-promise",
        "a replica accepts nothing below what it has promised",
        "two conditional writes both win, and one is lost",
        lambda: [patch.object(Acceptor, "may_accept", _accept_ignores_promise)],
        DUELS,
    ),
    Fault(
        "relay-past-a-promise",
        "copies between replicas obey the same rule as writes",
        "a value that lost comes up after the winner",
        lambda: [patch.object(Acceptor, "may_accept", _relay_ignores_promise)],
        DUELS,
    ),
    Fault(
        "ack-before-commit",
        "an answer waits for the commit of what it shows",
        "what was acknowledged is gone when the power is",
        lambda: [patch.object(Replica, "_reply", _reply_at_once)],
        replace(KILLED, commit_s=0.1, keys=4, kill_all=1.0, weak_writes=3.0),
    ),
    Fault(
        "keys-on-disk-taken-for-new",
        "only what was never held is not looked for on disk",
        "what was acknowledged is gone after a restart",
        lambda: [patch.object(KeyFilter, "fill", _find_nothing)],
        KILLED,
    ),
    Fault(
        "ballot-reused-after-restart",
        "a ceiling above every ballot is on disk before the ballot leaves",
        "one ballot bears two values",
        lambda: [
            patch.object(BallotClock, "__init__", _begin_without_ceiling),
            patch.object(BallotClock, "check_durable", _all_is_durable),
            patch.object(BallotClock, "now_ms", _time_stands_still),
        ],
        replace(DUELS, kills_rate=3.0, down_s=0.1, weak_writes=3.0, commit_s=0.002),
    ),
    Fault(
        "read-without-write-back",
        "a reader that finds the newest value on a minority brings it to a majority first",
        "a value is seen, and then the one before it",
        lambda: [patch.object(StrongRead, "write_back", _write_back_nothing)],
        DUELS,
    ),
    Fault(
        "own-value-reported-as-conflict",
        "a retry that meets its own value knows it",
        "a write that was applied is called refused",
        lambda: [
            patch.object(Proposer, "is_own", _nothing_is_own),
            patch.object(Proposer, "is_uncertain", _nothing_is_own),
        ],
        DUELS,
    ),
    Fault(
        "refusals-taken-for-a-no",
        "once an accept was sent, refusals prove nothing",
        "a write is done twice, or called failed and seen",
        lambda: [patch.object(Proposer, "note_failed_accept", _all_nack_means_no)],
        DUELS,
    ),
    Fault(
        "cached-ballot-shared",
        "one attempt at a time per key, and a prepared ballot is gone once it is taken",
        "one ballot bears two values",
        lambda: [
            patch.object(Primary, "submit", _start_at_once),
            patch.object(Primary, "release", _release_nothing),
            patch.object(PreparedBallots, "take", _take_and_leave),
        ],
        ROUGH,
    ),
    Fault(
        "conditions-go-blind",
        "who does not ask what is there has no condition to hold against it",
        "two conditional writes both win, and one is lost",
        lambda: [
            patch("kvstore.cluster.coordination.writing.primary.is_plain_put", _is_put),
            patch.object(PreparedBallots, "take", lambda *_: None),
        ],
        replace(
            ROUGH,
            keys=20,
            lost=0.0,
            tail=0.0,
            think_s=0.1,
            cases=9.0,
            duration_s=20.0,
        ),
    ),
    Fault(
        "second-proposer-after-silence",
        "a write that was handed to a primary is handed to nobody else",
        "it is applied twice",
        lambda: [patch.object(ForwardedWrites, "_on_reply", _offer_again)],
        replace(PARTED, lost=0.05, broken=0.02),
    ),
    Fault(
        "silence-taken-for-a-no",
        "a primary that does not answer may have applied the write",
        "a write is called not applied, and seen",
        lambda: [patch.object(ForwardedWrites, "_report_unknown", _silence_is_no)],
        PARTED,
    ),
    Fault(
        "batch-handed-over-twice",
        "puts of a batch that were handed to a primary are handed to nobody else",
        "they are applied twice",
        lambda: [patch.object(ForwardedWrites, "_on_reply", _offer_again)],
        replace(PARTED, lost=0.05, broken=0.02, batches=0.5),
    ),
    Fault(
        "silence-taken-for-a-no-to-a-batch",
        "a primary that does not answer may have applied the puts of a batch",
        "a write is called not applied, and seen",
        lambda: [patch.object(ForwardedWrites, "_report_unknown", _silence_is_no)],
        replace(PARTED, batches=0.5),
    ),
    Fault(
        "displaced-write-forgotten",
        "a weak write that a strong one pushes out is kept aside",
        "an acknowledged weak write is lost to an older value",
        lambda: [patch.object(Acceptor, "displaces", _displaces_nothing)],
        scenarios.UNCOMPARED,
        scenarios.push_out_the_only_copy,
    ),
    Fault(
        "touch-supersedes-weak-write",
        "a touch keeps the origin of the value that it renews",
        "a touch brings back a value that a weak write has replaced",
        lambda: [patch("kvstore.cluster.model.operations.is_touch_only", lambda _: False)],
        scenarios.UNCOMPARED,
        weak_races.touch_while_the_only_copy_is_away,
    ),
    Fault(
        "edit-supersedes-pending-weak-write",
        "a weak write whose client still waits is applied on top of the edits that did not see it",
        "a weak write that a majority acknowledged is lost",
        lambda: [
            patch.object(Merge, "is_superseded_by", lambda merge, base: base.value_version >= merge.record.version)
        ],
        _RACES,
    ),
    Fault(
        "weak-write-merged-twice",
        "a later write supersedes a weak write",
        "a weak write is applied again after it was replaced",
        lambda: [patch.object(Merge, "is_superseded_by", lambda merge, base: base.version == merge.record.version)],
        replace(PARTED, weak_writes=4.0),
    ),
    Fault(
        "hint-dropped",
        "a hint stays until its replica has it",
        "an eventual write that only a hint holds is lost",
        lambda: [patch.object(HintedHandoff, "_enqueue", _always_may_be_sent)],
        replace(
            ROUGH,
            nodes=5,
            partitions=8,
            clients=3,
            keys=60,
            think_s=0.2,
            reads=1.0,
            puts=0.0,
            cases=0.0,
            eventual_writes=8.0,
            partitions_rate=1.0,
            parted_s=12.0,
            lost=0.0,
            tail=0.0,
        ),
    ),
    Fault(
        "purge-before-all-hold-it",
        "all replicas are compared before a tombstone goes",
        "a value comes back that one of them had kept, or an acknowledged one counts as deleted",
        lambda: [patch.object(TombstoneCollector, "_compare", _compare_nothing)],
        _FLOORS,
    ),
    Fault(
        "vote-after-amnesia",
        "a replica that has lost its memory does not vote",
        "an acknowledged write is lost",
        lambda: [patch.object(StartupCheck, "_loss_reason", _nothing_contradicts)],
        _AMNESIA,
    ),
    Fault(
        "old-folder-asks-only-a-majority",
        "a folder that was copied hears one of every majority that it was part of",
        "what it forgot while one node was down is lost once only that one is up",
        lambda: [patch.object(StateLossDetector, "_replica_sets_if_copied", lambda *_: None)],
        replace(ROUGH, travels_rate=2.0, down_s=0.7, duration_s=12.0, lost=0.0, tail=0.0, clock_offset_max_s=1.0),
    ),
    Fault(
        "copy-taken-for-its-node",
        "a member is who answers at the member's address",
        "nodes that lost nothing recover for ever, and what was written to a copy is read",
        lambda: [patch("kvstore.cluster.link.handshake.check_caller_identity", lambda *_: None)],
        replace(ROUGH, copies_rate=1.0, duration_s=12.0, clock_offset_max_s=1.0),
    ),
    Fault(
        "expiry-not-settled",
        "a strong read settles what it finds expired",
        "a value is gone, and then there again, by a clock that is behind",
        lambda: [
            patch("kvstore.cluster.coordination.reading.key_reader.needs_read_back", _never_doubtful),
            patch.object(_ReadRun, "_on_result", _settled_by_nobody),
        ],
        replace(ROUGH, expiring=0.7, skew_s=2.0, deletes=0.0, duration_s=15.0, keys=3),
    ),
    Fault(
        "fence-reset-on-release",
        "a lock's fence outlives its release, and grows with time",
        "a later holder has a lower fence",
        lambda: [
            patch("kvstore.cluster.model.locks.lock.after_release", _released_with_its_fence),
            patch("kvstore.cluster.model.locks.lock.after_acquire", _acquired_by_counting),
        ],
        _LOCKS,
    ),
    Fault(
        "lease-broken-early",
        "a grant is watched for its whole lease before it is taken over",
        "two hold one lock",
        lambda: [patch("kvstore.cluster.model.locks.lease_tracker._expiry_s", _ends_early)],
        _LOCKS,
    ),
    Fault(
        "fence-not-looked-at",
        "a key refuses what comes under a lower fence than it has seen",
        "a late holder writes over the work of the next one",
        lambda: [patch("kvstore.cluster.model.changes.highest_fence_seen", _sees_no_higher_fence)],
        _LOCKS,
    ),
    Fault(
        "finish-without-both-majorities",
        "while a partition moves, a vote has to be won among its new replicas, too",
        "a write that came behind the stream is lost",
        lambda: [patch.object(JointVotes, "__call__", _old_set_alone)],
        scenarios.ONE,
        scenarios.write_behind_the_stream,
    ),
    Fault(
        "vote-before-the-stream-is-whole",
        "the new replicas alone count only once they have all",
        "keys are gone",
        lambda: [patch("kvstore.cluster.rebalancing.readiness.is_streamed", lambda *_: True)],
        _MOVING,
    ),
    Fault(
        "late-accept-of-a-removed-node",
        "what comes under an epoch before the last is refused",
        "a node that was given up wakes up, and its vote makes a majority that is none any more",
        lambda: [
            patch.object(Topology, "serves", lambda *_: True),
            patch("kvstore.cluster.link.local_node.allows_previous_epoch", lambda _: True),
        ],
        scenarios.THREE,
        scenarios.wake_up_the_replaced,
    ),
    Fault(
        "two-commits-at-once",
        "a majority of the members decides which change begins",
        "two topologies have one epoch",
        lambda: [patch.object(TopologyRegister, "update", _commit_unasked)],
        scenarios.THREE,
        scenarios.commit_twice,
    ),
    Fault(
        "abort-after-the-last-step",
        "once the new replicas alone have counted, there is no way back",
        "what they alone have taken is lost",
        lambda: [
            patch.object(MembershipChange, "may_abort", property(_is_not_over)),
            patch("kvstore.cluster.membership.epochs.abort_change", _turned_back_from_anywhere),
        ],
        scenarios.ONE,
        scenarios.abort_after_the_last_step,
    ),
    Fault(
        "abort-beside-the-last-step",
        "a topology that may have been chosen is not overwritten",
        "some nodes go on, and others go back",
        lambda: [patch.object(TopologyRegister, "apply_update", lambda _, cell, function: function(cell))],
        scenarios.THREE,
        scenarios.abort_beside_the_last_step,
    ),
    Fault(
        "moved-rows-kept",
        "a replica drops the partitions that it holds no longer",
        "their room is never given back",
        lambda: [patch.object(PartitionOperations, "drop", _drop_nothing)],
        _MOVING,
    ),
    Fault(
        "read-lock-dropped-early",
        "a key that is only read stays locked until all others are",
        "write skew, and snapshots of half a transfer",
        lambda: [patch("kvstore.cluster.transactions.transaction.Transaction", _DropsReadLocks)],
        _DEALS,
    ),
    Fault(
        "summaries-not-compared",
        "a shared prepare counts only if the replicas that promised hold the primary's record",
        "a primary that missed a write applies a change to the value before it",
        lambda: [patch("kvstore.cluster.coordination.writing.strong_rounds.prepared_from", _prepared_from_own_record)],
        ROUGH,
    ),
    Fault(
        "decision-forgotten",
        "the verdict of a coordinator that has crashed is found in its register",
        "half a transaction is applied",
        lambda: [patch("kvstore.cluster.transactions.transaction.resolve", _presume_abort)],
        coordinator_failures.QUIET,
        partial(coordinator_failures.block_nobody, fate="killed", steps=range(4, 7)),
    ),
    Fault(
        "late-prepare",
        "a verdict commits the very intents that it names",
        "a lock that comes again, late, is applied a second time",
        lambda: [patch.object(ResolveIntent, "commits", lambda unlock, _: unlock.committed != NONE)],
        coordinator_failures.QUIET,
        coordinator_failures.lock_again,
    ),
    Fault(
        "commit-after-abort",
        "an attempt that somebody has aborted can't give the verdict",
        "a coordinator that was paused acknowledges what is not applied",
        lambda: [patch("kvstore.cluster.model.intents.txn_record_of", _forget_aborts)],
        coordinator_failures.QUIET,
        partial(coordinator_failures.block_nobody, fate="paused", steps=range(3, 4)),
    ),
    Fault(
        "repetition-not-recognised",
        "all attempts of a request with a name have one register",
        "it is applied twice",
        lambda: [patch.object(TransactionService, "_record_key_of", _register_by_chance)],
        replace(_DEALS, repeated=1.0),
    ),
    Fault(
        "request-log-not-read",
        "an attempt looks for its request id in the key's log",
        "a retry is applied a second time",
        lambda: [patch.object(retries, "look_up", lambda *_: retries.RequestStatus.NEW)],
        _LOGGED,
    ),
    Fault(
        "refusal-not-logged",
        "the refusal of a conditional write is logged",
        "a write is applied after its client was told that it failed",
        lambda: [patch.object(retries, "with_logged_refusal", lambda _, base: base)],
        replace(_LOGGED, deletes=4.0),
    ),
    Fault(
        "request-log-not-inherited",
        "a record that skipped the prepare inherits the requests of the one that it replaces",
        "a retry after a weak write is applied a second time",
        lambda: [patch.object(Acceptor, "with_requests_of", lambda _, record, earlier: record)],
        replace(_LOGGED, weak_writes=8.0),
    ),
    Fault(
        "dropped-requests-not-remembered",
        "a request that may have been dropped from the log has an unknown outcome",
        "a retry on a busy key is applied a second time",
        lambda: [patch.object(retries, "ENTRIES_MAX", 2), patch.object(retries, "is_forgotten", lambda *_: False)],
        _LOGGED,
    ),
    Fault(
        "retry-skips-the-prepare",
        "only a fresh first attempt at the owner skips the prepare",
        "a retry is applied a second time",
        lambda: [patch.object(UnpreparedPuts, "may_skip_prepare", lambda *_: True)],
        replace(_LOGGED, lost=0.0, tail=0.0),
    ),
    Fault(
        "edit-handed-over-twice",
        "an edit that may have reached its primary goes to no other",
        "it is applied twice",
        lambda: [patch("kvstore.cluster.coordination.writing.forwarding.AtomicOperation", PutChange)],
        replace(_DEALS, broken=0.02),
    ),
    Fault(
        "at-least-not-looked-at",
        "a read waits for the version that its session has seen",
        "a client does not see its own write",
        lambda: [patch("kvstore.cluster.node.read_at_least", lambda _, reader, request: reader.read(request))],
        replace(_DEALS, partitions_rate=1.0),
    ),
)
BY_NAME = {fault.name: fault for fault in FAULTS}


@dataclass(frozen=True)
class Caught:
    """What gave a fault away."""

    seeds: int
    """How many it took."""
    seconds: float
    what: str


def catch(fault: Fault, seeds_max: int = SEEDS_MAX) -> Caught | None:
    """Tries seed after seed; None when none of them notices.

    A patch that the code can't run with is no proof: TypeError says that it has to follow the code.
    """
    began_s = process_time()
    with ExitStack() as stack:
        for one in fault.patches():
            stack.enter_context(one)
        for seed in range(seeds_max):
            try:
                run_seed(seed, fault.options, script=fault.script)
            except Violation as violation:
                if "TypeError" in str(violation) or "AttributeError" in str(violation):
                    raise TypeError(f"{fault.name} does not fit the code any more: {violation}") from violation
                return Caught(seed + 1, process_time() - began_s, str(violation).splitlines()[0])
    return None


def main(names: list[str]) -> int:
    """The command."""
    caught: dict[str, Caught | None] = {}
    for fault in [BY_NAME[name] for name in names] or FAULTS:
        found = caught[fault.name] = catch(fault)
        said = f"seed {found.seeds - 1}, {found.seconds:.1f} s: {found.what[:150]}" if found else "NOT CAUGHT"
        print(f"{fault.name:32} {said}", flush=True)
    return 0 if all(caught.values()) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
