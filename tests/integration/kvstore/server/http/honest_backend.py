"""A backend and a view for tests: one store in memory that keeps the contract of kvstore/server/http/backend.py.

It is honest: what is written is read back, conditions and fences are checked, versions grow, deletions leave
tombstones. For outcomes that a store in memory never has, a test puts one in `next_outcome`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Any

from msgspec.structs import replace

from kvstore.api.stats_report import StatsReport
from kvstore.cluster.coordination.reading.replica_inspector import ComparisonPage, KeyComparison
from kvstore.cluster.membership.topology import Member, Topology
from kvstore.cluster.model.changes import PutChange, ReadBack
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import OperationFailed, evaluate
from kvstore.cluster.model.requests import (
    FencedReadOutcome,
    InvalidFence,
    ListOk,
    ListOutcome,
    ListRequest,
    ReadOk,
    ReadOutcome,
    ReadRequest,
    WriteOk,
    WriteOutcome,
    WriteOutcomes,
    WriteRequest,
)
from kvstore.cluster.protocol.repair_messages import PartitionRepaired
from kvstore.cluster.rebalancing.outcomes import ChangePlan
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.cluster.snapshots.errors import TooFewReplicas
from kvstore.cluster.transactions.outcomes import NotYetSupported, TransactionOutcome, TransactionRequest, TxnCompleted
from kvstore.cluster.watching.events import WatchSubscriber, WatchUnavailable
from kvstore.cluster.watching.service import WatchSubscription
from kvstore.server.http.backend import MemberView, Unreachable
from kvstore.storage.ballot import NONE, ballot_of
from kvstore.storage.engine import ScanEntry
from kvstore.storage.record import Record
from tests.support.memory_register import MemoryRegister

WRITTEN_MS = 1_760_000_000_000
NOW_MS = WRITTEN_MS + 12_345


class NotingAdmin:
    """Changes no members: notes what it is asked, and answers with `outcome`, or raises it."""

    def __init__(self) -> None:
        self.seen: list[tuple[Any, ...]] = []
        self.outcome: Any = ChangePlan("p", 4, (), 3, 3)

    def candidates(self) -> list[Member]:
        return [Member("n4", -1, "::1", 7104, "d")]

    def __getattr__(self, name: str) -> Any:
        return partial(self._answer, name)

    async def _answer(self, *asked: Any) -> Any:
        self.seen.append(asked)
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome


class NoCopies:
    """Replicas that hold nothing."""

    async def inspect_key(self, key: bytes, timeout_s: float) -> KeyComparison:
        return KeyComparison(key, 0, [], [], "same")

    async def page(self, prefix: bytes, after: bytes, limit: int, timeout_s: float) -> ComparisonPage:
        return ComparisonPage([], None, ())


class HonestBackend:
    """Three replicas that are always of one mind."""

    def __init__(self) -> None:
        self.admin = NotingAdmin()
        self.copies = NoCopies()
        self.register = cache(lambda key: MemoryRegister(SystemClock()))
        self.records: dict[bytes, Record] = {}
        self.granted: dict[str, int] = {}
        """The highest fence of each lock."""
        self.seen: list[Any] = []
        self.next_outcome: Any = None
        """Answered once, instead of the truth; an exception is raised."""
        self.gate: asyncio.Event | None = None
        """When there is one, requests wait for it."""
        self._count = 0
        self._news = asyncio.Event()

    async def transact(self, request: TransactionRequest) -> TransactionOutcome:
        """It remembers no request."""
        if request.idempotency_key is not None:
            return NotYetSupported(("n2",))
        await self._arrive(request)
        records = dict(self.records)
        results = []
        names = self._names(request.needed)
        for place, (key, edit) in enumerate(request.operations):
            ran = evaluate([replace(edit, now_ms=NOW_MS)], records.get(key), self._ballot())
            if isinstance(ran, OperationFailed):
                return TxnCompleted(OperationFailed(place, ran.reason), names)
            records[key] = ran.record
            results = results + ran.results
        self.records.update(records)
        return TxnCompleted(TxnApplied(results), names)

    def write_above(self, version: int) -> None:
        """Its versions only grow."""

    async def read(self, request: ReadRequest) -> FencedReadOutcome:
        await self._arrive(request)
        if self.next_outcome is not None:
            return self._staged()  # type: ignore[no-any-return]
        names = self._names(request.needed)
        fence = request.fence
        if fence is not None:
            if fence.number > self.granted.get(fence.lock, 0):
                return InvalidFence(self.granted.get(fence.lock, 0))
            settle = ReadBack(fence=fence)
            base = self.records.get(request.key)
            marked = settle.with_reader_fence(base, self._ballot() if base is None else base.ballot, NONE)
            if (refusal := settle.conflict(marked, names)) is not None:
                return refusal
            assert marked is not None
            self.records[request.key] = marked
        return ReadOk(self.records.get(request.key), len(names), names)

    async def write(self, request: WriteRequest) -> WriteOutcome:
        await self._arrive(request)
        if self.next_outcome is not None:
            return self._staged()  # type: ignore[no-any-return]
        base = self.records.get(request.key)
        names = self._names(request.needed)
        fence = request.fence
        if fence is not None and fence.number > self.granted.get(fence.lock, 0):
            return InvalidFence(self.granted.get(fence.lock, 0))
        expires_at_ms = request.expires_at_ms(NOW_MS)
        change = PutChange(request.value, request.content_type, request.condition, expires_at_ms, NOW_MS, fence)
        ballot = self._ballot()
        record = change.apply(base, ballot)
        if record is None:
            return change.conflict(base, names)
        self._count += 1
        self.records[request.key] = record
        return WriteOk(ballot, len(names), names)

    @property
    def snapshots(self) -> None:
        raise TooFewReplicas("there are no replicas")

    restoring = snapshots

    def begin_read(self, request: ReadRequest, on_outcome: Callable[[ReadOutcome], None]) -> None:
        self._begin(self.read(request), on_outcome)

    def begin_write(self, request: WriteRequest, on_outcome: Callable[[WriteOutcome], None]) -> None:
        self._begin(self.write(request), on_outcome)

    def begin_writes(
        self, requests: Sequence[WriteRequest], timeout_s: float, on_outcomes: Callable[[WriteOutcomes], None]
    ) -> None:
        """One after another; what one of them raises is that one's."""
        for place, request in enumerate(requests):
            told: Callable[[Any], None] = partial(_tell_one, on_outcomes, place)
            try:
                self.begin_write(replace(request, timeout_s=timeout_s), told)
            except Exception as fault:
                told(fault)

    async def list(self, request: ListRequest) -> ListOutcome:
        await self._arrive(request)
        if self.next_outcome is not None:
            return self._staged()  # type: ignore[no-any-return]
        after = request.after or b""
        keys = sorted(
            key
            for key, record in self.records.items()
            if record.value is not None and key.startswith(request.prefix) and key > after
        )
        page = keys[: request.limit]
        names = self._names(request.needed)
        entries = [self._entry(key, request.values) for key in page]
        return ListOk(entries, page[-1] if len(keys) > len(page) else None, len(names), names)

    async def watch(self, prefix: bytes, after: str, watcher: WatchSubscriber, timeout_s: float) -> WatchSubscription:
        """Streams are tested with real nodes."""
        raise WatchUnavailable("a stand-in keeps no log")

    def known_size(self, key: bytes) -> int | None:
        return len(self.records[key].value or b"") if key in self.records else 0

    async def look_up_sizes(self, keys: Iterable[bytes], timeout_s: float, *, quorum: bool) -> dict[bytes, ScanEntry]:
        return {key: ScanEntry.from_record(key, self.records[key], values=False) for key in keys if key in self.records}

    async def versions(self, key: bytes, timeout_s: float) -> Mapping[str, int | Unreachable | None]:
        record = self.records.get(key)
        return {"n1": record.version if record else None, "n2": None, "n3": "unreachable"}

    async def stats(self) -> StatsReport:
        return StatsReport("n1", [], [])

    async def repair(self, partition: int, timeout_s: float) -> PartitionRepaired | str:
        await self._arrive(("repair", partition, timeout_s))
        if self.next_outcome is not None:
            return self._staged()  # type: ignore[no-any-return]
        return "nobody is there" if partition == 63 else PartitionRepaired(1, 3, 1, 2, 0, 4_711, [2])

    async def arrived(self, count: int) -> None:
        """Waits until so many requests have come in."""
        while len(self.seen) < count:
            self._news.clear()
            await self._news.wait()

    def _begin(self, work: Coroutine[Any, Any, Any], on_outcome: Callable[[Any], None]) -> None:
        """Done before this returns, unless requests wait."""
        if self.gate is not None:
            asyncio.get_running_loop().create_task(work).add_done_callback(lambda task: on_outcome(task.result()))
            return
        try:
            work.send(None)
        except StopIteration as ended:
            on_outcome(ended.value)

    async def _arrive(self, request: Any) -> None:
        self.seen.append(request)
        self._news.set()
        if self.gate is not None:
            await self.gate.wait()

    def _staged(self) -> Any:
        outcome = self.next_outcome
        self.next_outcome = None
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _ballot(self) -> int:
        return ballot_of(WRITTEN_MS, self._count // 1000, self._count % 1000)

    def _names(self, needed: int) -> tuple[str, ...]:
        return ("n1", "n3", "n2")[:needed]

    def _entry(self, key: bytes, values: bool) -> ScanEntry:
        record = self.records[key]
        shown = record if values else record.without_value()
        return ScanEntry(key, shown, len(record.value or b""), False)


class ThreeNodes:
    """A view of three members that never changes."""

    node_name = "n1"
    cluster_name = "kvstore"
    is_restore_unfinished = False
    topology = Topology("c0ffee", 4, tuple(Member(f"n{node_id + 1}", node_id, "", 0) for node_id in range(3)), 3, 64)
    convergence: Mapping[str, object] = {"hints": 7, "hints_sole": 1, "purge_held_back_by": ["n3 is away"]}

    def supports_request_ids(self) -> bool:
        return False

    def request_time_ms(self) -> int | None:
        return None

    def __init__(self) -> None:
        self.reasons: list[str] = []
        self.members = [
            MemberView("n1", 0, "127.0.0.1:7001", "127.0.0.1:7101", "a", "self", "11" * 16),
            MemberView("n2", 1, "db2.example:7001", "127.0.0.1:7102", "b", "alive", "22" * 16),
            MemberView("n3", 2, None, "db3.example:7103", "c", "suspect", None),
        ]

    def primary(self, partition: int) -> str:
        return "n2"

    def not_ready_reasons(self) -> Sequence[str]:
        return self.reasons


def _tell_one(on_outcomes: Callable[[WriteOutcomes], None], place: int, outcome: WriteOutcome) -> None:
    on_outcomes([(place, outcome)])
