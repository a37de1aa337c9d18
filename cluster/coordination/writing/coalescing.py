"""Combines consecutive queued writes of one key into a single proposal.

The strong writes of a key are applied in queue order, and each normally costs a quorum round and a disk commit. In four
cases, a run of consecutive writes shares that cost:

1. Plain puts (no condition and no fencing token) overwrite each other, and no read can come between them. So only the
   last put is proposed. If it is chosen, all puts count as applied, each under its own version below the last one. If
   its outcome is unknown, so is the outcome of all. If nothing was sent, none was applied.
2. Retry-safe writes are applied in order to the same record, whose request log then holds the result of each.
3. Atomic operations, such as increments, are evaluated on the current value and proposed as one compare-and-set.
4. Conditional writes that fail are rejected together. A record that was chosen, or found on a majority, was the key's
   state at some moment during that proposal. Writes that waited during the whole proposal could have run at that
   moment, so they need no quorum round of their own to learn that their condition fails.

Every write needs its own version, because a compare-and-set on the version of an overwritten write must fail. So each
write in a run needs an unused ballot of this node that is above every earlier ballot of the key. A ballot is prepared
before the writes that will use it are known. When a key has a queue, the primary therefore reserves a range of ballots
below the ballot that it prepares.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import cast

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import OnOutcome
from kvstore.cluster.model.changes import READ_BACK, Compute, PutChange, is_plain_put
from kvstore.cluster.model.operations import AtomicOperation, is_touch_only
from kvstore.cluster.model.requests import Condition, ConditionKind, Conflict, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import Change, ChangeOutcome, ReadBackResult
from kvstore.cluster.protocol.prepared import PreparedBallot
from kvstore.cluster.protocol.writes import retries
from kvstore.cluster.runtime.ballot_clock import ballot_below
from kvstore.cluster.write_path.batch import PendingWrite, batch_of_one
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, is_intent

RESERVED_BALLOTS = 63
"""How many extra writes of one key can be combined into one Paxos proposal. Each write needs its own ballot as its
version, so the primary reserves this many ballots in advance. A millisecond has 4,096 ballots.
"""
COALESCED_BYTES_MAX = 1 << 20
"""The limit on the total size of the intermediate values when writes of one key are combined into one proposal. The
limit bounds the CPU time, because each append copies the whole value.
"""
DEADLINE_SPREAD_S_MAX = 1.0
"""How far apart the deadlines of writes may be if they are combined into one proposal. All get the earliest deadline.
"""
REMAINING_S_MIN = 0.1
"""A write with less time left than this is not combined with others, because they would all time out with it."""

CoalescedRun = tuple[PendingWrite, Record, int]
"""Several writes of one key combined into one: the combined write, the record to propose, and the number of writes."""
Requeue = Callable[[list[PendingWrite]], None]
"""A callback that puts writes back at the front of their key's queue."""


def coalesce_puts(first: PendingWrite, waiting: deque[PendingWrite], majority: int, now_s: float) -> PendingWrite:
    """Combine `first` with the unconditional puts that directly follow it, and remove those puts from `waiting`.

    Return the combined write, or `first` itself if no other write can join it.
    """
    can_join = partial(_can_join, first, majority, now_s, is_plain_put)
    followers = list(takewhile(can_join, islice(waiting, RESERVED_BALLOTS))) if can_join(first) else []
    if not followers:
        return first
    for _ in followers:
        waiting.popleft()
    run = (first, *followers)
    return _combined(run, run[-1].change, majority, partial(_report_each, run), is_coalesced=False)


def _combined(
    run: Sequence[PendingWrite],
    change: Change | Compute,
    majority: int,
    report: OnOutcome,
    *,
    is_coalesced: bool = True,
) -> PendingWrite:
    """Return the one write that stands for `run`. It has their earliest deadline, and gives `report` its outcome."""
    batch = batch_of_one(run[0].key, change, majority, min(write.deadline_s for write in run), report)
    batch.is_coalesced = is_coalesced
    return batch.pending()


def _can_join(
    first: PendingWrite,
    majority: int,
    now_s: float,
    is_eligible: Callable[[Change | Compute], bool],
    write: PendingWrite,
) -> bool:
    """Return True if `write` can be combined into the same proposal as `first`."""
    spread_s = abs(write.deadline_s - first.deadline_s)
    remaining_s = write.deadline_s - now_s
    is_in_time = spread_s <= DEADLINE_SPREAD_S_MAX and remaining_s >= REMAINING_S_MIN
    return is_in_time and write.batch.needed <= majority and is_eligible(write.change)


def coalesce_operations(
    writes: Sequence[PendingWrite], prepared: PreparedBallot, majority: int, now_s: float, requeue: Requeue
) -> CoalescedRun | None:
    """Combine the atomic operations at the start of `writes`, such as increments, into one compare-and-set.

    The operations are applied to the cached record `prepared.base`, which must not have expired. If the key turns out
    to hold another record, the operations are passed to `requeue`. Return None if not even the first write can be
    combined.
    """
    assert prepared.base is not None
    base = prepared.base
    operations = list[AtomicOperation]()

    def is_eligible(change: Change | Compute) -> bool:
        return (
            type(change) is AtomicOperation
            and not (change.condition.kind or change.fence or change.request_id)
            and not record.is_expired(change.now_ms)
        )

    record = base
    size = 0
    for write in takewhile(partial(_can_join, writes[0], majority, now_s, is_eligible), writes):
        operation = cast(AtomicOperation, write.change)
        if size > COALESCED_BYTES_MAX or (after := operation.apply(record, prepared.ballot)) is None:
            break
        operations.append(operation)
        record = after
        size = size + len(after.value or b"")
    if not operations or base.value is None:
        return None
    run = list(writes[: len(operations)])
    if_unchanged = Condition(ConditionKind.IF_VERSION, base.version)
    put = PutChange(
        record.value, record.content_type, if_unchanged, record.expires_at_ms, keeps_value=is_touch_only(operations)
    )
    if record.marks:
        put = replace(put, ancestry=record.ancestry)

    def report(outcome: ChangeOutcome) -> None:
        before: Record | None = base
        if type(outcome) is Conflict:
            requeue(run)
        elif type(outcome) is not WriteOk:
            _report_each(run, outcome)
        else:
            for position, (write, operation) in enumerate(zip(run, operations, strict=True), 1):
                version = ballot_below(outcome.version, len(operations) - position)
                write.report(operation.outcome(before, version, outcome.replicas))
                before = operation.apply(before, version) if position < len(run) else None

    return _combined(run, put, majority, report), retries.with_request_log(put, base, record), len(operations)


def coalesce_retry_safe(
    writes: Sequence[PendingWrite],
    prepared: PreparedBallot,
    majority: int,
    now_s: float,
    may_use_ballot: Callable[[Change | Compute], bool],
    requeue: Requeue,
) -> CoalescedRun | None:
    """Combine the writes with request ids (idempotency keys) at the start of `writes` into one Paxos proposal.

    The writes are applied to the cached record `prepared.base`, which must not have expired. If the record that is
    finally committed does not list a write's result, that write is passed to `requeue`. Return None if not even the
    first write can be combined.
    """

    def is_eligible(change: Change | Compute) -> bool:
        return change.request_id is not None and may_use_ballot(change)

    candidates = list(takewhile(partial(_can_join, writes[0], majority, now_s, is_eligible), writes))
    assert prepared.base is not None
    record = prepared.base
    size = 0
    count = 0
    for candidate in candidates:
        change = cast("PutChange | AtomicOperation", candidate.change)
        assert change.request_id is not None
        if size > COALESCED_BYTES_MAX or record.is_expired(change.now_ms):
            break
        if retries.look_up(record, change.request_id) is not retries.RequestStatus.NEW:
            break
        if (after := change.apply(record, ballot_below(prepared.ballot, len(candidates) - 1 - count))) is None:
            break
        record = retries.with_request_log(change, record, after)
        size = size + len(record.value or b"")
        count = count + 1
    if not count:
        return None
    run = candidates[:count]

    def report(end: ChangeOutcome) -> None:
        undecided = []
        for write in run:
            request = write.change.request_id
            if type(end) is ReadBackResult and (outcome := retries.logged_outcome(end.record, request, end.replicas)):
                write.report(outcome)
            else:
                undecided.append(write.detach(partial(_report_in_doubt, write)).pending())
        if undecided:
            requeue(undecided)

    return _combined(run, READ_BACK, majority, report), record.with_ballot(prepared.ballot, weak=False), count


def _report_in_doubt(write: PendingWrite, outcome: ChangeOutcome) -> None:
    """Report the outcome of a retried write. A failure becomes "unknown", because the first attempt may still apply."""
    write.report(retries.outcome_of_retry(outcome, write.batch.needed))


def _report_each(run: Sequence[PendingWrite], outcome: ChangeOutcome) -> None:
    """Report the outcome of one proposal to each of the writes that were combined into it."""
    for position, write in enumerate(run, 1):
        write.report(outcome_of_earlier(outcome, len(run) - position))


def outcome_of_earlier(outcome: ChangeOutcome, steps: int) -> ChangeOutcome:
    """Derive the outcome of one of several combined writes from the outcome of the last one.

    `steps` says how many writes before the last one it came. Only the version differs.
    """
    if (type(outcome) is WriteOk or type(outcome) is Unknown) and outcome.version is not None:
        return replace(outcome, version=ballot_below(outcome.version, steps))
    return outcome


def pop_conflicting(waiting: deque[PendingWrite], count: int, committed: Record | None) -> list[PendingWrite]:
    """Remove and return up to `count` puts from the front of `waiting` whose conditions fail on the committed record.

    Nothing is removed if a transaction has locked the key, or if the value has a TTL. A value may have expired for one
    write and not for another, so each write then needs its own proposal.
    """
    conflicting: list[PendingWrite] = []
    if committed is not None and (committed.expires_at_ms or is_intent(committed)):
        return conflicting
    ballot = committed.ballot if committed is not None else NONE
    while waiting and len(conflicting) < count:
        change = waiting[0].change
        if (
            type(change) is not PutChange
            or change.request_id is not None
            or change.apply(committed, ballot) is not None
        ):
            break
        conflicting.append(waiting.popleft())
    return conflicting
