"""Clients that read and write with random levels, `r` and `w`, to check the rule for R + W > N.

Their operations are also in the ordinary history, so strong reads with any `r` must stay linearizable.
"""

import asyncio
from collections.abc import Iterator
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from msgspec import UNSET
from msgspec.structs import replace

from kvstore.cluster.model.consistency import Level, LocalQuorum, majority
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import AtomicOperation, SetAction, TouchAction
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    ListOk,
    ListRequest,
    ReadOk,
    ReadRequest,
    Unknown,
    WriteOk,
)
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from kvstore.storage.live_row import LiveRow
from kvstore.tools.verify.checkers import quorums
from kvstore.tools.verify.describe import describe_operation
from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome
from tests.simulation.clients import SimulatedClient, text_of, write_batch, write_singly
from tests.simulation.history import ClientOperation, Violation
from tests.simulation.machine import ConnectionBroken
from tests.simulation.transaction_clients import NOT_APPLIED
from tests.support import commands
from tests.support.snapshot_listings import snapshot_page
from tests.support.write_requests import WriteRequest

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

KEYS = 3
"""The keys in a group. Only the first gets atomic operations, because they blur the order of weak writes."""
CALLS_PER_GROUP = 120
"""The clients then move on to new keys, because one delete with an unknown outcome explains every later absence."""
QuorumCall = tuple[ClientOperation, OperationKind, dict[str, Any]]
"""An operation, with its kind and its further fields in the format of `kvstore verify`."""


class QuorumClient(SimulatedClient):
    """A client that changes a key, and reads it at once through random nodes."""

    _site = ""
    """The site to which the current step sends its requests, if the weak ones have local quorums."""

    def node(self) -> int:
        here = [
            each.host for each in self.world.members if self.options.zone_of(each.host).startswith(f"{self._site}/")
        ]
        return self.random.choice(here) if here else super().node()

    async def run(self) -> None:
        random = self.random
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(random.expovariate(2 / self.options.think_s))
            current = len(self.world.quorum_calls) // CALLS_PER_GROUP
            only_reads = random.random() < 0.25  # A write must also outlast later restarts and membership changes.
            prefix = f"q{random.randint(0, current) if only_reads else current}/"
            keys = random.sample(_keys_under(prefix), KEYS)
            self._site = random.choice(self.options.named_sites + " " * 3).strip() if self.options.named_sites else ""
            if not only_reads:
                await self._change(keys)
            reads = (self._get, self._get, self._get, self._list, self._count)
            await asyncio.gather(*(random.choice(reads)(prefix, keys[0]) for _ in range(random.randint(1, 2))))

    async def _change(self, keys: list[str]) -> None:
        random = self.random
        roll = random.random()
        if keys[0].endswith("/0") and roll < 0.4:
            await random.choice((self._touch, self._touch, self._getset, self._create))(keys[0])
        elif roll > 0.9:
            await self._transact(keys[:2])
        else:
            await self._write(keys[: 2 if roll > 0.8 else 1], random.choice(list(Level)))

    def _draw_quorum(self, level: Level, host: int | None = None, *, is_write: bool = False) -> int:
        """Return any allowed `r` or `w`. The smallest and the largest are the most likely."""
        if self._site and level is not Level.STRONG and (site := self.world.topology.site_of(f"n{host}")).replicas:
            return site.quorum(is_write=is_write)
        lowest = majority(self.n) if level is Level.STRONG else 1
        return self.random.choice((lowest, self.n, self.random.randint(lowest, self.n)))

    def _epoch_at(self, host: int) -> int:
        """Return the oldest epoch that a request to this host can use."""
        process = self.world.machines[host].process
        return min(self.world.topology.epoch - 1, process.topology.epoch if process else 0)

    def _note(self, operation: ClientOperation, kind: OperationKind, epoch: int, needed: int, **fields: Any) -> None:
        """Record a finished call. If N has changed meanwhile, assume the largest N and the smallest quorum."""
        counts = self.world.epochs.replica_counts_since(epoch)
        quorum = {"r" if kind in quorums.READS else "w": min(needed, *counts), "n": max(counts)}
        site = {"site": needed.site.name} if isinstance(needed, LocalQuorum) else {}
        self.world.quorum_calls.append((operation, kind, quorum | site | fields))

    # -- writes ------------------------------------------------------------------------------------------------

    def _begin(self, key: str, level: Level, needed: int, condition: Condition) -> tuple[ClientOperation, WriteRequest]:
        value = None if condition is ALWAYS and self.random.random() < 0.25 else self._new_value()
        operation, request = self._begin_write(self.name, key, value, level=level, condition=condition)
        return operation, replace(request, needed=needed)

    def _finish(
        self, operation: ClientOperation, request: WriteRequest, host: int, epoch: int, outcome: Any, *, atomic: bool
    ) -> None:
        self._finish_write(operation, host, outcome, request.condition)
        flags = {flag: True for flag in ("deferred", "unreplicated") if getattr(outcome, flag, False)}
        fields = {"level": request.level, "node": f"n{host}", "ttl": request.ttl_ms / 1000, "atomic": atomic}
        self._note(operation, OperationKind.QUORUM_WRITE, epoch, request.needed, **fields, **flags)

    async def _write(self, keys: list[str], level: Level, condition: Condition = ALWAYS) -> None:
        """Put or delete one key, or several in a batch."""
        host, timeout_s = self.node(), self.options.timeout_s
        needed = self._draw_quorum(level, host, is_write=True)
        epoch = self._epoch_at(host)
        begun = [self._begin(key, level, needed, condition) for key in keys]
        requests = [request for _, request in begun]
        if len(keys) > 1:
            write = write_batch if level is Level.STRONG else write_singly
            result = await self.call(host, partial(write, requests=requests), timeout_s)
        elif level is Level.STRONG and self.random.random() < self.options.request_ids:
            begun[0][0].has_request_id = True
            result = await self.call_with_retries(
                host, lambda node, request_id: commands.submit(node, replace(requests[0], request_id=request_id))
            )
        else:
            result = await self.call(host, lambda node: commands.submit(node, requests[0]), timeout_s)
        for number, (operation, request) in enumerate(begun):
            outcome = result[number] if isinstance(result, list) else result
            self._finish(operation, request, host, epoch, outcome, atomic=condition is not ALWAYS)

    async def _create(self, key: str) -> None:
        await self._write([key], Level.STRONG, Condition(ConditionKind.IF_ABSENT))

    async def _getset(self, key: str) -> None:
        await self._transact([key], returns_old=True)

    async def _transact(self, keys: list[str], *, returns_old: bool = False) -> None:
        host, needed = self.node(), self._draw_quorum(Level.STRONG)
        epoch = self._epoch_at(host)
        begun = [self._begin(key, Level.STRONG, needed, ALWAYS) for key in keys]
        sets = [
            (put.key, AtomicOperation(SetAction(put.value, returns_old=returns_old), ttl_ms=put.ttl_ms))
            for _, put in begun
        ]
        for (operation, request), outcome in zip(begun, await self._execute(host, sets, needed), strict=True):
            self._finish(operation, request, host, epoch, outcome, atomic=returns_old)

    async def _touch(self, key: str) -> None:
        """Remove the key's TTL, which gives its value a new version."""
        host, needed = self.node(), self._draw_quorum(Level.STRONG)
        operation = self._begin_unlisted("touch", key)
        (outcome,) = await self._execute(host, [(key.encode(), AtomicOperation(TouchAction()))], needed)
        if isinstance(outcome, WriteOk):
            operation.version = outcome.version
            self._end(operation, host, "ok", None)
        if outcome is not NOT_APPLIED:
            self.world.quorum_calls.append((operation, OperationKind.TOUCH, {"node": f"n{host}"}))

    async def _execute(self, host: int, operations: list[tuple[bytes, AtomicOperation]], needed: int) -> list[Any]:
        """Run a transaction, and return the outcome of each operation as that of a plain write."""
        request = TransactionRequest(operations, needed, self.options.timeout_s)
        outcome = await self.call(host, lambda node: commands.submit(node, request), request.timeout_s)
        if isinstance(outcome, TxnCompleted) and isinstance(outcome.result, TxnApplied):
            return [WriteOk(result.version, 0, ()) for result in outcome.result.results]
        if isinstance(outcome, Unknown):
            outcome = replace(outcome, version=None)
        return [outcome if isinstance(outcome, Unknown | ConnectionBroken) else NOT_APPLIED] * len(operations)

    def _begin_unlisted(self, kind: str, key: str) -> ClientOperation:
        """Begin an operation that the ordinary history has no kind for."""
        return ClientOperation(self.name, kind, key, None, None, self.history.timestamp(self.loop.time()))

    # -- reads -------------------------------------------------------------------------------------------------

    def _begin_read(self, key: str, level: Level) -> ClientOperation:
        return self.history.begin(self.loop.time(), self.name, "read" if level is Level.STRONG else "weak-read", key)

    async def _get(self, prefix: str, key: str) -> None:
        host, level = self.node(), self.random.choice(list(Level))
        epoch = self._epoch_at(host)
        request = ReadRequest(key.encode(), level, self._draw_quorum(level, host), self.options.timeout_s)
        operation = self._begin_read(key, level)
        outcome = await self.call(host, lambda node: node.router.read(request), request.timeout_s)
        if not isinstance(outcome, ReadOk):
            self._end(operation, host, "fail", None, type(outcome).__name__)
            return
        operation.version = outcome.record.version if outcome.record else 0
        self._end(operation, host, "ok", outcome.record and text_of(outcome.record.value))
        self._note(operation, OperationKind.QUORUM_READ, epoch, request.needed, level=level, node=f"n{host}", via="get")

    async def _list(self, prefix: str, key: str) -> None:
        request, via = self._draw_listing(host := self.node(), prefix, KEYS + 1)
        epoch = self._epoch_at(host)
        operations = [self._begin_read(each, request.level) for each in _keys_under(prefix)]
        page = await self._read_page(host, request, via)
        rows: dict[bytes, LiveRow] = {row.key: row for row in page.entries} if page else {}
        for operation in operations:
            row = rows.get(operation.key.encode())
            operation.version = row.version if row else 0
            self._end(operation, host, "ok" if page else "fail", row and text_of(row.value))
            fields = {"level": request.level, "node": f"n{host}", "via": via}
            self._note(operation, OperationKind.QUORUM_READ, epoch, request.needed, **fields)

    async def _count(self, prefix: str, key: str) -> None:
        """Count the whole group, or one key. In the count of a group, two errors can cancel each other."""
        prefix = self.random.choice((prefix, key))
        request, via = self._draw_listing(host := self.node(), prefix, 0)
        epoch = self._epoch_at(host)
        operation = self._begin_unlisted("count", prefix)
        if page := await self._read_page(host, request, via):
            self._end(operation, host, "ok", str(page.count))
            fields = {"level": request.level, "node": f"n{host}", "via": via}
            self._note(operation, OperationKind.QUORUM_COUNT, epoch, request.needed, **fields)

    def _draw_listing(self, host: int, prefix: str, limit: int) -> tuple[ListRequest, str]:
        level = self.random.choice(list(Level))
        needed = self._draw_quorum(level, host)
        request = ListRequest(prefix.encode(), None, limit, bool(limit), level, needed, self.options.timeout_s)
        return request, "snapshot" if level is Level.STRONG and self.random.random() < 0.4 else "listing"

    async def _read_page(self, host: int, request: ListRequest, via: str) -> ListOk | None:
        """Return the page if it covers the whole range."""
        read = partial(snapshot_page, request=request) if via == "snapshot" else lambda node: node.lister.page(request)
        page = await self.call(host, read, request.timeout_s)
        return page if isinstance(page, ListOk) and page.next_after is None else None


def _keys_under(prefix: str) -> list[str]:
    return [f"{prefix}{number}" for number in range(KEYS)]


def check(world: SimulatedWorld) -> None:
    """Raise Violation if a read has missed a write although their quorums overlap."""
    calls = sorted(world.quorum_calls, key=lambda call: call[0].start)
    for finding in quorums.check(History([*(_to_operation(*call) for call in calls), *_losses(world)])).findings[:1]:
        lines = (f"  {op.start:.4f}..{op.end} {op.key}: {describe_operation(op)}" for op in finding.operations)
        raise Violation("\n".join([f"Quorums: {finding.message}", *lines]))


def _losses(world: SimulatedWorld) -> Iterator[Operation]:
    """Yield the losses of state. A node that was given up counts as lost until it has learned of its removal."""
    keys = {operation.key.encode() for operation, _, _ in world.quorum_calls}
    periods = [(f"n{host}", at_s, at_s) for at_s, host, key in world.state_losses if key is None or key in keys]
    for node, start_s, end_s in (*periods, *world.epochs.given_up_periods()):
        loss = ClientOperation("fault", "disk-loss", node, None, None, start_s)
        if end_s < inf:
            loss.end, loss.outcome = end_s, "ok"
        yield _to_operation(loss, OperationKind.DISK_LOSS, {})


def _to_operation(operation: ClientOperation, kind: OperationKind, fields: dict[str, Any]) -> Operation:
    result: Any = int(operation.seen or 0) if kind == OperationKind.QUORUM_COUNT else operation.seen
    return Operation(
        process=operation.process,
        kind=kind,
        key=operation.key,
        argument=operation.value,
        expected=UNSET,
        start=operation.start,
        end=operation.end,
        outcome=Outcome(operation.outcome),
        result=result if kind in quorums.READS else UNSET,
        invoked=round(operation.start * 1e10),
        completed=None if operation.end is None else round(operation.end * 1e10),
        version=operation.version or UNSET,
        extra={name: value for name, value in fields.items() if value},
    )
