"""Orders a request after what its session has seen, and adds what the request shows to the session."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Literal

from msgspec.structs import astuple, replace

from kvstore.cluster.commands.command import Command, Kind, OnOutcome, Refused
from kvstore.cluster.commands.node_access import NodeAccess
from kvstore.cluster.coordination.reading.at_least import read_at_least
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import InvalidValue, OperationResult
from kvstore.cluster.model.requests import (
    Conflict,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    Unknown,
    VersionMissing,
    WriteOk,
)
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.cluster.outbox.progress import DELIVERY_SHARE, POLL_S
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.cluster.transactions.outcomes import TxnCompleted

READS_AT_ONCE = 32
"""The limit on one request's concurrent reads of its session's keys, each of which fetches a value."""
TOMBSTONE_READ_S_MIN = 0.5
"""The read after a failed condition gets this long even if the write has used up the request's timeout."""

type Use = tuple[bytes, Literal["put", "change", "other"]]
"""What an operation of a batch does with its key. A change is an increment, an append or a patch."""


class Sessions:
    def __init__(self, node: NodeAccess) -> None:
        self._node = node

    def make_room(self, command: Command) -> None:
        """Make a put or delete strong if its session cannot track the key."""
        session = command.session
        if session is not None and command.kind is Kind.WRITE and session.reserve(command.operations[0][0]) is None:
            command.make_strong(self._node.majority)

    async def follow(self, command: Command) -> None:
        """Make a command come after everything that its session has seen of its keys."""
        if (session := command.session) is None:
            return
        key, operation = command.operations[0]
        is_ordered = operation.deletes or command.is_weak_change or self._node.deliveries.has_patches(key)
        uses_outbox = command.level is not Level.STRONG and is_ordered
        await self._follow(command, [key for key, _ in command.operations], uses_outbox)
        if command.kind is not Kind.WRITE:
            deadline_s = command.deadline_s - (1 - DELIVERY_SHARE) * command.left_s
            follow = partial(self._follow_weak_write, session, command.level, deadline_s)
            await for_each_concurrently([*filter(session.version_of, dict(command.operations))], follow, READS_AT_ONCE)
        seen = session.version_before_change(key) if command.is_weak_change else session.version_of(key)
        command.above = max(command.above, seen)

    async def _follow_weak_write(self, session: SessionVersions, level: Level, deadline_s: float, key: bytes) -> None:
        """Wait until an operation on the key's value would find the session's weak put or delete. Raises Refused.

        Otherwise its result would supersede that write. A strong operation needs it on a majority, and a weak change
        on the nearest replica, from which its delivery merges it. A version that no replica has any more is ignored.
        """
        node, now_s = self._node, asyncio.get_running_loop().time
        read = ReadRequest(key, Level.WEAK, 1, 0, at_least=session.version_of(key), ignores_intent=True)
        while node.refusal is None:
            read = replace(read, timeout_s=max(deadline_s - now_s(), POLL_S))
            found = await read_at_least(node.services, node.coordinator.reader, read)
            if isinstance(found, VersionMissing):
                return
            if not isinstance(found, ReadOk):
                raise Refused(found if isinstance(found, ReplicasUnavailable) else _unreached(node.majority))
            if found.record is None or not found.record.weak or read.level is Level.STRONG:
                return
            if level is Level.STRONG:
                read = ReadRequest(key, level, node.majority, 0, at_least=read.at_least)
            elif found.acks == 1:
                return
            elif now_s() + POLL_S >= deadline_s:
                raise Refused(_unreached(1))
            else:
                await asyncio.sleep(POLL_S)

    async def follow_batch(self, batch: Command, uses: Sequence[Use]) -> None:
        """Make room for a batch's keys, or else make it strong, and wait for the session's weak changes."""
        assert batch.session is not None
        is_weak = batch.level is not Level.STRONG
        has_room = batch.session.reserve_all((key, is_weak and use == "change") for key, use in uses)
        last_puts = {key: index for index, (key, use) in enumerate(uses) if use == "put"}
        # A weak put would overtake the batch's own change of its key, which waits in the outbox.
        overtakes = any(use == "change" and index < last_puts.get(key, 0) for index, (key, use) in enumerate(uses))
        if overtakes or not has_room:
            batch.make_strong(self._node.majority)
        await self._follow(batch, last_puts, uses_outbox=False)
        await self._follow(batch, [key for key, _ in uses], batch.level is not Level.STRONG)

    async def _follow(self, command: Command, keys: Iterable[bytes], uses_outbox: bool) -> None:
        assert command.session is not None
        on_wait = command.submitter.on_wait
        command.allow(await self.wait_for_changes(command.session, keys, command.left_s, on_wait, uses_outbox))

    async def wait_for_changes(
        self,
        session: SessionVersions,
        keys: Iterable[bytes],
        timeout_s: float,
        on_wait: Callable[[], None],
        uses_outbox: bool,
    ) -> float:
        """Wait until the session's weak changes of these keys are delivered, and return the time left. Raises Refused.

        A request that `uses_outbox` comes after the changes in this node's outbox anyway, and does not wait for those.
        """
        is_here = self._node.deliveries.is_waiting_here
        changes = {
            key: change
            for key in keys
            if (change := session.waiting_change(key)) and not (uses_outbox and is_here(key, change))
        }
        if not changes:
            return timeout_s
        now_s = asyncio.get_running_loop().time
        began_s = now_s()

        async def follow(key: bytes) -> None:
            left_s = timeout_s * DELIVERY_SHARE - (now_s() - began_s)
            if not isinstance(version := await self._node.wait_for_change(key, changes[key], left_s), int):
                raise Refused(version)
            session.record(key, version)
            session.record_change(key, changes[key], is_delivered=True)

        on_wait()
        await for_each_concurrently(changes, follow, READS_AT_ONCE)
        return max(timeout_s - (now_s() - began_s), timeout_s * (1 - DELIVERY_SHARE))

    async def record(self, command: Command, outcome: Any) -> Any:
        """Add an outcome to the command's session, and return it, or the failure to record it."""
        if (session := command.session) is None:
            return outcome
        key = command.operations[0][0]
        match outcome:
            case WriteOk():
                session.record(key, outcome.version)
            case OperationResult() if session.reserve_change(key):
                session.record_change(key, outcome.version)
            case OperationResult():  # The session has no room to note that the change is waiting.
                command.submitter.on_wait()
                version = await self._node.wait_for_change(key, outcome.version, command.left_s)
                if not isinstance(version, int):
                    return Unknown(version.needed, 1, (), None)
                session.record(key, version)
            case TxnCompleted(TxnApplied(results)):
                for (key, _), result in zip(command.operations, results, strict=True):
                    session.record(key, result.version)
            case _ if command.level is Level.STRONG:
                index, reason = astuple(outcome.result) if type(outcome) is TxnCompleted else (0, outcome)
                record = partial(self.record_conflict, session, command.operations[index][0], command.left_s)
                if (passed := await await_callback(partial(record, outcome=reason))) is not reason:
                    return passed
            case _:
                pass
        return outcome

    def record_conflict(
        self, session: SessionVersions, key: bytes, timeout_s: float, on_outcome: OnOutcome, outcome: Any
    ) -> None:
        """Pass on the outcome of a strong request, once the session has the state of the key that made it fail.

        A failure has no version if the key is absent, so a read then finds the tombstone. If that read fails, the
        outcome becomes ReplicasUnavailable, because the session must not see what it cannot record.
        """
        majority = self._node.majority

        def on_read(found: object) -> None:
            if isinstance(found, ReadOk):
                record_read(session, key, found)
            on_outcome(outcome if isinstance(found, ReadOk) else ReplicasUnavailable(majority, 0, ()))

        if isinstance(outcome, Conflict | InvalidValue):
            if outcome.version is None:
                timeout_s = max(timeout_s, TOMBSTONE_READ_S_MIN)
                self._node.begin_read(ReadRequest(key, Level.STRONG, majority, timeout_s), on_read)
                return
            session.record(key, outcome.version)
        on_outcome(outcome)


def _unreached(needed: int) -> ReplicasUnavailable:
    return ReplicasUnavailable(needed, 0, (), "the request must follow a write of its session that has not arrived yet")


def record_read(session: SessionVersions, key: bytes, found: ReadOk) -> None:
    """Record what a read has returned. No replica has the version of an estimate, so note its change instead."""
    if found.is_estimate:
        if found.change_version:
            session.record_change(key, found.change_version)
    elif found.record is not None:
        session.record(key, found.record.version)
