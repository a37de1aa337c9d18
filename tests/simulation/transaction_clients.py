"""Clients of edits and transactions: on the keys of all other clients, and on accounts and logs of their own."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from kvstore.api.snapshot_pages import SnapshotIntentResolver
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import (
    AddAction,
    AppendAction,
    AtomicOperation,
    GetAction,
    OperationFailed,
    OperationResult,
    SetAction,
)
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
)
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.snapshots.errors import SnapshotError
from kvstore.cluster.snapshots.service import REPLY_TIMEOUT_S, Snapshot
from kvstore.cluster.transactions.outcomes import (
    NotYetSupported,
    TransactionRequest,
    TxnCompleted,
    TxnIdempotencyKey,
    TxnKeyReused,
)
from tests.simulation.clients import BURST_MAX, Client, Holder, text_of
from tests.simulation.history import Operation, Violation
from tests.simulation.machine import BROKEN, Broken
from tests.simulation.transaction_checks import ACCOUNTS, LOGS, OVERDRAFT, SNAPSHOT, Deal, Saved

Edits = Sequence[tuple[bytes, AtomicOperation]]
NOT_APPLIED = ReplicasUnavailable(0, 0, ())
TRIES_MAX = 4


class Transactor(Client):
    """Does what any client does, but its strong writes are edits; and what takes several keys."""

    async def once(self, kind: str, process: str) -> None:
        if self.options.backups and self.random.random() < self.options.backups:
            await self.back_up()
        elif self.random.random() < 0.3:
            await super().once(kind, process)
        else:
            works = (self.mix, self.mix, self.transfer, self.snapshot, self.append, self.read_at_least)
            await self.random.choice(works)(process)

    async def carry_out(self, host: int, edits: Edits, timeout_s: float = 0.0) -> Any:
        """Applied or Failed; else what is known after all repetitions. The ledger is told."""
        random = self.random
        options = self.options
        needed = self.n if random.random() < options.w_all else majority(self.n)
        request = TransactionRequest(edits, needed, timeout_s or options.timeout_s)
        deal = Deal(self.name, edits, self.journal.moment(self.loop.time()))
        self.world.ledger.deals.append(deal)
        if (
            len(edits) == 1
            and isinstance(edits[0][1].action, AppendAction)
            and options.logged > 0
            and random.random() < options.logged
        ):

            def send(node: ClusterNode, id_: Any) -> Any:
                return node.transactions.execute(
                    replace(request, operations=[(edits[0][0], replace(edits[0][1], request_id=id_))])
                )

            told = [await self.retried(host, send)]
            if isinstance(told[0], TxnCompleted):
                deal.answered(told[0].result, self.journal.moment(self.loop.time()))
        elif random.random() >= options.repeated:
            told = [await self._send(host, request, deal)]
        else:
            request = replace(
                request, idempotency_key=TxnIdempotencyKey(self._new_value().encode(), b"same", random.random() < 0.5)
            )
            hosts = [host, self.node()] if random.random() < 0.2 else [host]
            told = await asyncio.gather(*(self._send(one, request, deal) for one in hosts))
            while len(told) < TRIES_MAX and random.random() < (0.2 if deal.answer else 0.8):
                told.append(await self._send(self.node(), request, deal))
        deal.is_in_doubt = deal.answer is None and any(isinstance(one, Unknown | Broken) for one in told)
        return deal.answer or (BROKEN if deal.is_in_doubt else told[-1])

    async def _send(self, host: int, request: TransactionRequest, deal: Deal) -> Any:
        outcome = await self.ask(host, lambda node: node.transactions.execute(request), request.timeout_s)
        self.world.trace.note(self.loop.time(), f"{self.name} at n{host} since {deal.start:.4f}: {request}: {outcome}")
        if isinstance(outcome, TxnKeyReused):
            raise Violation(f"{self.name} is told that another request had the name of {request}")
        if isinstance(outcome, TxnCompleted):
            deal.answered(outcome.result, self.journal.moment(self.loop.time()))
        return NOT_APPLIED if isinstance(outcome, NotYetSupported) else outcome

    # -- the keys of all: the journal is told of each key for itself -------------------------------------------

    async def write(self, process: str, host: int, key: str, value: str | None, **how: Any) -> Operation:
        if how.get("level", Level.STRONG) is not Level.STRONG:
            return await super().write(process, host, key, value, **how)
        operation, edit = self._setting(process, key, value, **how)
        await self._carry_out_all(host, [(operation, edit)])
        return operation

    async def mix(self, process: str) -> None:
        """Reads or compares some keys, and writes others: two of these are a write skew, unless they are isolated."""
        random = self.random
        parts = []
        for number in random.sample(range(self.options.keys), min(self.options.keys, random.randint(2, 3))):
            key = f"k{number}"
            condition = ALWAYS
            known, version = self.known.pop(key, (None, 0))
            if known is not None:
                condition = Condition(ConditionKind.IF_VERSION, version)
            if random.random() < 0.5:
                reading = self.journal.begin(self.loop.time(), f"{process}/{key}", "read", key)
                parts.append((reading, AtomicOperation(GetAction(), condition)))
            else:
                value = None if random.random() < 0.1 else self._new_value()
                parts.append(self._setting(f"{process}/{key}", key, value, condition=condition, expected=known))
        await self._carry_out_all(self.node(), parts)

    def _setting(self, process: str, key: str, value: str | None, **how: Any) -> tuple[Operation, AtomicOperation]:
        operation, put = self._begin_write(process, key, value, **how)
        return operation, AtomicOperation(
            SetAction(put.value, returns_old=True), put.condition, None, put.fence, put.ttl_ms, put.queue_ticket
        )

    async def _carry_out_all(self, host: int, parts: Sequence[tuple[Operation, AtomicOperation]]) -> None:
        told = await self.carry_out(host, [(operation.key.encode(), edit) for operation, edit in parts])
        for place, (operation, edit) in enumerate(parts):
            if isinstance(told, TxnApplied):
                self._applied(operation, host, edit, told.results[place])
            elif not edit.writes:
                self._end(operation, host, "fail", None)
            elif isinstance(told, OperationFailed):
                self._written(operation, host, told.reason if place == told.index else NOT_APPLIED, edit.condition)
            else:
                self._written(operation, host, told, edit.condition)

    def _applied(self, operation: Operation, host: int, edit: AtomicOperation, result: OperationResult) -> None:
        if not edit.condition.holds(result.returned_value):
            raise Violation(f"{self.name}: {edit} was applied to {result.returned_value}")
        old = result.returned_value and text_of(result.returned_value.value)
        if edit.writes:
            operation.kind = "cas"
            operation.expected = old
            self._written(operation, host, WriteOk(result.version, 0, ()), edit.condition)
        else:
            operation.version = result.version
            self._end(operation, host, "ok", old)

    async def read_at_least(self, process: str) -> None:
        """A weak read in the session of whoever has just been told a version."""
        told = [one for one in self.journal.operations[-10:] if one.outcome == "ok" and one.version]
        if not told:
            return
        last = told[-1]
        host = self.node()
        timeout_s = self.options.timeout_s
        operation = self.journal.begin(self.loop.time(), process, "weak-read", last.key)
        request = ReadRequest(last.key.encode(), Level.WEAK, 1, timeout_s, at_least=last.version)
        found = await self.ask(host, lambda node: node.read(request), timeout_s)
        if not isinstance(found, ReadOk):
            self._end(operation, host, "fail", None, type(found).__name__)
            return
        if found.record.version < last.version if found.record else not self.options.hasty_floors:
            raise Violation(f"{process} asked n{host} for {last.key} at {last.version} at least, and got {found}")
        self._end(operation, host, "ok", found.record and text_of(found.record.value))

    # -- accounts and logs -------------------------------------------------------------------------------------

    async def transfer(self, process: str) -> None:
        """Of any amount."""
        await self.carry_out(self.node(), self.transfer_of(self.random.randint(1, OVERDRAFT)))

    def transfer_of(self, amount: int) -> Edits:
        """From one account to another, with a line in a log."""
        giver, taker = self.random.sample(ACCOUNTS, 2)
        edits = [
            (giver, AtomicOperation(AddAction(str(-amount), minimum=str(-OVERDRAFT)))),
            (taker, AtomicOperation(AddAction(str(amount)))),
        ]
        return [*edits, self.line_in(self.random.choice(LOGS))]

    async def snapshot(self, process: str, timeout_s: float = 0.0) -> Any:
        """Of all accounts and logs."""
        return await self.carry_out(self.node(), SNAPSHOT, timeout_s)

    async def back_up(self) -> None:
        """One node takes the snapshot; another reads it a little later."""

        async def take(node: ClusterNode) -> Snapshot | None:
            with suppress(SnapshotError):
                return await node.snapshots.take()

        async def read(node: ClusterNode) -> None:
            with suppress(SnapshotError):
                page, _ = await node.snapshots.page(snapshot.name, b"")
                entries = SnapshotIntentResolver(snapshot.moment_ms).resolve(
                    SnapshotEntry.from_record(*one) for one in page.records.items()
                )
                if page.last is None:
                    self.world.ledger.backups.append(Saved({one.key: one.value for one in entries}, start, end))
            node.snapshots.drop(snapshot.name, is_saved=False)

        start = self.journal.moment(self.loop.time())
        if isinstance(snapshot := await self.ask(self.node(), take, 2 * REPLY_TIMEOUT_S), Snapshot):
            end = self.journal.moment(self.loop.time())
            await asyncio.sleep(self.random.random() / 10)
            await self.ask(self.node(), read, 2 * REPLY_TIMEOUT_S)

    async def append(self, process: str) -> None:
        """To one log; now and then so many at once that they are proposed as one."""
        log = self.random.choice(LOGS)
        count = self.random.choice((1, 1, BURST_MAX))
        await asyncio.gather(*(self.carry_out(self.node(), [self.line_in(log)]) for _ in range(count)))

    def line_in(self, log: bytes) -> tuple[bytes, AtomicOperation]:
        """One that no other request appends."""
        return log, AtomicOperation(AppendAction(f"{self._new_value()}\n".encode(), "", 1 << 20))


class TransactingHolder(Transactor, Holder):
    """What it writes under its fence are edits."""
