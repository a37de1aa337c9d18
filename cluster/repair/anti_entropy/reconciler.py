"""Mending: each difference is looked at a second time, and the newer record goes to the side that lacks it.

Keys under a live write differ for a moment all the time, and what is under way needs no help. So nothing is sent for
a key unless both sides still hold what they held SECOND_LOOK_S before.

What is sent is an ordinary accept, to the other replica or to this node's own. There is no other door. Where only the
fences differ, both are sent the record with the fences of both: under the same ballot an accept does no more than join
them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from enum import Enum, auto

from kvstore.cluster.coordination.reading.read_repair import clear_promise
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages import (
    Accept,
    Accepted,
    ChangeOutcome,
    ReadBackResult,
    ReadRecord,
    RecordReply,
    Refused,
)
from kvstore.cluster.repair.anti_entropy.differences import Difference, ballot_of
from kvstore.cluster.repair.anti_entropy.peer_session import Asking
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary
from kvstore.storage.fences import fences_digest
from kvstore.storage.record import Record

SECOND_LOOK_S = 1.0
KEYS_AT_ONCE = 64
"""Keys of one wave: what is read and accepted together shares loads and commits."""
WAVE_BYTES = 16 << 20
"""About what the values of a wave may hold in memory. How large they are shows only in the wave before."""
VALUE_BYTES_GUESSED = 1 << 20
"""Of the largest value, before the first wave."""
BUSY = 16
"""Conversations of clients under way on this node, from which on a wave waits."""
BUSY_PAUSE_S = 0.05
CLEARINGS_AT_ONCE = 16
CLEARING_S_MAX = 15.0
"""No more rounds are begun after that: where the primaries of many keys are silent, the next comparison goes on."""


class _End(Enum):
    """What became of one difference."""

    VANISHED = auto()
    """Nothing differs any more, or something else does."""
    MOVED = auto()
    LEFT = auto()


class Mending:
    """Brings this node's replica and a peer's together."""

    def __init__(self, parts: NodeServices) -> None:
        self._parts = parts

    async def mend(self, asking: Asking, differences: Iterable[Difference]) -> set[bytes]:
        """Looks at the differences again, at least SECOND_LOOK_S after they were found; the keys that still differ."""
        left: set[bytes] = set()
        stuck: dict[bytes, Record] = {}
        todo = deque(differences)
        largest = VALUE_BYTES_GUESSED
        while todo and not asking.is_vain:
            await self._give_way()
            count = max(1, min(KEYS_AT_ONCE, WAVE_BYTES // largest))
            wave = [todo.popleft() for _ in range(min(count, len(todo)))]
            mended = [_Mended(self._parts, asking, difference) for difference in wave]
            await asyncio.gather(*(one.run() for one in mended))
            for one in mended:
                if one.end is _End.LEFT:
                    left.add(one.key)
                elif one.end is None and one.record is not None:
                    stuck[one.key] = one.record
            if sizes := [len(one.record.value or b"") for one in mended if one.record is not None]:
                largest = max(largest // 2, 1, *sizes)
        left |= {difference.key for difference in todo}
        return left | await self._clear(asking, stuck)

    async def _give_way(self) -> None:
        """Clients go first."""
        if len(self._parts.context.deadlines) >= BUSY:
            await asyncio.sleep(BUSY_PAUSE_S)

    async def _clear(self, asking: Asking, stuck: dict[bytes, Record]) -> set[bytes]:
        """Promises stand in the way of these; the keys of which they still do."""
        clock = self._parts.context.clock
        topology = self._parts.topology()
        until_s = clock.monotonic_s() + CLEARING_S_MAX
        left = set(stuck)

        async def clear(key: bytes) -> None:
            if clock.monotonic_s() >= until_s:
                return
            ended: asyncio.Future[ChangeOutcome] = asyncio.get_running_loop().create_future()
            clear_promise(self._parts.context, topology, key, stuck[key], ended.set_result)
            if isinstance(await ended, ReadBackResult):
                asking.tally.keys_cleared += 1
                left.discard(key)

        await for_each_concurrently(stuck, clear, CLEARINGS_AT_ONCE)
        return left


class _Mended:
    """One difference on its way."""

    __slots__ = ("_asking", "_difference", "_parts", "end", "key", "record")

    def __init__(self, parts: NodeServices, asking: Asking, difference: Difference) -> None:
        self._parts = parts
        self._asking = asking
        self._difference = difference
        self.key = difference.key
        self.record: Record | None = None
        """The newer one, once it is known."""
        self.end: _End | None = None
        """None at the end: a promise stands in the way."""

    async def run(self) -> None:
        """The second look, and the accept."""
        asking = self._asking
        difference = self._difference
        is_newer_here = difference.is_newer_here
        needs_room = difference.here is None or not difference.here.tombstone
        if is_newer_here and not self._parts.context.peer_health.is_writable(asking.node_id, needs_room):
            self.end = _End.LEFT
            return
        is_value_here = is_newer_here or difference.is_of_fences
        here = await asking.here(ReadRecord(self.key, value=is_value_here))
        if isinstance(here, RecordReply) and not _is_still(here, difference.here):
            self.end = _End.VANISHED
            return
        there = await asking.there(ReadRecord(self.key, value=not is_value_here))
        if not isinstance(here, RecordReply) or not isinstance(there, RecordReply):
            self.end = _End.LEFT
        elif not _is_still(there, difference.there):
            self.end = _End.VANISHED
        else:
            asking.tally.note(self.key)
            if difference.is_of_fences:
                await self._join_fences(here.record, there.record)
            else:
                self.record = here.record if is_newer_here else there.record
                await self._bring(is_newer_here)

    async def _bring(self, is_newer_here: bool) -> None:
        asking = self._asking
        record = self.record
        assert record is not None, "what is newer than something is something"
        ask = asking.there if is_newer_here else asking.here
        older = self._difference.there if is_newer_here else self._difference.here
        answer = await ask(Accept(self.key, record, NONE, yielding=record.weak))
        if isinstance(answer, Refused) and older is not None and _only_yields(answer, record, older.promised):
            answer = await ask(Accept(self.key, record, NONE))
        if isinstance(answer, Accepted):
            self.end = _End.MOVED
            if is_newer_here:
                asking.tally.keys_sent += 1
            else:
                asking.tally.keys_fetched += 1
        elif not isinstance(answer, Refused):
            self.end = _End.LEFT
        elif answer.ballot >= record.ballot:
            self.end = _End.VANISHED

    async def _join_fences(self, here: Record | None, there: Record | None) -> None:
        """One write that bears other fences here than there: an accept for who lacks any."""
        assert here is not None, "what bears a ballot is a record"
        assert there is not None, "what bears a ballot is a record"
        asking = self._asking
        self.record = record = here.with_fences(there.fences)
        answers = []
        if record.fences != there.fences:
            answers.append(await asking.there(Accept(self.key, record, NONE)))
            asking.tally.keys_sent += isinstance(answers[-1], Accepted)
        if record.fences != here.fences:
            answers.append(await asking.here(Accept(self.key, record, NONE)))
            asking.tally.keys_fetched += isinstance(answers[-1], Accepted)
        if all(isinstance(answer, Accepted) for answer in answers):
            self.end = _End.MOVED
        else:  # newer there by now, or unfit
            self.end = _End.VANISHED if any(isinstance(answer, Refused) for answer in answers) else _End.LEFT


def _is_still(held: RecordReply, row: RowSummary | None) -> bool:
    """Whether the replica holds what the row said."""
    record = held.record
    here = (NONE, 0) if record is None else (record.ballot, fences_digest(record.fences))
    return here == (ballot_of(row), row.fences if row is not None else 0)


def _only_yields(refused: Refused, record: Record, promised: int) -> bool:
    """Whether the ballot would do, and nothing stands in the way but the courtesy to a strong proposer.

    It is not at work if its promise is the one from the first look: a ballot that was prepared once and is kept for
    later, which the key's newer record has outdated.
    """
    return record.weak and refused.ballot < record.ballot >= refused.promised == promised
