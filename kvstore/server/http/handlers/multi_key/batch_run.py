"""Runs the operations of a batch.

Operations on the same key run in the order of the request. Operations on different keys run concurrently, up to a
limit. They are started with callbacks, like single requests, because a task and a future for each operation would cost
more than the operation itself. Operations that start in the same event loop iteration share their messages to the
replicas (see cluster/coordination/).

An operation that is rejected for overload is retried here. A client cannot do that as it does for a single request: the
later operations on the key would have run already, and the batch's idempotency key would replay the rejection.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from operator import attrgetter
from time import monotonic
from typing import Any

import structlog
from msgspec.structs import replace

from kvstore.api.headers.sessions import SessionVersions
from kvstore.api.limits import BATCH_BYTES_MAX
from kvstore.api.paths import value_fields
from kvstore.api.rules.size_limits import check_sent
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.operations import InvalidValue, OperationFailed, OperationResult
from kvstore.cluster.model.requests import (
    Conflict,
    NodeOverloaded,
    ReadOk,
    ReadRequest,
    VersionMissing,
    WriteOk,
    WriteRequest,
)
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from kvstore.errors import KvstoreError, Outcome
from kvstore.process.redaction import redact_key
from kvstore.server.auth.keyring import Caller
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.admission.value_budget import BUDGET_BYTES, SMALL_BYTES
from kvstore.server.http.handlers.keys.atomic_operations import operation_problem, result_fields
from kvstore.server.http.handlers.keys.operation_fields import PERMISSIONS, weak_change
from kvstore.server.http.handlers.multi_key.batch_parsing import (
    CHANGE_NAMES,
    BatchChange,
    ReceivedOperation,
    parse_operation,
    summarize,
)
from kvstore.server.http.handlers.multi_key.listing import expires_in_field
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.parsing.policy_defaults import KeyUse
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.policy_causes import PolicyCauses
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.responses.failures import failure_problem, key_problem, version_lost_problem
from kvstore.server.http.responses.problems import (
    Problem,
    ProblemField,
    adjust_for_unhealthy_members,
    overloaded,
    problem_document,
)
from kvstore.server.http.responses.receipts import delivery_flags
from kvstore.server.stats.key_sample import KEY_READ, KEY_WRITE
from kvstore.storage.ballot import version_text

RESPONSE_BYTES_MAX = BATCH_BYTES_MAX
"""The total size of the values that one batch may return. A thousand values of 1 MiB would be a 1 GB response."""
IN_FLIGHT_MAX = 128
"""How many operations of one batch may be in flight, and how many may start in one event loop iteration.

This many operations are enough to share network messages and disk commits efficiently, but too few to starve other
requests.
"""
DELETES_PER_BLOCK_MIN = 256
BLOCKS_PER_DELETE = 4
"""A page of a prefix delete starts in this many blocks, unless they would have fewer than DELETES_PER_BLOCK_MIN keys.

Two blocks are in flight, so that the nodes can process one while they wait for their disks to store the other.
"""
IN_FLIGHT_BYTES_MAX = BUDGET_BYTES // 2
"""The limit on the total size of the old and new values of a batch's operations in flight. An operation that exceeds
the limit by itself runs alone.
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

Result = dict[str, ProblemField]
KeyRequest = ReadRequest | WriteRequest | BatchChange
IndexedRequest = tuple[int, KeyRequest]
"""The position of an operation in its batch, and the request for that operation."""

_PENDING: Result = {}
"""Stands in for the result of an operation that has not finished."""
log = structlog.get_logger()


class BatchRun:
    """Schedules the operations of one batch and collects their results."""

    def __init__(
        self,
        service: HttpService,
        params: QueryParams,
        request_id: str,
        caller: Caller,
        sizes: Mapping[bytes, int],
        retry_until_s: float = 0.0,
        session: SessionVersions | None = None,
        policy_causes: PolicyCauses | None = None,
    ) -> None:
        """Prepare to run a batch.

        `sizes` has the size of each key's stored value. Rejections for overload are retried until the loop time
        `retry_until_s`.
        """
        self._service = service
        self._params = params
        self._request_id = request_id
        self._caller = caller
        self._session = session
        self._policy_causes = policy_causes
        self._exempt_policies: tuple[bytes, ...] = ()
        self._sizes = sizes
        self._retry_until_s = retry_until_s
        self._bytes_in_flight = 0
        self._fits_at_once = False
        """True if the values of all operations may be in flight together, so that their bytes need no counting."""
        self._written_keys: set[bytes] = set()
        self._cluster = self._service.cluster
        loop = asyncio.get_running_loop()
        self._clock = loop.time
        self._started_s = self._clock()
        self._response_bytes_left = RESPONSE_BYTES_MAX
        self.highest_age_s = 0.0
        """The highest proven age among the results of bounded reads."""
        self._results: list[Result] = []
        self._ready: deque[IndexedRequest] = deque()
        """Operations that can start, because no earlier operation on their key is unfinished."""
        self._queued_by_key: dict[bytes, deque[IndexedRequest]] = {}
        """For each key, the operations that wait for an earlier operation on that key."""
        self._rejected: list[IndexedRequest] = []
        """Operations that wait for a retry. They still count as in flight, which slows the batch down."""
        self._retry_delay_s = BACKOFF.first_s
        self._in_flight = 0
        self._in_flight_max = IN_FLIGHT_MAX
        self._starts_max = IN_FLIGHT_MAX
        """The number of operations that may start in one event loop iteration."""
        self._unfinished = 0
        """The number of operations that have no result yet."""
        self._is_starting = False
        self._finished: asyncio.Future[None] = loop.create_future()
        """Completes when every operation has a result. It is cancelled if the task that awaits results() is cancelled.
        """

    async def results(
        self, operations: Sequence[ReceivedOperation], exempt_policies: tuple[bytes, ...] = ()
    ) -> list[Result]:
        """Run all operations, and return their results in the order of the request.

        If this call is cancelled, no more operations start. Those in flight continue, and their results are dropped.
        Raises TooLarge before any operation starts if the values to write are too large in total.
        """
        self._exempt_policies = exempt_policies
        self._results = [_PENDING] * len(operations)
        self._enqueue(operations)
        await self._run()
        return self._results

    async def delete_all(self, keys: Collection[bytes]) -> list[Result]:
        """Delete distinct keys that are known to be valid, and return the results of only those deletes that failed.

        Raises Problem before any delete starts if the caller may not write one of the keys.
        """
        if (access := self._service.access) is not None:
            for key in keys:
                access.require(self._caller, Permission.WRITE, key)
        params = self._params
        level, needed, timeout_s = params.level, params.writes_needed, params.timeout_s
        self._starts_max = max(DELETES_PER_BLOCK_MIN, -(-len(keys) // BLOCKS_PER_DELETE))
        self._in_flight_max = 2 * self._starts_max
        self._results = [_PENDING] * len(keys)
        self._ready.extend(enumerate([WriteRequest(key, None, "", level, needed, timeout_s) for key in keys]))
        self._unfinished = len(keys)
        self._fits_at_once = sum(self._sizes.values()) <= IN_FLIGHT_BYTES_MAX
        await self._run()
        return [result for result in self._results if result["status"] != 200]

    async def _run(self) -> None:
        if self._unfinished:
            self._start_ready()
            await self._finished

    def audit_entries(self, operations: Sequence[ReceivedOperation]) -> Iterator[dict[str, object]]:
        """Yield an audit log entry for each operation, with its status if the operation has finished by then."""
        for summary, result in zip(map(summarize, operations), self._results, strict=False):
            if summary.op in ("get", "put", "delete", *CHANGE_NAMES) and isinstance(summary.key, str):
                right = PERMISSIONS[summary.op][0]
                key = summary.key[:KEY_BYTES_MAX]
                yield {"method": summary.op.upper(), "right": right, "key": key, "status": result.get("status")}

    def _enqueue(self, operations: Sequence[ReceivedOperation]) -> None:
        """Validate and authorise each operation, then queue it or store its error result. Raises TooLarge."""
        access = self._service.access
        params, value_bytes_max = self._params, self._service.value_bytes_max
        sample_key = self._service.key_sample.add
        keys = set[bytes]()
        sent_bytes = 0
        for index, operation in enumerate(operations):
            try:
                request = parse_operation(operation, params, value_bytes_max)
                if access is not None:
                    access.require_all(self._caller, PERMISSIONS[summarize(operation).op], request.key, request.fence)
            except KvstoreError as error:
                self._results[index] = self._rejected_result(operation, Problem.from_error(error))
                continue
            key = request.key
            if isinstance(request, ReadRequest):
                sample_key(KEY_READ, key)
            else:
                sample_key(KEY_WRITE, key)
                self._written_keys.add(key)
                if (sent_bytes := sent_bytes + len(request.value or b"")) > BATCH_BYTES_MAX:
                    continue  # the batch will be rejected, so only the total size matters
            if key in keys:
                self._queued_by_key.setdefault(key, deque()).append((index, request))
            else:
                keys.add(key)
                self._ready.append((index, request))
        check_sent(sent_bytes)
        self._unfinished = len(self._ready) + sum(map(len, self._queued_by_key.values()))
        self._fits_at_once = sent_bytes + sum(self._sizes.values()) <= IN_FLIGHT_BYTES_MAX

    def _rejected_result(self, operation: ReceivedOperation, problem: Problem) -> Result:
        """Build the error result of an invalid or forbidden operation. It includes the key if the key is a string."""
        summary = summarize(operation)
        key: Result = {"key": summary.key} if isinstance(summary.key, str) else {}
        return key | problem_document(problem, "none" if summary.op == "get" else "not-applied", self._request_id)

    # -- scheduling --------------------------------------------------------------------------------------------------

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
                asyncio.get_running_loop().call_soon(self._start_ready)
                break
            group = self._take_fitting(min(capacity, self._starts_max - started, len(self._ready)))
            if not group:
                break
            started += len(group)
            self._in_flight += len(group)
            self._start(group)
        self._is_starting = False

    def _take_fitting(self, count: int) -> list[IndexedRequest]:
        """Take up to `count` ready operations, as long as the values in flight stay within IN_FLIGHT_BYTES_MAX."""
        if self._fits_at_once:
            return [self._ready.popleft() for _ in range(count)]
        group: list[IndexedRequest] = []
        while len(group) < count:
            cost = self._cost(self._ready[0][1])
            if self._bytes_in_flight and self._bytes_in_flight + cost > IN_FLIGHT_BYTES_MAX:
                break
            self._bytes_in_flight += cost
            group.append(self._ready.popleft())
        return group

    def _cost(self, request: KeyRequest) -> int:
        """Return the bytes of memory that an operation needs for the stored value and the new value."""
        stored = self._sizes.get(request.key, 0)
        return stored if isinstance(request, ReadRequest) else stored + len(request.value or b"")

    def _cannot_be_returned(self, request: KeyRequest) -> bool:
        """Return True for a get of a large value that can be skipped once the batch response is at its size limit.

        A get is not skipped if it has a fencing token, or if the batch also writes its key.
        """
        is_get = type(request) is ReadRequest and request.fence is None and request.key not in self._written_keys
        return is_get and self._cost(request) > SMALL_BYTES

    def _start(self, group: list[IndexedRequest]) -> None:
        """Start a group of a batch's operations.

        Strong writes without a fencing token go to the cluster together. All other operations are sent one by one.
        """
        left_s = self._params.timeout_s - (self._clock() - self._started_s)
        is_strong = self._params.level is Level.STRONG
        strong_writes: list[IndexedRequest] = []
        if (session := self._session) is not None:
            group = [(index, self._after_session(session, request)) for index, request in group]
        for item in group:
            request = item[1]
            if self._response_bytes_left < 0 and self._cannot_be_returned(request):
                self._on_outcome(item, _response_too_large())
            elif left_s <= 0:
                expired = overloaded(
                    "Overloaded: the batch timed out before this operation started. Nothing was done. Send it again."
                )
                self._on_outcome(item, expired)
            elif session is not None and type(request) is WriteRequest and request.condition.kind:
                self._start_single(item, left_s)  # It records a conflict in the session.
            elif is_strong and type(request) is WriteRequest and request.fence is None:
                strong_writes.append(item)
            else:
                self._start_single(item, left_s)
        if strong_writes:
            self._start_strong_writes(strong_writes, left_s)

    def _after_session(self, session: SessionVersions, request: KeyRequest) -> KeyRequest:
        """Make a get, put or delete come after the version of its key that the session has seen."""
        version = session.version_of(request.key)
        if isinstance(request, ReadRequest):
            return replace(request, at_least=version, in_session=True)
        if isinstance(request, BatchChange) or not version:
            return request
        return replace(request, above=self._cluster.write_above(version))

    def _start_strong_writes(self, group: list[IndexedRequest], left_s: float) -> None:
        on_outcomes = partial(self._on_outcomes, group)
        overload = self._service.overload
        if not overload.can_meet_deadline(overload.writes, left_s, len(group)):
            rejection = NodeOverloaded(overload.writes.expected_s())
            on_outcomes([(position, rejection) for position in range(len(group))])
            return
        try:
            author = Author(self._caller.name, exempt_policies=self._exempt_policies)
            self._cluster.begin_writes([request for _, request in group], left_s, on_outcomes, author)  # type: ignore[misc]
        except Exception as error:
            for item in group:
                self._on_outcome(item, error)

    def _start_single(self, item: IndexedRequest, left_s: float) -> None:
        _, request = item
        on_outcome: Callable[[Any], None] = partial(self._on_outcome, item)
        is_strong = self._params.level is Level.STRONG
        if is_strong and (session := self._session) is not None:
            deadline_s = monotonic() + left_s
            on_outcome = partial(sessions.record_conflict, self._service, session, request.key, deadline_s, on_outcome)
        overload = self._service.overload
        admission = overload.reads if isinstance(request, ReadRequest) else overload.writes
        if is_strong and not overload.can_meet_deadline(admission, left_s):
            on_outcome(NodeOverloaded(admission.expected_s()))
            return
        try:
            if isinstance(request, ReadRequest):
                self._cluster.begin_read(replace(request, timeout_s=left_s), on_outcome)
            elif isinstance(request, WriteRequest):
                self._cluster.begin_write(replace(request, timeout_s=left_s), on_outcome, Author(self._caller.name))
            elif is_strong:
                work = self._run_strong_change(request, left_s, on_outcome)
                self._service.tasks.spawn(work, "run an atomic operation")
            else:
                params = replace(self._params, timeout_s=left_s)
                change = weak_change(request.key, request.edit, params)
                if (session := self._session) is not None:
                    change = replace(change, above=self._cluster.write_above(session.version_before_change(change.key)))
                self._cluster.begin_change(change, on_outcome)
        except KvstoreError as error:
            on_outcome(Problem.from_error(error))
        except Exception as error:
            on_outcome(error)

    async def _run_strong_change(self, change: BatchChange, left_s: float, on_outcome: Callable[[Any], None]) -> None:
        request = TransactionRequest([(change.key, change.edit)], self._params.writes_needed, left_s)
        outcome: Any
        try:
            outcome = await self._cluster.transact(request, Author(self._caller.name))
        except Exception as error:
            outcome = error
        match outcome:
            case TxnCompleted(OperationFailed(_, reason)):
                on_outcome(reason)
            case TxnCompleted(TxnApplied(results=[result]), replicas):
                on_outcome(replace(result, replicas=replicas))
            case _:
                on_outcome(outcome)

    def _schedule_retry(self, item: IndexedRequest) -> bool:
        """Start a rejected operation again after a pause. Return False if no time is left for that."""
        if not self._rejected:
            retry_at_s = self._clock() + BACKOFF.with_jitter(self._retry_delay_s, random.uniform)
            if retry_at_s > self._retry_until_s:
                return False
            asyncio.get_running_loop().call_at(retry_at_s, self._retry_rejected)
            self._retry_delay_s = BACKOFF.next_delay_s(self._retry_delay_s)
        self._rejected.append(item)
        return True

    def _retry_rejected(self) -> None:
        group, self._rejected = self._rejected, []
        if not self._finished.done():
            self._start(group)

    def _on_outcome(self, item: IndexedRequest, outcome: Any) -> None:
        """Handle the end of an operation. `outcome` is the cluster's outcome, or the exception that was raised."""
        self._on_outcomes((item,), ((0, outcome),))

    def _on_outcomes(self, group: Sequence[IndexedRequest], outcomes: Sequence[tuple[int, Any]]) -> None:
        """Store the results of operations, and make the next operation on each of their keys ready.

        Each outcome comes with the position of its operation in `group`.
        """
        results = self._results
        is_over = self._finished.done()
        finished = 0
        for position, outcome in outcomes:
            index, request = group[position]
            if is_over or results[index]:
                if isinstance(outcome, Exception):
                    self._log_error(request, outcome)  # there is a result already, or the batch was cancelled
                continue
            if type(outcome) is NodeOverloaded and self._schedule_retry(group[position]):
                continue
            results[index] = self._build_result(request, outcome)
            if self._session is not None:
                self._record(self._session, request.key, outcome)
            finished += 1
            if not self._fits_at_once:
                self._bytes_in_flight -= self._cost(request)
            if queued := self._queued_by_key.get(request.key):
                self._ready.appendleft(queued.popleft())
        self._in_flight -= finished
        self._unfinished -= finished
        self._advance()

    def _advance(self) -> None:
        """Finish the batch if every operation has a result. Otherwise start more operations if few are in flight."""
        if self._finished.done():
            return
        if not self._unfinished:
            self._finished.set_result(None)
        elif self._ready and self._in_flight <= self._in_flight_max * REFILL_FRACTION:
            self._start_ready()

    # -- results -----------------------------------------------------------------------------------------------------

    def _record(self, session: SessionVersions, key: bytes, outcome: Any) -> None:
        if isinstance(outcome, ReadOk):
            sessions.record_read(session, key, outcome)
        elif isinstance(outcome, OperationResult) and self._params.level is not Level.STRONG:
            session.record_change(key, outcome.version)
        elif isinstance(outcome, OperationResult | WriteOk):
            session.record(key, outcome.version)

    def _build_result(self, request: KeyRequest, outcome: Any) -> Result:
        try:
            if type(outcome) is WriteOk:
                version = version_text(outcome.version)
                result: Result = {"status": 200, "key": request.key.decode(), "version": version, "acks": outcome.acks}
                return result | dict.fromkeys(delivery_flags(outcome), 1) if outcome.hinted else result
            if isinstance(request, BatchChange):
                return self._change_result(request, outcome)
            if isinstance(request, ReadRequest) and isinstance(outcome, ReadOk):
                return self._read_result(request, outcome)
            if isinstance(request, ReadRequest) and isinstance(outcome, VersionMissing):
                raise version_lost_problem(self._service.view, request, outcome, has_session=True)
            raise key_problem(self._service.view, request, outcome)
        except Exception as error:
            is_read = isinstance(request, ReadRequest)
            problem = error if isinstance(error, Problem) else self._internal_error(request, error, is_read)
            error.__traceback__ = None  # avoids a reference cycle that would keep all results in memory
            if self._policy_causes is not None:
                keys = (request.key,)
                self._policy_causes.explain_outage(problem, KeyUse(reads=keys) if is_read else KeyUse(writes=keys))
            problem = adjust_for_unhealthy_members(problem, self._service.view)
            default_outcome: Outcome = "none" if is_read else "not-applied"
            return {"key": request.key.decode(), **problem_document(problem, default_outcome, self._request_id)}

    def _internal_error(self, request: KeyRequest, error: Exception, is_read: bool) -> Problem:
        self._log_error(request, error)
        detail = "Internal error. Search the log of this node for the request id to find the cause."
        return Problem("internal", detail, outcome="none" if is_read else "unknown")

    def _log_error(self, request: KeyRequest, error: Exception) -> None:
        log.error("batch operation failed", request_id=self._request_id, key=redact_key(request.key), exc_info=error)

    def _change_result(self, change: BatchChange, outcome: Any) -> Result:
        if isinstance(outcome, Conflict | InvalidValue):
            raise operation_problem(self._service, change.key, change.edit, outcome)
        if not isinstance(outcome, OperationResult):
            raise failure_problem(outcome, "written")
        assert change.edit.action is not None
        result = {
            "status": 200,
            **result_fields(change.key, change.edit.action, outcome),
            "acks": len(outcome.replicas),
        }
        return result if self._params.level is Level.STRONG else result | {"estimate": 1}

    def _read_result(self, request: ReadRequest, outcome: ReadOk) -> Result:
        if outcome.age_s:
            self.highest_age_s = max(self.highest_age_s, outcome.age_s)
        record = outcome.record
        if record is None or record.value is None:
            raise Problem("not-found", "Not found: the key does not exist.", outcome="none")
        self._response_bytes_left -= len(record.value)
        if self._response_bytes_left < 0:
            raise _response_too_large()
        result: Result = {"status": 200, "key": request.key.decode(), "version": version_text(record.version)}
        result |= {"acks": outcome.acks, "content_type": record.content_type}
        return result | expires_in_field(record, self._service.view.cluster_time_ms()) | value_fields(record.value)


def _response_too_large() -> Problem:
    detail = f"Response too large: a batch returns at most {RESPONSE_BYTES_MAX:,} bytes of values. Get this key alone."
    return Problem("too-large", detail, outcome="none", limit=RESPONSE_BYTES_MAX)


async def prepare_run(context: RequestContext, operations: Sequence[ReceivedOperation]) -> BatchRun:
    """Reserve memory for a batch, and return its BatchRun. Raises Problem."""
    names = map(attrgetter("key"), map(summarize, operations))
    keys = [key for name in names if type(name) is str and 0 < len(key := name.encode()) <= KEY_BYTES_MAX]
    context.traced_keys = chain(context.traced_keys, keys)
    sizes, left_s = await context.service.budget.reserve_batch(context, keys, context.body_bytes)
    return _new_run(context, sizes, left_s)


async def prepare_deletes(context: RequestContext, sizes: Mapping[bytes, int]) -> BatchRun:
    """Reserve memory to delete keys whose values have the given sizes, and return their BatchRun. Raises Problem."""
    return _new_run(context, sizes, await context.service.budget.reserve(context, sum(sizes.values())))


def _new_run(context: RequestContext, sizes: Mapping[bytes, int], left_s: float) -> BatchRun:
    retry_until_s = context.started_s + RETRY_FRACTION * context.params.timeout_s
    params = replace(context.params, timeout_s=left_s)
    session, causes = context.session, context.policy_causes()
    return BatchRun(context.service, params, context.request_id, context.caller, sizes, retry_until_s, session, causes)
