"""Groups: repeatable writes that wait for one key at one node are one transaction, or a busy counter would crawl.

Its keys are that key and the registers of its members, each of which must be empty, and is given its member's verdict.
So a repetition finds there what it would find of a write that went alone. Whatever is in a group's way dissolves it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.cluster.model.intents import (
    BUSY,
    OUTCOME_RETENTION_MS,
    TxnApplied,
    TxnAttempt,
    TxnOutcome,
    TxnRecord,
    WriteIntent,
    intent_of,
)
from kvstore.cluster.model.operations import AtomicOperation, Evaluated, OperationResult, SetAction, evaluate
from kvstore.cluster.model.requests import Condition, ConditionKind, NodeOverloaded
from kvstore.cluster.protocol.messages import ReadBackResult
from kvstore.cluster.runtime.tasks import Tasks, set_result_once
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest
from kvstore.cluster.transactions.transaction import Check, Propose, Transaction
from kvstore.storage.ballot import NONE, node_id_of

MEMBERS_MAX = 64
VALUE_BYTES_MAX = 16 * 1024
TIMEOUT_S_MIN = 0.5
WAITING_SHARE = 0.5
"""The earliest deadline is the group's. So who has less time goes alone, and who has waited for so much is refused."""
EMPTY = Condition(ConditionKind.IF_ABSENT)


class Member(NamedTuple):
    """A request, where it is decided, and by when. Of a group it has one edit."""

    request: TransactionRequest
    register: bytes
    deadline_s: float


def may_join(request: TransactionRequest, majority: int) -> bool:
    """Whether it is a small write that asks for nothing but to be made once."""
    (_, edit), *others = request.edits
    is_plain = edit.writes and not (others or edit.condition.kind or edit.fence or request.needed > majority)
    is_small = len(getattr(edit.action, "value", None) or b"") <= VALUE_BYTES_MAX
    return request.once is not None and is_plain and is_small and request.timeout_s >= TIMEOUT_S_MIN


class Group(Transaction):
    """One attempt; its results are those of its members, in order. No I/O."""

    def __init__(self, members: Sequence[Member], attempt: TxnAttempt, propose: Propose, check: Check) -> None:
        edits = [member.request.edits[0] for member in members]
        super().__init__(replace(members[0].request, edits=edits, once=None), attempt, propose, check)
        self._members = members
        self._results = list[OperationResult]()

    async def confirm(self) -> NodeOverloaded | None:
        """Locks the registers instead. No plain write goes there, so their intents stand."""
        (intent,) = self.intents.values()
        assert intent is not None
        # Only the last version is ever stored. The others lie just below it, in slots that are given out last.
        below = intent.version - node_id_of(intent.version)
        record = intent.before
        versions = [*range(below - len(self._members) + 1, below), intent.version]
        if versions[0] <= record.version:
            return BUSY
        for (_, edit), version in zip(self._request.edits, versions, strict=True):
            ran = evaluate([edit], record, version)
            assert isinstance(ran, Evaluated), "else it would not be locked"
            record = ran.record
            self._results = self._results + ran.results
        locks = list(map(self._lock_of, self._members, self._results))
        for (register, _), outcome in zip(locks, await self._propose(locks), strict=True):
            held = intent_of(outcome.record) if isinstance(outcome, ReadBackResult) else None
            self.intents[register] = held if held is not None and held.attempt == self.attempt else None
        return None if all(self.intents.values()) else BUSY

    def _lock_of(self, member: Member, result: OperationResult) -> tuple[bytes, WriteIntent]:
        once = member.request.once
        began_ms = self.attempt.began_ms
        assert once is not None
        verdict = TxnOutcome(
            self.attempt.number, {}, once.fingerprint, TxnApplied([result]), once.versioned_fingerprint
        )
        decided = TxnRecord(verdict, kept_until_ms=began_ms + OUTCOME_RETENTION_MS).record(NONE)
        edit = AtomicOperation(
            SetAction(decided.value, decided.content_type), EMPTY, ttl_ms=OUTCOME_RETENTION_MS, now_ms=began_ms
        )
        return member.register, WriteIntent(self.attempt, (edit,), holds_other_keys=True)

    def _answer(self) -> TxnApplied:
        return TxnApplied(self._results)


Together = Callable[[Sequence[Member]], Awaitable[Sequence[TransactionOutcome | None]]]
"""Carries them out. None: that one is surely not applied, and goes on alone."""
_Waiting = dict["asyncio.Future[TransactionOutcome | None]", Member]


class Gathering:
    """One node's. Who comes while others are carried out at his key is of the next group."""

    def __init__(self, tasks: Tasks, together: Together) -> None:
        self._tasks = tasks
        self._together = together
        self._waiting: dict[bytes, _Waiting] = {}

    async def join(self, member: Member) -> TransactionOutcome | None:
        """See Together."""
        loop = asyncio.get_running_loop()
        key = member.request.edits[0][0]
        if key not in self._waiting:
            self._waiting[key] = {}
            self._tasks.spawn(self._serve(key), "write in groups")
        waiting = self._waiting[key]
        ended = asyncio.Future[TransactionOutcome | None]()
        waiting[ended] = member

        def give_up() -> None:
            if waiting.pop(ended, None) is not None:
                set_result_once(ended, BUSY)

        timer = loop.call_later(WAITING_SHARE * member.request.timeout_s, give_up)
        try:
            return await ended
        finally:
            timer.cancel()

    async def _serve(self, key: bytes) -> None:
        waiting = self._waiting[key]
        while waiting:
            by_register = {member.register: ended for ended, member in list(waiting.items())[:MEMBERS_MAX]}
            group = {ended: waiting.pop(ended) for ended in by_register.values()}  # a repetition waits for the next
            try:
                for ended, outcome in zip(group, await self._together(list(group.values())), strict=True):
                    set_result_once(ended, outcome)
            except Exception as fault:
                for ended in group:
                    if not ended.done():
                        ended.set_exception(fault)
        del self._waiting[key]
