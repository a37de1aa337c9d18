"""Clients that use atomic operations and transactions, on the shared keys and on their own accounts and logs."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from kvstore.api.bodies.snapshot_pages import SnapshotIntentResolver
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
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.snapshots.errors import SnapshotError
from kvstore.cluster.snapshots.service import REPLY_TIMEOUT_S, Snapshot
from kvstore.cluster.transactions.outcomes import (
    TransactionRequest,
    TxnCompleted,
    TxnIdempotencyKey,
    TxnKeyReused,
)
from tests.simulation.clients import BURST_MAX, SimulatedClient, text_of
from tests.simulation.history import ClientOperation, Violation
from tests.simulation.lock_clients import LockClient
from tests.simulation.loop import WALL_START_MS
from tests.simulation.machine import CONNECTION_BROKEN, ConnectionBroken
from tests.simulation.snapshot_listings import list_one_moment
from tests.simulation.transaction_checks import ACCOUNTS, LOGS, OVERDRAFT, SNAPSHOT, SavedBackup, TransactionCall
from tests.support import commands

KeyedOperations = Sequence[tuple[bytes, AtomicOperation]]
NOT_APPLIED = ReplicasUnavailable(0, 0, ())
TRIES_MAX = 4


class TransactionClient(SimulatedClient):
    """A client whose strong writes are atomic operations, and that also runs multi-key transactions."""

    async def run_operation(self, kind: str, process: str) -> None:
        if self.options.backups and self.random.random() < self.options.backups:
            await self.back_up()
        elif self.options.snapshot_listings and self.random.random() < self.options.snapshot_listings:
            await list_one_moment(self, process)
        elif self.random.random() < 0.3:
            await super().run_operation(kind, process)
        else:
            actions = (
                self.mixed_transaction,
                self.mixed_transaction,
                self.transfer,
                self.snapshot,
                self.append,
                self.read_at_least,
            )
            await self.random.choice(actions)(process)

    async def execute(self, host: int, atomic_operations: KeyedOperations, timeout_s: float = 0.0) -> Any:
        """Run a transaction, possibly with retries, and record it in the transaction history.

        Return TxnApplied or OperationFailed if any attempt got a result, and otherwise the outcome of the attempts.
        """
        random = self.random
        options = self.options
        needed = self.n if random.random() < options.w_all else majority(self.n)
        request = TransactionRequest(atomic_operations, needed, timeout_s or options.timeout_s)
        call = TransactionCall(self.name, atomic_operations, self.history.timestamp(self.loop.time()))
        self.world.transactions.calls.append(call)
        if (
            len(atomic_operations) == 1
            and isinstance(atomic_operations[0][1].action, AppendAction)
            and options.request_ids > 0
            and random.random() < options.request_ids
        ):

            def send(node: ClusterNode, request_id: Any) -> Any:
                return commands.submit(
                    node,
                    replace(
                        request,
                        operations=[(atomic_operations[0][0], replace(atomic_operations[0][1], request_id=request_id))],
                    ),
                )

            outcomes = [await self.call_with_retries(host, send)]
            if isinstance(outcomes[0], TxnCompleted):
                call.note_result(outcomes[0].result, self.history.timestamp(self.loop.time()))
        elif random.random() >= options.idempotency_keys:
            outcomes = [await self._send(host, request, call)]
        else:
            is_generated = random.random() < 0.5
            created_ms = WALL_START_MS + int(self.loop.time() * 1000) if is_generated else 0
            key = TxnIdempotencyKey(self._new_value().encode(), b"same", is_generated, created_ms=created_ms)
            request = replace(request, idempotency_key=key)
            hosts = [host, self.node()] if random.random() < 0.2 else [host]
            outcomes = await asyncio.gather(*(self._send(target, request, call) for target in hosts))
            while len(outcomes) < TRIES_MAX and random.random() < (0.2 if call.result else 0.8):
                outcomes.append(await self._send(self.node(), request, call))
        call.is_in_doubt = call.result is None and any(
            isinstance(outcome, Unknown | ConnectionBroken) for outcome in outcomes
        )
        return call.result or (CONNECTION_BROKEN if call.is_in_doubt else outcomes[-1])

    async def _send(self, host: int, request: TransactionRequest, call: TransactionCall) -> Any:
        outcome = await self.call(host, lambda node: commands.submit(node, request), request.timeout_s)
        self.world.trace.note(self.loop.time(), f"{self.name} at n{host} since {call.start:.4f}: {request}: {outcome}")
        if isinstance(outcome, TxnKeyReused):
            raise Violation(f"{self.name} got TxnKeyReused, but no other request used the idempotency key of {request}")
        if isinstance(outcome, TxnCompleted):
            call.note_result(outcome.result, self.history.timestamp(self.loop.time()))
        return outcome

    # -- the shared keys, which are also recorded per key in the operation history ---------------------------------

    async def write(
        self, process: str, host: int, key: str, value: str | None, **write_options: Any
    ) -> ClientOperation:
        if write_options.get("level", Level.STRONG) is not Level.STRONG:
            return await super().write(process, host, key, value, **write_options)
        operation, atomic = self._begin_set(process, key, value, **write_options)
        await self._execute_and_record(host, [(operation, atomic)])
        return operation

    async def mixed_transaction(self, process: str, host: int | None = None) -> None:
        """Read or compare some keys and write others, which causes write skew unless transactions are isolated."""
        random = self.random
        parts = []
        for number in random.sample(range(self.options.keys), min(self.options.keys, random.randint(2, 3))):
            key = f"k{number}"
            condition = ALWAYS
            known, version = self.known.pop(key, (None, 0))
            if known is not None:
                condition = Condition(ConditionKind.IF_VERSION, version)
            if random.random() < 0.5:
                reading = self.history.begin(self.loop.time(), f"{process}/{key}", "read", key)
                parts.append((reading, AtomicOperation(GetAction(), condition)))
            else:
                value = None if random.random() < 0.1 else self._new_value()
                parts.append(self._begin_set(f"{process}/{key}", key, value, condition=condition, expected=known))
        await self._execute_and_record(self.node() if host is None else host, parts)

    def _begin_set(
        self, process: str, key: str, value: str | None, **write_options: Any
    ) -> tuple[ClientOperation, AtomicOperation]:
        operation, put = self._begin_write(process, key, value, **write_options)
        return operation, AtomicOperation(
            SetAction(put.value, returns_old=True), put.condition, None, put.fence, put.ttl_ms, put.queue_ticket
        )

    async def _execute_and_record(self, host: int, parts: Sequence[tuple[ClientOperation, AtomicOperation]]) -> None:
        result = await self.execute(host, [(operation.key.encode(), atomic) for operation, atomic in parts])
        for index, (operation, atomic) in enumerate(parts):
            if isinstance(result, TxnApplied):
                self._record_applied(operation, host, atomic, result.results[index])
            elif not atomic.writes:
                self._end(operation, host, "fail", None)
            elif isinstance(result, OperationFailed):
                self._finish_write(
                    operation, host, result.reason if index == result.index else NOT_APPLIED, atomic.condition
                )
            else:
                self._finish_write(operation, host, result, atomic.condition)

    def _record_applied(
        self, operation: ClientOperation, host: int, atomic: AtomicOperation, result: OperationResult
    ) -> None:
        if not atomic.condition.holds(result.returned_value):
            raise Violation(
                f"{self.name}: {atomic} was applied to {result.returned_value} although its condition was false"
            )
        old = result.returned_value and text_of(result.returned_value.value)
        if atomic.writes:
            operation.kind = "cas"
            operation.expected = old
            self._finish_write(operation, host, WriteOk(result.version, 0, ()), atomic.condition)
        else:
            operation.version = result.version
            self._end(operation, host, "ok", old)

    async def read_at_least(self, process: str) -> None:
        """Send a weak read that must return at least a recently acknowledged version."""
        acknowledged = [recent for recent in self.history.operations[-10:] if recent.outcome == "ok" and recent.version]
        if not acknowledged:
            return
        last = acknowledged[-1]
        host = self.node()
        timeout_s = self.options.timeout_s
        operation = self.history.begin(self.loop.time(), process, "weak-read", last.key)
        request = ReadRequest(last.key.encode(), Level.WEAK, 1, timeout_s, at_least=last.version)
        found = await self.call(host, lambda node: node.router.read(request), timeout_s)
        if not isinstance(found, ReadOk):
            self._end(operation, host, "fail", None, type(found).__name__)
            return
        if found.record.version < last.version if found.record else not self.options.aggressive_gc:
            raise Violation(f"{process} read {last.key} at n{host} with at_least={last.version}, but got {found}")
        self._end(operation, host, "ok", found.record and text_of(found.record.value))

    # -- accounts and logs -------------------------------------------------------------------------------------

    async def transfer(self, process: str) -> None:
        """Transfer a random amount between two accounts, sometimes several times at once so that a batch forms."""
        host = self.node()
        amounts = [self.random.randint(1, OVERDRAFT) for _ in range(self.random.choice((1, 1, 4)))]
        await asyncio.gather(*(self.execute(host, self.new_transfer(amount)) for amount in amounts))

    def new_transfer(self, amount: int) -> KeyedOperations:
        """Return the operations that move `amount` between two random accounts and append a line to a log."""
        payer, payee = self.random.sample(ACCOUNTS, 2)
        atomic_operations = [
            (payer, AtomicOperation(AddAction(str(-amount), minimum=str(-OVERDRAFT)))),
            (payee, AtomicOperation(AddAction(str(amount)))),
        ]
        return [*atomic_operations, self.new_log_line(self.random.choice(LOGS))]

    async def snapshot(self, process: str, timeout_s: float = 0.0) -> Any:
        """Read all accounts and logs in one transaction."""
        return await self.execute(self.node(), SNAPSHOT, timeout_s)

    async def back_up(self) -> None:
        """Take a snapshot through one node, and read it a little later through a random node."""

        async def take(node: ClusterNode) -> Snapshot | None:
            with suppress(SnapshotError):
                return await node.snapshots.take()

        async def read(node: ClusterNode) -> None:
            with suppress(SnapshotError):
                page = await node.snapshots.page(snapshot.name, b"")
                entries = SnapshotIntentResolver(snapshot.moment_ms).resolve(page.entries)
                if page.last is None:
                    self.world.transactions.backups.append(
                        SavedBackup({entry.key: entry.value for entry in entries}, start, end)
                    )
            node.snapshots.drop(snapshot.name, is_saved=False)

        start = self.history.timestamp(self.loop.time())
        if isinstance(snapshot := await self.call(self.node(), take, 2 * REPLY_TIMEOUT_S), Snapshot):
            end = self.history.timestamp(self.loop.time())
            await asyncio.sleep(self.random.random() / 10)
            await self.call(self.node(), read, 2 * REPLY_TIMEOUT_S)

    async def append(self, process: str) -> None:
        """Append to one log, sometimes with so many concurrent requests that the primary coalesces them."""
        log = self.random.choice(LOGS)
        count = self.random.choice((1, 1, BURST_MAX))
        await asyncio.gather(*(self.execute(self.node(), [self.new_log_line(log)]) for _ in range(count)))

    def new_log_line(self, log: bytes) -> tuple[bytes, AtomicOperation]:
        """Return an operation that appends a unique line to the log."""
        return log, AtomicOperation(AppendAction(f"{self._new_value()}\n".encode(), "", 1 << 20))


class TransactingLockClient(TransactionClient, LockClient):
    """A lock client whose fenced writes are atomic operations."""
