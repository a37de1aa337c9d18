"""The simulated clients that read and write a few keys in many ways.

Each client records its requests and their responses in the history, and concludes no more from a response than
docs/design/protocol.md guarantees.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from random import Random
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from kvstore.api.idempotency.request_ids import from_uuid7
from kvstore.backends.cluster.pool.request_ids import RequestIdSeries
from kvstore.cluster.coordination.driver import DEADLINE_CHECK_S
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    Conflict,
    FencingToken,
    InvalidFence,
    ListOk,
    ListRequest,
    NodeOverloaded,
    NoDiskSpace,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
    WriteOutcome,
)
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.transactions.outcomes import TxnCompleted
from kvstore.storage.request_log import RequestId
from tests.simulation.history import ClientOperation, Violation
from tests.simulation.loop import WALL_START_MS
from tests.simulation.machine import CONNECTION_BROKEN, ConnectionBroken, ConnectionRefused
from tests.support import commands
from tests.support.uuids import uuid7
from tests.support.write_requests import WriteOutcomes, WriteRequest

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

DEADLINE_SLACK_S = 4 * DEADLINE_CHECK_S
"""How long after its deadline a response may arrive."""
HANG_UP_S = 1.0
"""How much longer a client waits for a paused node before it closes the connection."""
KINDS = ("read", "put", "delete", "cas", "weak", "eventual", "weak-read", "listing")


BURST_MAX = 12
"""The maximum number of concurrent writes to one key in a burst."""


def _result_of(outcome: Any) -> object:
    """Return what all attempts of a write must agree on, or None if this outcome is not final."""
    if isinstance(outcome, TxnCompleted):
        return (
            tuple(result.version for result in outcome.result.results)
            if isinstance(outcome.result, TxnApplied)
            else "no"
        )
    return outcome.version if isinstance(outcome, WriteOk) else "no" if isinstance(outcome, Conflict) else None


class SimulatedClient:
    """A client of plain reads and writes. It has its own random generator, so other clients do not affect its draws."""

    def __init__(self, world: SimulatedWorld, name: str, seed: int) -> None:
        self.world = world
        self.name = name
        self.random = Random(seed)
        self.options = world.options
        self.history = world.history
        self.loop = world.loop
        self.known: dict[str, tuple[str | None, int]] = {}
        """The value and version of each key at this client's last strong read."""
        self._series = RequestIdSeries()
        self._series.client = seed >> 4
        self.queue_tickets: dict[str, int] = {}
        """The queue ticket from each key's last conflict, to be sent with the next compare-and-set."""

    @property
    def n(self) -> int:
        """The replication factor in the newest topology, which the node that gets a request may not know yet."""
        return self.world.topology.n

    # -- sending requests ------------------------------------------------------------------------------------------

    async def call(
        self,
        host: int,
        work: Callable[[ClusterNode], Coroutine[Any, Any, Any]],
        timeout_s: float,
        *,
        extra_wait_s: float = 0.0,
    ) -> Any:
        """Run `work` on a node, and return its result, CONNECTION_BROKEN or CONNECTION_REFUSED.

        Raises Violation if a node that was not paused misses the deadline. The deadline is not checked for requests
        that may block, which pass `extra_wait_s`.
        """
        machine = self.world.machines[host]
        process = machine.process
        pauses_before = process.lifetime.times_paused if process is not None and not process.lifetime.is_paused else -1
        began_s = self.loop.time()
        response = machine.call(work)
        await asyncio.wait([response], timeout=timeout_s + extra_wait_s + DEADLINE_SLACK_S + HANG_UP_S)
        if not response.done():
            assert process is not None
            if process.lifetime.is_alive and process.lifetime.times_paused == pauses_before and not extra_wait_s:
                raise Violation(f"Missed deadline: {self.name} got no response from n{host} within {timeout_s:g} s")
            response.set_result(CONNECTION_BROKEN)
        took_s = self.loop.time() - began_s
        if (
            took_s > timeout_s * 1.001 + DEADLINE_SLACK_S
            and not extra_wait_s
            and not isinstance(response.result(), ConnectionBroken)
        ):
            assert process is not None
            if process.lifetime.times_paused == pauses_before:
                raise Violation(
                    f"Missed deadline: n{host} responded to {self.name} after {took_s:g} s, not {timeout_s:g} s"
                )
        return response.result()

    def node(self) -> int:
        """Return a random host that is a member, or still believes that it is one."""
        members = self.world.members
        candidates = [
            machine
            for machine in self.world.machines
            if machine in members or (machine.process and machine.process.is_member)
        ]
        return self.random.choice(candidates).host

    def _new_value(self) -> str:
        self.world.value_count += 1
        return f"v{self.world.value_count}"

    # -- reads and writes ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send requests until the load ends."""
        options = self.options
        random = self.random
        weights = (
            options.reads,
            options.puts,
            options.deletes,
            options.cas_writes,
            options.weak_writes,
            options.eventual_writes,
            options.weak_reads,
            options.listings,
        )
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(random.expovariate(1 / options.think_s))
            if options.bursts and random.random() < options.bursts:
                await self.burst()
                continue
            if options.batches and random.random() < options.batches:
                await self.batch()
                continue
            count = 3 if random.random() < 0.1 else 1
            kinds = random.choices(KINDS, weights, k=count)
            jobs = [
                self.run_operation(kind, f"{self.name}.{number}" if number else self.name)
                for number, kind in enumerate(kinds)
            ]
            await asyncio.gather(*jobs)

    async def burst(self) -> None:
        """Send many concurrent writes to one key, so that its primary queues them. Mix in a few other operations."""
        random = self.random
        key = f"k{random.randrange(self.options.keys)}"
        hosts = [self.node() for _ in range(random.choice((1, 1, 3)))]
        jobs: list[Coroutine[Any, Any, Any]] = []
        for number in range(random.randint(3, BURST_MAX)):
            process = f"{self.name}.{number}"
            host = random.choice(hosts)
            roll = random.random()
            if roll < 0.05:
                jobs.append(self.read(process, host, key))
            elif roll < 0.1:
                jobs.append(self.cas(process, host, key))
            else:
                jobs.append(self.write(process, host, key, None if roll > 0.95 else self._new_value()))
        await asyncio.gather(*jobs)

    async def batch(self) -> None:
        """Write several keys through one node, as one request or as single writes that arrive together."""
        random = self.random
        options = self.options
        host = self.node()
        written: list[tuple[ClientOperation, WriteRequest]] = []
        for number, key in enumerate(random.sample(range(options.keys), random.randint(1, min(options.keys, 6)))):
            value, version = self.known.get(f"k{key}", (None, 0))
            condition = ALWAYS
            if value is not None and random.random() < 0.3:
                condition = Condition(ConditionKind.IF_VERSION, version)
            after = None if random.random() < 0.1 else self._new_value()
            expected = None if condition is ALWAYS else value
            written.append(
                self._begin_write(f"{self.name}.{number}", f"k{key}", after, condition=condition, expected=expected)
            )
        needed = max(request.needed for _, request in written)
        requests = [replace(request, needed=needed) for _, request in written]
        write = write_batch if self.world.value_count % 3 else write_singly
        result = await self.call(host, lambda node: write(node, requests), options.timeout_s)
        for number, (operation, request) in enumerate(written):
            outcome = result[number] if isinstance(result, list) else result
            self._finish_write(operation, host, outcome, request.condition)

    async def run_operation(self, kind: str, process: str) -> None:
        """Run one operation of the given kind on a random key and node."""
        random = self.random
        key = f"k{random.randrange(self.options.keys)}"
        host = self.node()
        if kind == "read":
            await self.read(process, host, key)
        elif kind == "weak-read":
            await self.read(process, host, key, level=random.choice((Level.WEAK, Level.EVENTUAL)))
        elif kind == "listing":
            await self.listing(process, host)
        elif kind == "cas":
            await self.cas(process, host, key)
        else:
            level = {"weak": Level.WEAK, "eventual": Level.EVENTUAL}.get(kind, Level.STRONG)
            is_delete = kind == "delete" or (level is not Level.STRONG and random.random() < self.options.deletes / 10)
            await self.write(process, host, key, None if is_delete else self._new_value(), level=level)

    async def read(
        self,
        process: str,
        host: int,
        key: str,
        *,
        level: Level = Level.STRONG,
        timeout_s: float = 0.0,
        fence: FencingToken | None = None,
    ) -> ClientOperation:
        """Read a key at any consistency level. The result of a strong read is remembered for compare-and-set."""
        timeout_s = timeout_s or self.options.timeout_s
        kind = "read" if level is Level.STRONG else "weak-read"
        needed = majority(self.n) if level is Level.STRONG else self.random.choice((1, 1, 2))
        operation = self.history.begin(self.loop.time(), process, kind, key)
        request = ReadRequest(key.encode(), level, needed, timeout_s, fence)
        operation.fence = fence.number if fence is not None else 0
        outcome = await self.call(host, lambda node: node.router.read(request), timeout_s)
        if isinstance(outcome, ReadOk):
            record = outcome.record
            value = text_of(record.value) if record is not None else None
            operation.version = record.version if record is not None else 0
            self._end(operation, host, "ok", value)
            if level is Level.STRONG and record is not None:
                self.known[key] = value, operation.version
        elif isinstance(outcome, InvalidFence):
            raise Violation(f"n{host} rejected the granted fencing token {operation.fence} of {self.name} as invalid")
        else:
            self._end(operation, host, "fail", None, type(outcome).__name__)
            if isinstance(outcome, Conflict) and outcome.fence:
                self.world.reported_fences.append((key, outcome.fence, operation.end or 0.0))
        return operation

    async def listing(self, process: str, host: int) -> None:
        """List all keys with strong consistency, and record the result as a strong read of each key."""
        options = self.options
        keys = [f"k{number}" for number in range(options.keys)]
        operations = [self.history.begin(self.loop.time(), f"{process}/{key}", "read", key) for key in keys]
        request = ListRequest(b"k", None, 100, True, Level.STRONG, majority(self.n), options.timeout_s)
        request = replace(request, reverse=self.random.random() < 0.3)
        outcome = await self.call(host, lambda node: node.lister.page(request), options.timeout_s)
        if not isinstance(outcome, ListOk) or outcome.next_after is not None:
            for operation in operations:
                self._end(operation, host, "fail", None, type(outcome).__name__)
            return
        found = {entry.key.decode(): entry for entry in outcome.entries}
        for operation in operations:
            record = found.get(operation.key)
            self._end(operation, host, "ok", text_of(record.value) if record is not None else None)

    async def cas(self, process: str, host: int, key: str) -> None:
        """Compare-and-set against the version that was last read, or create the key if it was absent."""
        random = self.random
        if key not in self.known or random.random() < 0.5:
            await self.read(process, self.node(), key)
        value, version = self.known.pop(key, (None, 0))
        condition = (
            Condition(ConditionKind.IF_VERSION, version) if value is not None else Condition(ConditionKind.IF_ABSENT)
        )
        after = None if value is not None and random.random() < 0.1 else self._new_value()
        await self.write(process, host, key, after, condition=condition, expected=value)

    async def write(
        self,
        process: str,
        host: int,
        key: str,
        value: str | None,
        *,
        level: Level = Level.STRONG,
        condition: Condition = ALWAYS,
        expected: str | None = None,
        fence: FencingToken | None = None,
    ) -> ClientOperation:
        """Send a put, a delete or a compare-and-set, and record its outcome."""
        operation, request = self._begin_write(
            process, key, value, level=level, condition=condition, expected=expected, fence=fence
        )
        if level is Level.STRONG and self.options.request_ids and self.random.random() < self.options.request_ids:
            operation.has_request_id = True
            outcome = await self.call_with_retries(
                host, lambda node, request_id: commands.submit(node, replace(request, request_id=request_id))
            )
        else:
            outcome = await self.call(host, lambda node: commands.submit(node, request), self.options.timeout_s)
        self._finish_write(operation, host, outcome, condition)
        return operation

    async def call_with_retries(
        self, host: int, send: Callable[[ClusterNode, RequestId], Coroutine[Any, Any, Any]]
    ) -> Any:
        """Send one write with a request id several times, as a client and a proxy would. Return its one outcome."""
        random = self.random
        series = self._series
        number = series.next_number
        series.next_number += 1
        series.unfinished[number] = None
        series.created_ms = max(series.created_ms, WALL_START_MS + int(self.loop.time() * 1000))
        request = RequestId(series.client, number, series.created_ms, next(iter(series.unfinished)))
        if self.options.uuids and random.random() < self.options.uuids:  # The HTTP layer waits out a later time.
            unix_ms = series.created_ms - random.choice((0, 0, 300, 5_000, 30_000))
            request = from_uuid7(uuid7(unix_ms=unix_ms, random_bits=series.client << 14 | number), 0)

        async def attempt(target: int, delay_s: float = 0.0) -> Any:
            await asyncio.sleep(delay_s)
            return await self.call(target, lambda node: send(node, request), self.options.timeout_s)

        duplicates = [attempt(self.node(), random.random() / 10)] if random.random() < 0.3 else []
        outcomes = await asyncio.gather(attempt(host), *duplicates)
        while len(outcomes) < 4 and random.random() < (0.3 if any(map(_result_of, outcomes)) else 0.9):
            outcomes.append(await attempt(self.node(), random.random() / 3))
        del series.unfinished[number]
        results = [outcome for outcome in outcomes if _result_of(outcome)]
        if len(set(map(_result_of, results))) > 1:
            raise Violation(f"The attempts of {request} have different results: {results}")
        if results:
            return results[0]
        return (
            CONNECTION_BROKEN
            if any(isinstance(outcome, Unknown | ConnectionBroken) for outcome in outcomes)
            else outcomes[-1]
        )

    def _begin_write(
        self,
        process: str,
        key: str,
        value: str | None,
        *,
        level: Level = Level.STRONG,
        condition: Condition = ALWAYS,
        expected: str | None = None,
        fence: FencingToken | None = None,
    ) -> tuple[ClientOperation, WriteRequest]:
        """Record the start of a write in the history, and return the operation with its request."""
        options = self.options
        random = self.random
        is_strong = level is Level.STRONG
        needs_more_replicas = random.random() < options.w_all
        kind = "delete" if value is None else "put"
        if condition is not ALWAYS:
            kind = "cas"
        elif not is_strong:
            kind = f"weak-{kind}"
        needed = (
            (self.n if needs_more_replicas else majority(self.n)) if is_strong else (2 if needs_more_replicas else 1)
        )
        ttl_ms = 0
        if value is not None and random.random() < options.expiring:
            ttl_ms = random.choice((300, 1_000, 4_000))
        operation = self.history.begin(self.loop.time(), process, kind, key, value, expected)
        operation.fence = fence.number if fence is not None else 0
        if ttl_ms:
            # Model the TTL as an operation that deletes only this value, at any time or never.
            self.history.begin(self.loop.time(), "time", "expiry", key, None, value)
        padding = b" " * options.value_bytes
        request = WriteRequest(
            key.encode(),
            value.encode() + padding if value is not None else None,
            "",
            level,
            needed,
            options.timeout_s,
            condition,
            ttl_ms,
            fence,
            self.queue_tickets.pop(key, 0) if condition is not ALWAYS else 0,
        )
        return operation, request

    def _finish_write(self, operation: ClientOperation, host: int, outcome: Any, condition: Condition) -> None:
        if isinstance(outcome, WriteOk):
            self.history.note_version(operation, outcome.version)
            operation.replicas = outcome.replicas
            if outcome.hinted:
                operation.replicas = tuple(sorted({*outcome.replicas, f"n{host}"}))
            self._end(operation, host, "ok", None)
        elif isinstance(outcome, Conflict):
            if outcome.version is not None and outcome.version == condition.version:
                raise Violation(f"{self.name} got a conflict on {operation.key} with the very version that it expected")
            seen = None if outcome.version is None else self.history.value_of(operation.key, outcome.version)
            self.queue_tickets[operation.key] = outcome.queue_ticket
            self._end(operation, host, "conflict", seen, f"fence {outcome.fence}" if outcome.fence else "")
            if outcome.fence:
                self.world.reported_fences.append((operation.key, outcome.fence, operation.end or 0.0))
        elif isinstance(outcome, InvalidFence):
            raise Violation(f"n{host} rejected the granted fencing token {operation.fence} of {self.name} as invalid")
        elif isinstance(outcome, Unknown | ConnectionBroken):
            if isinstance(outcome, Unknown) and outcome.version:
                self.history.note_version(operation, outcome.version)
            self._trace(operation, host, "unknown")
        else:
            assert isinstance(outcome, ReplicasUnavailable | NodeOverloaded | NoDiskSpace | ConnectionRefused), outcome
            self._end(operation, host, "fail", None, type(outcome).__name__)

    def _end(self, operation: ClientOperation, host: int, outcome: str, seen: str | None, reason: str = "") -> None:
        self.history.end(self.loop.time(), operation, outcome, seen)
        self._trace(operation, host, f"{outcome} {seen if operation.kind.endswith('read') or seen else ''} {reason}")

    def _trace(self, operation: ClientOperation, host: int, summary: str) -> None:
        values = f"{operation.expected}->{operation.value}" if operation.kind == "cas" else operation.value or ""
        fence = f" fence {operation.fence}" if operation.fence else ""
        self.world.trace.note(
            self.loop.time(),
            f"{operation.process} at n{host} since {operation.start:.4f}: "
            f"{operation.kind} {operation.key} {values}{fence}: {summary} ({operation.version})",
        )


async def write_singly(node: ClusterNode, requests: list[WriteRequest]) -> list[Any]:
    """Start the writes in one event loop iteration, so that they can share their messages."""
    return await asyncio.gather(*(commands.submit(node, request) for request in requests))


async def write_batch(node: ClusterNode, requests: Sequence[WriteRequest]) -> list[WriteOutcome]:
    """Send the writes as one batch, and return the outcome of each."""
    outcomes: dict[int, WriteOutcome] = {}
    ended = asyncio.get_running_loop().create_future()

    def on_outcomes(reported: WriteOutcomes) -> None:
        for index, outcome in reported:
            if index in outcomes:
                raise Violation(f"One write of a batch got two outcomes: {outcomes[index]!r}, {outcome!r}")
            outcomes[index] = outcome
        if len(outcomes) == len(requests):
            ended.set_result(None)

    commands.begin_group(node, requests, requests[0].timeout_s, on_outcomes)
    await ended
    return [outcomes[index] for index in range(len(requests))]


def text_of(value: bytes | None) -> str | None:
    """Return a value without its padding, as the history records it."""
    return None if value is None else value.decode().rstrip()
