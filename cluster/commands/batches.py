"""Runs the operations of a batch.

Operations on the same key run in the order of the request. Operations on different keys run concurrently, up to a
limit. They are started with callbacks, like single requests, because a task and a future for each operation would cost
more than the operation itself. Operations that start in the same event loop iteration share their messages to the
replicas (see cluster/coordination/).

An operation that is rejected for overload is retried here. A client cannot do that as it does for a single request: the
later operations on the key would have run already, and the batch's idempotency key would replay the rejection.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from enum import Enum
from functools import partial
from typing import Any

import structlog
from msgspec.structs import replace

from kvstore.cluster.commands.command import Command, Kind, OnOutcome, Refused, Submitter
from kvstore.cluster.commands.pipeline import Pipeline
from kvstore.cluster.commands.sessions import Use, record_read
from kvstore.cluster.model.consistency import Level, strong_quorum
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.operations import GetAction, SetAction
from kvstore.cluster.model.requests import NodeOverloaded, ReadOk, ReadRequest, WriteOk
from kvstore.cluster.runtime.backoff import BackoffSchedule

IN_FLIGHT_MAX = 128
"""How many operations of one batch may be in flight, and how many may start in one event loop iteration.

This many operations are enough to share network messages and disk commits efficiently, but too few to starve other
requests.
"""
IN_FLIGHT_BYTES_MAX = 8 << 20
"""The limit on the total size of the old and new values of a batch's operations in flight. It is half of a node's
budget for values. An operation that exceeds the limit by itself runs alone.
"""
REFILL_FRACTION = 0.5
"""More operations of a batch start once the number in flight has dropped to this fraction of its limit.

If each finished operation started the next one, operations would soon go out in small groups, and each group would need
its own messages and commits.
"""
RETRY_FRACTION = 0.7
"""No retry starts after this fraction of the request's timeout, because it might end with an unknown outcome."""
BACKOFF = BackoffSchedule(first_s=0.05, max_s=0.5, jitter=(0.5, 1.0))
"""The pauses before rejected operations are retried.

They ignore the wait that the rejection suggests, which is far too long just after a disk has stalled.
"""

NotStarted = Enum("NotStarted", "TIMED_OUT RESPONSE_FULL")
"""The outcomes of the operations that a batch has skipped."""
log = structlog.get_logger()


class BulkSubmitter(Submitter, frozen=True):
    def turn(self, keys: int, timeout_s: float) -> AbstractAsyncContextManager[float]:
        """Wait for a turn to work on many keys, and yield what is left of the timeout."""
        return nullcontext(timeout_s)

    def overload(self, is_read: bool, timeout_s: float, count: int) -> NodeOverloaded | None:
        """Return a rejection if this many strong operations would probably not finish in time."""
        return None


class Results:
    """Takes the outcomes of a batch as they arrive."""

    is_full = False
    """True if the values that the batch has read fill its response."""

    def __init__(self) -> None:
        self.outcomes: dict[int, Any] = {}

    def add(self, index: int, outcome: Any) -> None:
        """Take the outcome of an operation, or the exception that it has raised."""
        self.outcomes[index] = outcome

    def cannot_return(self, index: int) -> bool:
        """Return True for a get that need not run once the response is full."""
        return False


class Batch(Command):
    """Independent operations. The submitter may fill in `operations` and `sizes` when it admits the batch."""

    submitter: BulkSubmitter = BulkSubmitter()
    reads_needed: int = 1
    max_staleness_s: float | None = None
    sent_bytes: int = 0

    def make_strong(self, majority: int) -> None:
        self.reads_needed, self.max_staleness_s = strong_quorum(self.reads_needed, majority), None
        super().make_strong(majority)


async def run_batch(pipeline: Pipeline, batch: Batch, count: int, uses: Iterable[Use], results: Results) -> None:
    """Run a batch of `count` operations. `uses` describes them, and is read only if the batch has a session."""
    batch.start()
    if batch.session is not None:
        await pipeline.sessions.follow_batch(batch, [*uses])
    async with batch.submitter.turn(count, batch.left_s) as left_s:
        batch.allow(left_s)
        await batch.submitter.admit(batch)
        await BatchRun(pipeline, batch, results).run()


class BatchRun:
    """Schedules the operations of one batch, each known by its index."""

    def __init__(self, pipeline: Pipeline, batch: Batch, results: Results, block: int = 0) -> None:
        """With `block`, the operations start in blocks of that many, of which two are in flight."""
        self._pipeline = pipeline
        self._batch = batch
        self._operations = batch.operations
        self._results = results
        self._sizes = batch.sizes or {}
        self._loop = asyncio.get_running_loop()
        self._retry_until_s = batch.started_s + RETRY_FRACTION * batch.timeout_s
        self._ready: deque[int] = deque()
        """Operations that can start, because no earlier operation on their key is unfinished."""
        self._queued_by_key: dict[bytes, deque[int]] = {}
        """For each key, the operations that wait for an earlier operation on that key."""
        self._rejected: list[int] = []
        """Operations that wait for a retry. They still count as in flight, which slows the batch down."""
        self._retry_delay_s = BACKOFF.first_s
        self._in_flight = self._bytes_in_flight = 0
        self._in_flight_max = 2 * block or IN_FLIGHT_MAX
        self._starts_max = block or IN_FLIGHT_MAX
        """The number of operations that may start in one event loop iteration."""
        self._fits_at_once = batch.sent_bytes + sum(self._sizes.values()) <= IN_FLIGHT_BYTES_MAX
        """True if the values of all operations may be in flight together, so that their bytes need no counting."""
        self._unfinished = set(range(len(batch.operations)))
        self._is_starting = False
        self._finished: asyncio.Future[None] = self._loop.create_future()

    async def run(self) -> None:
        """Run all operations. If this is cancelled, no more start, and the outcomes of those in flight are dropped."""
        if len(dict(self._operations)) == len(self._operations):
            self._ready.extend(range(len(self._operations)))
        else:
            for index, (key, _) in enumerate(self._operations):
                self._queued_by_key.setdefault(key, deque()).append(index)
            self._ready.extend(queued.popleft() for queued in self._queued_by_key.values())
        if self._unfinished:
            self._start_ready()
            await self._finished

    def _start_ready(self) -> None:
        """Start as many ready operations as the limits allow.

        An operation that finishes synchronously frees its capacity at once. Even then, only a limited number of
        operations start in one event loop iteration.
        """
        if self._is_starting:
            return  # called from within the loop below, which will use the free capacity
        self._is_starting = True
        started = 0
        while self._ready and (capacity := self._in_flight_max - self._in_flight) > 0 and not self._finished.done():
            if started >= self._starts_max:
                self._loop.call_soon(self._start_ready)
                break
            group = self._take_fitting(min(capacity, self._starts_max - started, len(self._ready)))
            if not group:
                break
            started += len(group)
            self._in_flight += len(group)
            self._start(group)
        self._is_starting = False

    def _take_fitting(self, count: int) -> list[int]:
        """Take up to `count` ready operations, as long as the values in flight stay within IN_FLIGHT_BYTES_MAX."""
        if self._fits_at_once:
            return [self._ready.popleft() for _ in range(count)]
        group: list[int] = []
        while len(group) < count:
            cost = self._cost(self._ready[0])
            if self._bytes_in_flight and self._bytes_in_flight + cost > IN_FLIGHT_BYTES_MAX:
                break
            self._bytes_in_flight += cost
            group.append(self._ready.popleft())
        return group

    def _cost(self, index: int) -> int:
        """Return the bytes of memory that an operation needs for the stored value and the new value."""
        key, operation = self._operations[index]
        return self._sizes.get(key, 0) + len(getattr(operation.action, "value", None) or b"")

    def _start(self, indexes: list[int]) -> None:
        """Start operations. Strong puts and deletes form a group, unless they have a fencing token."""
        batch, results = self._batch, self._results
        left_s, is_strong = batch.deadline_s - self._loop.time(), batch.level is Level.STRONG
        group: list[int] = []
        for index in indexes:
            operation = self._operations[index][1]
            if results.is_full and results.cannot_return(index):
                self._on_outcome(index, NotStarted.RESPONSE_FULL)
            elif left_s <= 0:
                self._on_outcome(index, NotStarted.TIMED_OUT)
            elif batch.session is not None and operation.condition.kind:  # Its own command records a conflict.
                self._start_guarded([index], left_s, self._start_single)
            elif is_strong and type(operation.action) is SetAction and operation.fence is None:
                group.append(index)
            else:
                self._start_guarded([index], left_s, self._start_single)
        if group:
            self._start_guarded(group, left_s, self._start_group)

    def _start_guarded(self, indexes: list[int], left_s: float, start: Callable[[list[int], float], None]) -> None:
        is_read = type(self._operations[indexes[0]][1].action) is GetAction
        failure: object = None
        if self._batch.level is Level.STRONG:
            failure = self._batch.submitter.overload(is_read, left_s, len(indexes))
        try:
            if failure is None:
                start(indexes, left_s)
        except Exception as error:
            failure = error
        if failure is not None:
            self._on_outcomes(indexes, [(position, failure) for position in range(len(indexes))])

    def _start_group(self, indexes: list[int], left_s: float) -> None:
        batch, operations = self._batch, [*map(self._operations.__getitem__, indexes)]
        group = Command(Kind.GROUP, operations, batch.level, batch.needed, left_s, batch.author)
        if batch.session is not None:
            group.above = max(batch.session.version_of(key) for key, _ in operations)
        self._pipeline.begin_group(group, partial(self._on_outcomes, indexes))

    def _start_single(self, indexes: list[int], left_s: float) -> None:
        batch, session = self._batch, self._batch.session
        key, operation = self._operations[indexes[0]]
        on_outcome: OnOutcome = partial(self._on_outcome, indexes[0])
        if type(operation.action) is not GetAction:
            kind = Kind.WRITE if type(operation.action) is SetAction else Kind.OPERATION
            author = batch.author and Author(batch.author.token)
            command = Command(kind, [(key, operation)], batch.level, batch.needed, left_s, author, session=session)
            self._pipeline.begin(command, on_outcome)
            return
        bound_s = batch.max_staleness_s
        read = ReadRequest(key, batch.level, batch.reads_needed, left_s, operation.fence, max_staleness_s=bound_s)
        if session is not None:
            read = replace(read, at_least=session.version_of(key), in_session=True)
            on_outcome = partial(self._pipeline.sessions.record_conflict, session, key, left_s, on_outcome)
        self._pipeline.node.begin_read(read, on_outcome)

    def _schedule_retry(self, index: int) -> bool:
        """Start a rejected operation again after a pause. Return False if no time is left for that."""
        if not self._rejected:
            uniform = self._pipeline.node.services.context.random.uniform
            retry_at_s = self._loop.time() + BACKOFF.with_jitter(self._retry_delay_s, uniform)
            if retry_at_s > self._retry_until_s:
                return False
            self._loop.call_at(retry_at_s, self._retry_rejected)
            self._retry_delay_s = BACKOFF.next_delay_s(self._retry_delay_s)
        self._rejected.append(index)
        return True

    def _retry_rejected(self) -> None:
        group, self._rejected = self._rejected, []
        if not self._finished.done():
            self._start(group)

    def _on_outcome(self, index: int, outcome: Any) -> None:
        self._on_outcomes((index,), ((0, outcome.outcome if type(outcome) is Refused else outcome),))

    def _on_outcomes(self, indexes: Sequence[int], outcomes: Sequence[tuple[int, Any]]) -> None:
        """Pass on outcomes, each given with a position in `indexes`, and make the next operations of the keys ready."""
        unfinished, session = self._unfinished, self._batch.session
        is_over, before = self._finished.done(), len(unfinished)
        for position, outcome in outcomes:
            index = indexes[position]
            if is_over or index not in unfinished:
                if isinstance(outcome, Exception):
                    log.error("batch operation failed", exc_info=outcome)
                continue
            if type(outcome) is NodeOverloaded and self._schedule_retry(index):
                continue
            unfinished.remove(index)
            self._results.add(index, outcome)
            if session is not None and type(outcome) is WriteOk:
                session.record(self._operations[index][0], outcome.version)
            elif session is not None and type(outcome) is ReadOk:
                record_read(session, self._operations[index][0], outcome)
            if not self._fits_at_once:
                self._bytes_in_flight -= self._cost(index)
            if self._queued_by_key and (queued := self._queued_by_key[self._operations[index][0]]):
                self._ready.appendleft(queued.popleft())
        self._in_flight -= before - len(unfinished)
        if not (unfinished or self._finished.done()):
            self._finished.set_result(None)
        elif self._ready and self._in_flight <= self._in_flight_max * REFILL_FRACTION:
            self._start_ready()
