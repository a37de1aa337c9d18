"""POST /v1/batch: many operations in one request. Not atomic: each has its own result, in order.

Operations on one key take effect in the order they stand in; different keys go side by side, a bounded number at a
time. One operation that is refused leaves the others alone.

They are begun as single requests are, by callback: a task and a future for each would cost more than the work itself.
What begins in one turn of the loop leaves this node together (cluster/coordination/writing/rounds.py, digest_reads.py).
"""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import msgspec
import structlog
from msgspec import UNSET, Raw, Struct, UnsetType
from msgspec.structs import replace

from kvstore.api import validation
from kvstore.api.limits import BATCH_BODY_BYTES_MAX, BATCH_BYTES_MAX, DEFAULT_CONTENT_TYPE
from kvstore.api.operation_json import BatchBody, BatchOperation
from kvstore.api.paths import value_members
from kvstore.api.size_limits import check_sent
from kvstore.api.validation import bad
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    FencingToken,
    NodeOverloaded,
    ReadOk,
    ReadRequest,
    WriteOk,
    WriteOutcomes,
    WriteRequest,
)
from kvstore.errors import KvstoreError, Outcome
from kvstore.server.auth.keyring import Caller
from kvstore.server.auth.rights import Right
from kvstore.server.http.admission.value_budget import BUDGET_BYTES, SMALL_BYTES
from kvstore.server.http.handlers.kv import choose_anew, expiry_members
from kvstore.server.http.parsing.bodies import decode_json, reject_duplicate_fields
from kvstore.server.http.parsing.conditions import IF_ABSENT, parse_fence, parse_if_match
from kvstore.server.http.parsing.json_outline import outline_of
from kvstore.server.http.parsing.parameters import QueryParams, parse_ttl
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import HttpService, RequestContext
from kvstore.server.http.responses.response import (
    HINTED,
    Problem,
    ProblemField,
    Response,
    batch_receipt,
    json_response,
    key_problem,
    overloaded,
    problem_document,
)
from kvstore.server.logs import escape_key
from kvstore.storage.ballot import version_text

# -- operations: how they are written, and the requests that they stand for --------------------------------------------

AT_ONCE_BYTES_MAX = 1 << 20
"""A larger body is not held three times for the sake of speed."""


class RawBatchBody(Struct, forbid_unknown_fields=True):
    """The request's body. Operations are parsed one by one, so that a bad one leaves the others alone."""

    operations: list[Raw]


Sent = BatchOperation | Raw
"""An operation of a body: as it was read, or still to be."""
_decode_whole = msgspec.json.Decoder(BatchBody).decode
_encode = msgspec.json.Encoder().encode
_FOR_PUT_ONLY = ("value", "value_base64", "content_type", "ttl")


class Named(Struct):
    """What of an operation that can't be carried out is still told of it."""

    op: Any = None
    key: Any = None


def parse_batch(body: bytes) -> Sequence[Sent]:
    """The operations of a batch, each still to be checked. Raises BadRequest bad-json or too-large."""
    at_once = _parse_at_once(body) if len(body) <= AT_ONCE_BYTES_MAX else None
    outline = outline_of(body)
    operations = decode_json(body, RawBatchBody).operations if at_once is None else at_once
    validation.operations(len(operations))
    if at_once is None:
        reject_duplicate_fields(outline)
    return operations


def _parse_at_once(body: bytes) -> Sequence[Sent] | None:
    """The operations, where all are well formed and no field stands twice; None where that is not certain.

    Each text of a JSON has two quotes, and where nothing is escaped there are no others: a body of as many quotes as
    what was read of it has no field that was read over.
    """
    if b"\\" in body:
        return None
    try:
        whole = _decode_whole(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return whole.operations if _encode(whole).count(b'"') == body.count(b'"') else None


def name_of(sent: Sent) -> Named:
    """What the operation says that it is, whatever else is wrong with it."""
    if isinstance(sent, BatchOperation):
        return Named(sent.op, sent.key)
    try:
        return decode_json(sent, Named)
    except Problem:
        return Named()


def parse_operation(sent: Sent, choice: QueryParams, value_bytes_max: int) -> ReadRequest | WriteRequest:
    """The request that the operation stands for. Raises BadRequest."""
    operation = sent if isinstance(sent, BatchOperation) else decode_json(sent, BatchOperation)
    key = validation.key(operation.key.encode())
    if operation.op == "get":
        refuse_fields(operation, (*_FOR_PUT_ONLY, "if_match", "create"))
        return ReadRequest(key, choice.level, choice.reads_needed, choice.timeout_s, fence_in(operation, choice.level))
    if operation.op == "delete":
        refuse_fields(operation, _FOR_PUT_ONLY)
        value = None
        content_type = ""
    else:
        value = value_in(operation.value, operation.value_base64, value_bytes_max)
        content_type = validation.content_type(operation.content_type or DEFAULT_CONTENT_TYPE)
    level = choice.level
    needed = choice.writes_needed
    timeout_s = choice.timeout_s
    if operation.if_match is operation.create is operation.ttl is operation.fence is UNSET:  # as nearly always
        return WriteRequest(key, value, content_type, level, needed, timeout_s)
    condition = validation.condition(condition_in(operation), level)
    fence = fence_in(operation, level)
    ttl_ms = 0 if operation.ttl is UNSET else parse_ttl(operation.ttl)
    return WriteRequest(key, value, content_type, level, needed, timeout_s, condition, ttl_ms, fence)


def value_in(text: str | UnsetType, coded: str | UnsetType, value_bytes_max: int) -> bytes:
    """The value that one of the two fields has. This and the next three raise BadRequest."""
    if (text is UNSET) == (coded is UNSET):
        raise bad("value", "a put has either value, a text, or value_base64")
    try:
        value = b64decode(coded, validate=True) if coded is not UNSET else text.encode() if text is not UNSET else b""
    except ValueError:
        raise bad("value_base64", "it is no base64 (RFC 4648, with padding)") from None
    validation.value_size(len(value), value_bytes_max)
    return value


def condition_in(operation: BatchOperation) -> Condition:
    """What its `if_match` or `create` asks."""
    if operation.if_match is UNSET:
        return IF_ABSENT if operation.create is True else ALWAYS
    if operation.create is True:
        raise bad("create", "not together with if_match: a write has one condition")
    try:
        return parse_if_match(operation.if_match)
    except ValueError as fault:
        raise bad("if_match", f"{fault}; send the one that was read, or *") from None


def fence_in(operation: BatchOperation, level: Level) -> FencingToken | None:
    """Its fence, if it has one."""
    if operation.fence is UNSET:
        return None
    return parse_fence(operation.fence, level, is_read=operation.op == "get")


def refuse_fields(operation: BatchOperation, names: tuple[str, ...]) -> None:
    """Those that mean nothing for it."""
    for name in names:
        if getattr(operation, name) is not UNSET:
            raise bad(name, f"a {operation.op} does not take it")


# -- a batch under way -------------------------------------------------------------------------------------------------

ANSWER_BYTES_MAX = BATCH_BYTES_MAX
"""Values that one batch reads, together: a thousand values of 1 MiB would be a gigabyte of answer."""
SIDE_BY_SIDE = 128
"""Operations of one batch under way at once, and begun in one turn of the loop: enough to fill the shared messages and
commits, too few to starve other requests."""
BYTES_SIDE_BY_SIDE = BUDGET_BYTES // 2
"""The bytes of stored and sent values of the operations under way. An operation with more runs alone."""
MORE_AT = 0.5
"""More are begun once no more than this share of those is under way. Were each to make room for the next as it ends,
they would soon go out a few at a time, each few with messages and commits of their own."""

Result = dict[str, ProblemField]
Request = ReadRequest | WriteRequest
Step = tuple[int, Request]
"""An operation: its place in the batch, and what it asks."""

log = structlog.get_logger()


class BatchRun:
    """The operations of one batch."""

    def __init__(
        self,
        service: HttpService,
        choice: QueryParams,
        request_id: str,
        caller: Caller,
        sizes: Mapping[bytes, int] | None = None,
    ) -> None:
        """sizes: of the stored values. It is given where the operations need more memory than they may use at once."""
        self._sizes = sizes
        self._bytes_under_way = 0
        self._written_keys: set[bytes] = set()
        self._service = service
        self._choice = choice
        self._request_id = request_id
        self._caller = caller
        self._backend = service.backend
        loop = asyncio.get_running_loop()
        self._call_soon = loop.call_soon
        self._clock = loop.time
        self._began_s = self._clock()
        self._bytes_left = ANSWER_BYTES_MAX
        self._results: list[Result] = []
        self._ready: deque[Step] = deque()
        """Those that may begin: nothing is under way at their keys."""
        self._behind: dict[bytes, deque[Step]] = {}
        """Of the keys that have more than one: those that wait for the one before them."""
        self._under_way = 0
        self._left = 0
        """Operations without a result."""
        self._is_beginning = False
        self._all_ended: asyncio.Future[None] = loop.create_future()
        """Done, too, once the one who waits for it is cancelled."""

    async def results(self, operations: Sequence[Sent]) -> list[Result]:
        """Carries all operations out; their results, in order.

        Cancelled, it begins no more of them; what was begun goes on, and nobody hears of its end. Raises TooLarge,
        before any is begun, if their values have too many bytes together.
        """
        self._results = [{} for _ in operations]
        self._sort(operations)
        if self._left:
            self._begin_some()
            await self._all_ended
        return self._results

    def deeds(self, operations: Sequence[Sent]) -> Iterator[dict[str, object]]:
        """For the audit log: the operations, and what is known of their ends by the time that this is read."""
        for named, result in zip(map(name_of, operations), self._results, strict=False):
            if named.op in ("get", "put", "delete") and isinstance(named.key, str):
                right = Right.READ if named.op == "get" else Right.WRITE
                key = named.key[:KEY_BYTES_MAX]
                yield {"method": named.op.upper(), "right": right, "key": key, "status": result.get("status")}

    def _sort(self, operations: Sequence[Sent]) -> None:
        """Those that may begin at once, those that wait for others, and those that are refused."""
        choice = self._choice
        value_bytes_max = self._service.value_bytes_max
        keys = set[bytes]()
        sent = 0
        for index, operation in enumerate(operations):
            try:
                request = parse_operation(operation, choice, value_bytes_max)
                if (access := self._service.access) is not None:
                    right = Right.READ if type(request) is ReadRequest else Right.WRITE
                    access.require(self._caller, right, request.key, request.fence)
            except KvstoreError as refusal:
                self._results[index] = self._refused(operation, Problem.from_error(refusal))
                continue
            self._left += 1
            if type(request) is WriteRequest:
                self._written_keys.add(request.key)
                if (sent := sent + len(request.value or b"")) > BATCH_BYTES_MAX:
                    continue  # only the total is still of interest
            if request.key in keys:
                self._behind.setdefault(request.key, deque()).append((index, request))
            else:
                keys.add(request.key)
                self._ready.append((index, request))
        check_sent(sent)

    def _refused(self, operation: Sent, problem: Problem) -> Result:
        """The result of an operation that means nothing. Its key is told where it has a text for one."""
        named = name_of(operation)
        key: Result = {"key": named.key} if isinstance(named.key, str) else {}
        return key | problem_document(problem, "none" if named.op == "get" else "not-applied", self._request_id)

    # -- one after another, and side by side -------------------------------------------------------------------------

    def _begin_some(self) -> None:
        """Begins as many as there is room for.

        What ends before it is begun to the end makes room at once: of those, too, no more than SIDE_BY_SIDE a turn.
        """
        if self._is_beginning:
            return  # it is the loop below that made room
        self._is_beginning = True
        begun = 0
        while self._ready and (room := SIDE_BY_SIDE - self._under_way) > 0 and not self._all_ended.done():
            if begun >= SIDE_BY_SIDE:
                self._call_soon(self._begin_some)
                break
            count = min(room, SIDE_BY_SIDE - begun, len(self._ready))
            some = [self._ready.popleft() for _ in range(count)] if self._sizes is None else self._take_fitting(count)
            if not some:
                break
            begun += len(some)
            self._under_way += len(some)
            self._begin(some)
        self._is_beginning = False

    def _take_fitting(self, count: int) -> list[Step]:
        """Take up to `count` ready operations, as long as the values under way fit into memory together."""
        some: list[Step] = []
        while len(some) < count:
            cost = self._cost(self._ready[0][1])
            if self._bytes_under_way and self._bytes_under_way + cost > BYTES_SIDE_BY_SIDE:
                break
            self._bytes_under_way += cost
            some.append(self._ready.popleft())
        return some

    def _cost(self, request: Request) -> int:
        stored = self._sizes.get(request.key, 0) if self._sizes else 0
        return stored + len(request.value or b"") if isinstance(request, WriteRequest) else stored

    def _cannot_be_returned(self, request: Request) -> bool:
        """Whether this is a get of a large value after the response is full, so that reading it would be wasted."""
        is_get = type(request) is ReadRequest and request.fence is None and request.key not in self._written_keys
        return is_get and self._cost(request) > SMALL_BYTES

    def _begin(self, some: list[Step]) -> None:
        """Begins them: strong writes together, all else each by itself."""
        left_s = self._choice.timeout_s - (self._clock() - self._began_s)
        together: list[Step] = []
        for begun in some:
            request = begun[1]
            if self._bytes_left < 0 and self._cannot_be_returned(request):
                self._ended(begun, _response_too_large())
            elif left_s <= 0:
                late = overloaded("The batch's time was up before this operation was begun; send it again.")
                self._ended(begun, late)
            elif type(request) is WriteRequest and request.level is Level.STRONG and request.fence is None:
                together.append(begun)
            else:
                self._begin_alone(begun, left_s)
        if together:
            self._begin_together(together, left_s)

    def _begin_together(self, some: list[Step], left_s: float) -> None:
        def on_outcomes(outcomes: WriteOutcomes) -> None:
            for place, outcome in outcomes:
                self._note(some[place], outcome)
            self._go_on()

        overload = self._service.overload
        if not overload.can_meet_deadline(overload.writes, left_s, len(some)):
            refusal = NodeOverloaded(overload.writes.expected_s())
            on_outcomes([(place, refusal) for place in range(len(some))])
            return
        try:
            self._backend.begin_writes([request for _, request in some], left_s, on_outcomes)  # type: ignore[misc]
        except Exception as fault:
            for begun in some:
                self._ended(begun, fault)

    def _begin_alone(self, begun: Step, left_s: float) -> None:
        _, request = begun
        on_outcome = partial(self._ended, begun)
        if left_s < request.timeout_s:
            request = replace(request, timeout_s=left_s)
        overload = self._service.overload
        admission = overload.reads if isinstance(request, ReadRequest) else overload.writes
        if request.level is Level.STRONG and not overload.can_meet_deadline(admission, request.timeout_s):
            on_outcome(NodeOverloaded(admission.expected_s()))
            return
        try:
            if isinstance(request, ReadRequest):
                self._backend.begin_read(request, on_outcome)
            else:
                self._backend.begin_write(request, on_outcome)
        except Exception as fault:
            on_outcome(fault)

    def _ended(self, begun: Step, outcome: Any) -> None:
        """An operation is over. outcome: what the backend said, or the exception that came instead."""
        self._note(begun, outcome)
        self._go_on()

    def _note(self, begun: Step, outcome: Any) -> None:
        index, request = begun
        if self._results[index] or self._all_ended.done():
            if isinstance(outcome, Exception):
                self._log_fault(request, outcome)  # it comes behind the outcome, or nobody waits for one any more
            return
        self._results[index] = self._result(request, outcome)
        self._under_way -= 1
        if self._sizes is not None:
            self._bytes_under_way -= self._cost(request)
        self._left -= 1
        if self._behind and (behind := self._behind.get(request.key)):
            self._ready.appendleft(behind.popleft())

    def _go_on(self) -> None:
        """Some are over."""
        if self._all_ended.done():
            return
        if not self._left:
            self._all_ended.set_result(None)
        elif self._ready and self._under_way <= SIDE_BY_SIDE * MORE_AT:
            self._begin_some()

    # -- what became of one ------------------------------------------------------------------------------------------

    def _result(self, request: Request, outcome: Any) -> Result:
        if type(outcome) is WriteOk:
            version = version_text(outcome.version)
            told: Result = {"status": 200, "key": request.key.decode(), "version": version, "acks": outcome.acks}
            return told | {"hinted": 1} if outcome.hinted else told
        is_read = isinstance(request, ReadRequest)
        try:
            if isinstance(request, ReadRequest) and isinstance(outcome, ReadOk):
                return self._found(request, outcome)
            raise key_problem(self._service.view, request, outcome)
        except Exception as error:
            problem = error if isinstance(error, Problem) else self._fault(request, error, is_read)
            error.__traceback__ = None  # else this frame, and with it all results, would be part of a cycle
            untouched: Outcome = "none" if is_read else "not-applied"
            return {"key": request.key.decode(), **problem_document(problem, untouched, self._request_id)}

    def _fault(self, request: Request, error: Exception, is_read: bool) -> Problem:
        self._log_fault(request, error)
        detail = "This node failed; its log says why, under the request id."
        return Problem("internal", detail, outcome="none" if is_read else "unknown")

    def _log_fault(self, request: Request, fault: Exception) -> None:
        log.error("batch operation failed", request_id=self._request_id, key=escape_key(request.key), exc_info=fault)

    def _found(self, request: ReadRequest, outcome: ReadOk) -> Result:
        record = outcome.record
        if record is None or record.value is None:
            raise Problem("not-found", "The key has no value.", outcome="none")
        self._bytes_left -= len(record.value)
        if self._bytes_left < 0:
            raise _response_too_large()
        told: Result = {"status": 200, "key": request.key.decode(), "version": version_text(record.version)}
        told |= {"acks": outcome.acks, "content_type": record.content_type}
        return told | expiry_members(record, self._service.wall_ms()) | value_members(record.value)


def _response_too_large() -> Problem:
    detail = f"The batch's values are larger than {ANSWER_BYTES_MAX:,} bytes together; get this one alone."
    return Problem("too-large", detail, outcome="none", limit=ANSWER_BYTES_MAX)


async def reserved_run(visit: RequestContext, operations: Sequence[Sent], sent: int) -> BatchRun:
    """Wait until the value budget has room for the operations, which contain about `sent` bytes. Raises Problem."""
    names = (one.key if type(one) is BatchOperation else name_of(one).key for one in operations)
    keys = [key for name in names if type(name) is str and 0 < len(key := name.encode()) <= KEY_BYTES_MAX]
    sizes, left_s = await visit.service.budget.reserve_batch(visit, keys, sent)
    fits_at_once = sent + sum(map(sizes.__getitem__, keys)) <= BYTES_SIDE_BY_SIDE
    choice = replace(visit.params, timeout_s=left_s)
    return BatchRun(visit.service, choice, visit.request_id, visit.caller, None if fits_at_once else sizes)


# -- the route ---------------------------------------------------------------------------------------------------------


async def post_batch(visit: RequestContext) -> Response:
    """POST."""
    sessions.reject(visit)
    operations = parse_batch(await visit.read_body(BATCH_BODY_BYTES_MAX))
    choose_anew(visit)
    service = visit.service
    choice = visit.params
    run = await reserved_run(visit, operations, visit.body_bytes)
    visit.audit_entries = run.deeds(operations)
    visit.traced_keys = chain(
        visit.traced_keys, (key.encode() for one in operations if type(key := name_of(one).key) is str)
    )
    results = await run.results(operations)
    told = batch_receipt(service.view, choice.level)
    if any("hinted" in result for result in results):
        told += HINTED  # which of them, their own results say
    return json_response({"results": results}, headers=f"KV-Receipt: {told}\r\n")
