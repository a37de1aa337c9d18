"""Coalescing: writes of one key that overwrite one another in the same instant need one proposal.

The strong writes of a key have an order, that of its queue, and each is a round of votes and a commit. Of a run of
writes that ask for nothing but to be written (no condition, no fence), all but the last are overwritten by the next at
once: no read could ever come between them. So only the last is proposed. Once it is chosen all of them are applied,
each under a version of its own below that of the last; if it is unknown whether it is, so it is of all; if nothing was
sent, none is.

A run of retry-safe writes is applied one after the other to the same record, whose log then has the result of each.

A run of edits, such as increments, is worked out on the value that is there, and proposed as one compare-and-set.

And a run of writes whose conditions fail is refused at once. What has been chosen, or was found on a majority, was the
state of the key at a moment of that turn. Those next in the queue who waited all through it could as well have had
their own turns at that moment; each would else need a round of votes to be told the same.

A version tells two writes apart: who writes on the condition that his own version is there is refused, for another went
over it. So each needs a ballot of this node's that nobody else was given, above all that the key has borne. A promised
ballot is fixed before it is known who will use it; where others wait, it is asked for with room below it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import cast

from msgspec.structs import replace

from kvstore.cluster.coordination.writing.batch import ChangeBatch, PendingWrite, by_itself, tell
from kvstore.cluster.model.changes import READ_BACK, PutChange, is_plain_put
from kvstore.cluster.model.operations import AtomicOperation, is_touch_only
from kvstore.cluster.model.requests import Condition, ConditionKind, Conflict, Unknown, WriteOk
from kvstore.cluster.protocol import retries
from kvstore.cluster.protocol.messages import ChangeOutcome, ReadBackResult
from kvstore.cluster.protocol.prepared import PreparedBallot
from kvstore.cluster.runtime.ballot_clock import ballot_below
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, is_intent

RESERVED_BALLOTS = 63
"""Ballots below one that is promised while others wait: so many writes can go before it. A millisecond has 4,096."""
FOLDED_BYTES_MAX = 1 << 20
"""Each append copies the value."""
DEADLINE_SPREAD_S_MAX = 1.0
"""How far apart their deadlines may be: the earliest becomes that of all."""
REMAINING_S_MIN = 0.1
"""Who has less time left goes alone, so that others are not told `unknown` for his sake."""


def coalesce_puts(first: PendingWrite, waiting: deque[PendingWrite], majority: int, now_s: float) -> PendingWrite:
    """The write whose turn it is and those behind it that can go with it, as one; these wait no longer."""
    may_go = partial(_may_go, first, majority, now_s, is_plain_put)
    along = list(takewhile(may_go, islice(waiting, RESERVED_BALLOTS))) if may_go(first) else []
    if not along:
        return first
    for _ in along:
        waiting.popleft()
    together = (first, *along)
    (last, place) = along[-1]
    deadline_s = min(batch.deadline_s for batch, _ in together)
    return ChangeBatch((last.changes[place],), majority, deadline_s, partial(_tell_each, together)), 0


def _may_go(
    first: PendingWrite, majority: int, now_s: float, is_alike: Callable[[object], bool], write: PendingWrite
) -> bool:
    batch, place = write
    apart_s = abs(batch.deadline_s - first[0].deadline_s)
    left_s = batch.deadline_s - now_s
    is_in_time = apart_s <= DEADLINE_SPREAD_S_MAX and left_s >= REMAINING_S_MIN
    return is_in_time and batch.needed <= majority and is_alike(batch.changes[place][1])


def folded(
    writes: Sequence[PendingWrite],
    prepared: PreparedBallot,
    majority: int,
    now_s: float,
    again: Callable[[list[PendingWrite]], None],
) -> tuple[PendingWrite, Record, int] | None:
    """Those of the first of these that are edits and apply, as one put under the prepared ballot; its record; how many.

    The base has not expired. again: is given them where it turns out to be there no longer.
    """
    assert prepared.base is not None
    base = prepared.base
    edits = list[AtomicOperation]()

    def is_alike(change: object) -> bool:
        return (
            type(change) is AtomicOperation
            and not (change.condition.kind or change.fence or change.request_id)
            and not record.is_expired(change.now_ms)
        )

    record = base
    size = 0
    for batch, place in takewhile(partial(_may_go, writes[0], majority, now_s, is_alike), writes):
        edit = cast(AtomicOperation, batch.changes[place][1])
        if size > FOLDED_BYTES_MAX or (after := edit.apply(record, prepared.ballot)) is None:
            break
        edits.append(edit)
        record = after
        size = size + len(after.value or b"")
    if not edits or base.value is None:
        return None
    together = list(writes[: len(edits)])
    key = writes[0][0].changes[writes[0][1]][0]
    unchanged = Condition(ConditionKind.IF_VERSION, base.version)
    put = PutChange(
        record.value, record.content_type, unchanged, record.expires_at_ms, keeps_value=is_touch_only(edits)
    )

    def ended(outcomes: Sequence[tuple[int, ChangeOutcome]]) -> None:
        ((_, outcome),), before = outcomes, cast(Record | None, base)
        if type(outcome) is Conflict:
            again(together)
        elif type(outcome) is not WriteOk:
            _tell_each(together, outcomes)
        else:
            for place, (write, edit) in enumerate(zip(together, edits, strict=True), 1):
                version = ballot_below(outcome.version, len(edits) - place)
                tell(write, edit.outcome(before, version, outcome.replicas))
                before = edit.apply(before, version)

    deadline_s = min(batch.deadline_s for batch, _ in together)
    return (
        (ChangeBatch(((key, put),), majority, deadline_s, ended, is_folded=True), 0),
        retries.with_request_log(put, base, record),
        len(edits),
    )


def logged_run(
    writes: Sequence[PendingWrite],
    prepared: PreparedBallot,
    majority: int,
    now_s: float,
    may_use_ballot: Callable[[object], bool],
    again: Callable[[list[PendingWrite]], None],
) -> tuple[PendingWrite, Record, int] | None:
    """Combine the leading retry-safe writes into one proposal. Return its write, its record and their number.

    The base has not expired. Writes whose results are not in the record that is settled in the end go to `again`.
    """

    def is_alike(change: object) -> bool:
        return retries.request_id_of(change) is not None and may_use_ballot(change)

    candidates = list(takewhile(partial(_may_go, writes[0], majority, now_s, is_alike), writes))
    assert prepared.base is not None
    record = prepared.base
    size = 0
    count = 0
    for batch, place in candidates:
        change = cast("PutChange | AtomicOperation", batch.changes[place][1])
        assert change.request_id is not None
        if size > FOLDED_BYTES_MAX or record.is_expired(change.now_ms):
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
    together = candidates[:count]

    def ended(outcomes: Sequence[tuple[int, ChangeOutcome]]) -> None:
        ((_, end),) = outcomes
        undecided = []
        for write in together:
            request = retries.request_id_of(write[0].changes[write[1]][1])
            outcome = (
                request and type(end) is ReadBackResult and retries.logged_outcome(end.record, request, end.replicas)
            )
            if outcome:
                tell(write, outcome)
            else:
                undecided.append((by_itself(write, partial(_tell_in_doubt, write)), 0))
        if undecided:
            again(undecided)

    key = writes[0][0].changes[writes[0][1]][0]
    batch = ChangeBatch(
        ((key, READ_BACK),), majority, min(one.deadline_s for one, _ in together), ended, is_folded=True
    )
    return (batch, 0), record.with_ballot(prepared.ballot, weak=False), count


def _tell_in_doubt(write: PendingWrite, outcome: ChangeOutcome) -> None:
    tell(write, retries.outcome_of_retry(outcome, write[0].needed))


def _tell_each(together: Sequence[PendingWrite], outcomes: Sequence[tuple[int, ChangeOutcome]]) -> None:
    ((_, outcome),) = outcomes
    for place, write in enumerate(together, 1):
        tell(write, outcome_of_earlier(outcome, len(together) - place))


def outcome_of_earlier(outcome: ChangeOutcome, steps: int) -> ChangeOutcome:
    """What became of a write so many places before the last, which had this outcome."""
    if (type(outcome) is WriteOk or type(outcome) is Unknown) and outcome.version is not None:
        return replace(outcome, version=ballot_below(outcome.version, steps))
    return outcome


def take_refused(waiting: deque[PendingWrite], count: int, settled: Record | None) -> list[PendingWrite]:
    """Takes the first writes out of the queue, up to `count`, as far as none applies to what is on a majority.

    What expires may have done so for one of them and not for another: each finds that out by itself.
    """
    refused: list[PendingWrite] = []
    if settled is not None and (settled.expires_at_ms or is_intent(settled)):
        return refused
    ballot = settled.ballot if settled is not None else NONE
    while waiting and len(refused) < count:
        batch, place = waiting[0]
        change = batch.changes[place][1]
        if type(change) is not PutChange or change.request_id is not None or change.apply(settled, ballot) is not None:
            break
        refused.append(waiting.popleft())
    return refused
