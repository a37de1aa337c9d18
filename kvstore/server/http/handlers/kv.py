"""Keys: /v1/kv/{key}, the hot path, in which each line is paid for by every request, and /v1/kv, the list of them."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from kvstore.api.error_mapping import expires_in_s
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.paths import value_members
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import SetAction
from kvstore.cluster.model.requests import (
    Condition,
    Conflict,
    FencedReadOutcome,
    FencingToken,
    ListOk,
    ListRequest,
    NodeOverloaded,
    ReadOk,
    ReadRequest,
    VersionMissing,
    WriteOk,
    WriteOutcome,
    WriteRequest,
)
from kvstore.cluster.replica.replica import SCAN_VALUE_BYTES_MAX
from kvstore.server.auth.rights import Right
from kvstore.server.http.access.authorization import Page, fetch_permitted_page
from kvstore.server.http.access.guard import cors_headers
from kvstore.server.http.handlers import atomic_operations
from kvstore.server.http.idempotency import batches
from kvstore.server.http.parsing.bodies import (
    Headers,
    content_type_to_store,
    reject_content_encoding,
    require_acceptable,
)
from kvstore.server.http.parsing.conditions import (
    IDEMPOTENCY_KEY,
    Preconditions,
    fence_from_headers,
    modified_s,
    parse_preconditions,
    queue_ticket_from_headers,
    retry_condition,
    write_condition,
)
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import HttpService, RequestContext
from kvstore.server.http.responses.response import (
    HINTED,
    JSON_HEADERS,
    NOSNIFF,
    Problem,
    Response,
    age_field,
    format_receipt,
    http_date,
    json_response,
    key_problem,
    version_lost_problem,
)
from kvstore.storage.ballot import unix_ms_of, version_text
from kvstore.storage.engine import ScanEntry
from kvstore.storage.record import Record

_SANDBOX = "Content-Security-Policy: sandbox\r\n"
"""A stored page must not run scripts as this origin, should somebody open it in a browser."""
TURNS_MAX = 16
"""Keys at which one connection has a turn."""

_encode = msgspec.json.Encoder().encode


class WriteReceipt(msgspec.Struct, gc=False):
    """The body of a successful write's answer."""

    key: str
    version: str
    consistency: str
    acks: int
    """Replicas that had it on disk when the answer was sent."""
    replicas: int


class _Asked(NamedTuple):
    """What the headers of a write ask for."""

    condition: Condition
    narrower: Preconditions | None
    """See write_condition()."""
    fence: FencingToken | None
    content_type: str
    turn: int | None


def choose_anew(visit: RequestContext) -> None:
    """While a body was on its way N may have changed, and with it what a majority is. Raises BadRequest."""
    assert visit.route is not None
    visit.params = visit.route.query_parser.parse(visit.query, visit.service.view.topology.n)


class KeyValue:
    """One key at a time. The answer is told to the visit, maybe before a method returns.

    What is made of headers is kept with them (Visit.parsed), for they come again.
    """

    def __init__(self, service: HttpService) -> None:
        self._service = service
        self._backend = service.backend
        self._view = service.view
        self._value_bytes_max = service.value_bytes_max
        self._budget = service.budget

    async def get(self, visit: RequestContext) -> None:
        """GET and HEAD."""
        sessions.attach(visit, visit.name)
        self.begin_get(visit, b"")

    def begin_get(self, visit: RequestContext, body: bytes) -> None:
        """The same without a task."""
        choice = visit.params
        at = ("read", visit.query)
        found = visit.parse_cache.get(at)
        if found is None:
            headers = visit.request.headers
            found = parse_preconditions(headers, is_read=True), fence_from_headers(headers, choice.level, is_read=True)
            visit.parse_cache[at] = found
        condition, fence = found
        wanted = ReadRequest(visit.name, choice.level, choice.reads_needed, choice.timeout_s, fence, choice.at_least)
        if self._budget.try_reserve(visit, visit.name):
            self._backend.begin_read(wanted, partial(visit.build_and_send, self._told, visit, wanted, condition))
        else:
            visit.run_in_task(self._read_in_turn(visit, wanted, condition))

    async def _read_in_turn(self, visit: RequestContext, wanted: ReadRequest, condition: Preconditions | None) -> None:
        left_s = await self._budget.reserve_key(visit, wanted.key)
        wanted = replace(wanted, timeout_s=left_s)
        self._backend.begin_read(wanted, partial(visit.build_and_send, self._told, visit, wanted, condition))

    async def put(self, visit: RequestContext) -> None:
        """PUT. What can be refused by its head is refused before its body is read."""
        asked = self._asked(visit)
        self._refuse_hot(visit, asked)
        value = await visit.read_body(self._value_bytes_max)
        choose_anew(visit)
        sessions.attach(visit, visit.name)
        self._write(visit, asked, value)

    def begin_put(self, visit: RequestContext, body: bytes) -> None:
        """The same without a task, of a body that is here."""
        asked = self._asked(visit)
        self._refuse_hot(visit, asked)
        visit.body_bytes = self._service.bodies.account_for(body, self._value_bytes_max)
        self._write(visit, asked, body)

    async def delete(self, visit: RequestContext) -> None:
        """DELETE."""
        asked = _asked(visit.request.headers, visit.params.level, has_value=False)
        self._refuse_hot(visit, asked)
        await visit.read_body(0)
        choose_anew(visit)
        sessions.attach(visit, visit.name)
        self._write(visit, asked, None)

    def _asked(self, visit: RequestContext) -> _Asked:
        at = ("put", visit.query)
        found: _Asked | None = visit.parse_cache.get(at)
        if found is None:
            found = visit.parse_cache[at] = _asked(visit.request.headers, visit.params.level, has_value=True)
        return found

    def _refuse_hot(self, visit: RequestContext, asked: _Asked) -> None:
        """Raises TooMuch for a plain strong write of a key at which too many wait."""
        if visit.params.level is Level.STRONG and not asked.condition.kind:
            self._service.overload.check_hot_key(visit.name, visit.started_s)

    def _write(self, visit: RequestContext, asked: _Asked, value: bytes | None) -> None:
        choice = visit.params
        condition, narrower, fence, content_type, turn = asked
        if choice.at_least:
            self._backend.write_above(choice.at_least)
        has_key = bool(choice.idempotency) or IDEMPOTENCY_KEY in visit.request.headers
        request = None
        if has_key and not choice.keep_ttl and narrower is None:
            request = batches.request_id_of(visit, b"delete" if value is None else b"put", value)
            choice = visit.params
        if choice.keep_ttl or (has_key and request is None):
            visit.body = value or b""
            visit.run_in_task(atomic_operations.write(visit, SetAction(value, content_type, choice.keep_ttl)))
            return
        level = choice.level
        needed = choice.writes_needed
        timeout_s = choice.timeout_s
        if condition.kind:
            own = visit.client.queue_tickets.pop(visit.name, 0)
            turn = own if turn is None else turn
        wanted = WriteRequest(
            visit.name,
            value,
            content_type,
            level,
            needed,
            timeout_s,
            condition,
            choice.ttl_ms,
            fence,
            turn or 0,
            request,
        )
        if self._budget.try_reserve(visit, visit.name, len(value or b"")):
            self._begin_write(visit, wanted, narrower)
        else:
            visit.run_in_task(self._write_in_turn(visit, wanted, narrower))

    async def _write_in_turn(self, visit: RequestContext, wanted: WriteRequest, narrower: Preconditions | None) -> None:
        left_s = await self._budget.reserve_key(visit, wanted.key, len(wanted.value or b""))
        self._begin_write(visit, replace(wanted, timeout_s=left_s), narrower)

    def _begin_write(self, visit: RequestContext, wanted: WriteRequest, narrower: Preconditions | None) -> None:
        if narrower is None:
            self._backend.begin_write(wanted, partial(visit.build_and_send, self._written, visit, wanted))
            return

        def ended(outcome: WriteOutcome) -> None:  # a function that names itself would be garbage that only gc finds
            if (found := retry_condition(narrower, outcome)) is None:
                visit.build_and_send(self._written, visit, wanted, outcome)
            else:
                again = replace(wanted, condition=found)
                self._backend.begin_write(
                    again, lambda outcome: visit.build_and_send(self._written, visit, wanted, outcome)
                )

        self._backend.begin_write(wanted, ended)

    def _written(self, visit: RequestContext, wanted: WriteRequest, outcome: WriteOutcome) -> Response:
        level = wanted.level
        view = self._view
        if not isinstance(outcome, WriteOk):
            problem = key_problem(view, wanted, outcome)
            visit.has_idempotency_record = wanted.request_id is not None and isinstance(outcome, Conflict)
            if isinstance(outcome, NodeOverloaded) and not wanted.condition.kind:
                self._service.overload.hot_keys.record_rejection(wanted.key, outcome.retry_after_s, wanted.timeout_s)
            if isinstance(outcome, Conflict) and outcome.queue_ticket:
                if len(visit.client.queue_tickets) >= TURNS_MAX:
                    visit.client.queue_tickets.clear()
                visit.client.queue_tickets[wanted.key] = outcome.queue_ticket
                visit.has_waited = True
                problem.fields = {**problem.fields, "turn": outcome.queue_ticket}
            raise problem
        if visit.session is not None:
            visit.session.note(wanted.key, outcome.version)
        version = version_text(outcome.version)
        told = format_receipt(view, level, wanted.needed, outcome.acks, outcome.replicas)
        if outcome.hinted:
            told += HINTED
        etag = "" if wanted.value is None else f'ETag: "{version}"\r\n'
        body = _encode(WriteReceipt(wanted.key.decode(), version, level, outcome.acks, view.topology.n))
        return Response(200, f"{etag}{JSON_HEADERS}KV-Receipt: {told}\r\n", body)

    def _told(
        self, visit: RequestContext, wanted: ReadRequest, condition: Preconditions | None, found: FencedReadOutcome
    ) -> Response:
        if not isinstance(found, ReadOk):
            if isinstance(found, VersionMissing):
                raise version_lost_problem(self._view, wanted, found, has_session=visit.session is not None)
            raise key_problem(self._view, wanted, found)
        record = found.record
        level = wanted.level
        told = format_receipt(self._view, level, wanted.needed, found.acks, found.replicas)
        now_ms = self._service.wall_ms()
        if record is not None and level is not Level.STRONG:
            told += age_field(unix_ms_of(record.version), now_ms)
        if record is not None and visit.session is not None:
            visit.session.note(wanted.key, record.version)
        version = record.version if record is not None and record.value is not None else None
        try:
            if record is not None and record.value is not None:  # a condition is for what would be answered without it
                require_acceptable(visit.request.headers, record.content_type)
            if condition is not None and not condition.is_met(version):
                raise _no_match(version)
            if record is None or record.value is None:
                gone = "" if record is None else f"KV-Deleted: {version_text(record.version)}\r\n"
                raise Problem("not-found", "The key has no value.", outcome="none", headers=gone)
            if record.version <= visit.params.newer_than or (
                condition is not None and condition.client_has_version(version)
            ):
                return Response(304, f"{_described(record, now_ms)}KV-Receipt: {told}\r\n", b"")
        except Problem as problem:
            problem.receipt = told
            raise
        sandbox = "" if record.content_type == DEFAULT_CONTENT_TYPE else _SANDBOX
        headers = (
            f"{_described(record, now_ms)}Content-Type: {record.content_type}\r\n{sandbox}{NOSNIFF}"
            f"KV-Receipt: {told}\r\n"
        )
        return Response(200, headers, record.value)


def _described(record: Record, now_ms: int) -> str:
    """The header lines that name the version, and say how long it lasts. Caches ask each time whether it still is the
    newest."""
    written_s = min(modified_s(record.version), now_ms // 1000)  # the clock that wrote it may be ahead of ours
    lines = f'ETag: "{record.version:016x}"\r\nLast-Modified: {http_date(written_s)}\r\nCache-Control: no-cache\r\n'
    left_s = expires_in_s(record, now_ms) if record.expires_at_ms else None
    return lines if left_s is None else f"{lines}KV-Expires-In: {left_s:.1f}\r\n"


def _asked(headers: Headers, level: Level, *, has_value: bool) -> _Asked:
    """Raises Problem."""
    require_acceptable(headers, "application/json")
    condition, narrower = write_condition(headers, level)
    fence = fence_from_headers(headers, level, is_read=False)
    if not has_value:
        return _Asked(condition, narrower, fence, "", queue_ticket_from_headers(headers))
    reject_content_encoding(headers)
    return _Asked(condition, narrower, fence, content_type_to_store(headers), queue_ticket_from_headers(headers))


def _no_match(version: int | None) -> Problem:
    shown = None if version is None else version_text(version)
    found = "has no value" if shown is None else f"has version {shown} now"
    detail = f"The key {found}, which the request's conditions leave out."
    return Problem("version-mismatch", detail, outcome="none", version=shown)


# -- the list: keys in byte order, a page at a time --------------------------------------------------------------------

Item = dict[str, str | int | float]


async def list_keys(visit: RequestContext) -> Response:
    """GET and HEAD."""
    choice = visit.params
    (entries, following), told = await readable_page(visit, choice.after.encode(), choice.limit)
    now_ms = visit.service.wall_ms()
    page: dict[str, list[Item] | str] = {"keys": [_item(entry, choice.values, now_ms) for _, entry in entries]}
    if following is not None:
        page["next"] = following.decode()
    return json_response(page, headers=f"KV-Receipt: {told}\r\n{cors_headers(visit.request)}")


async def readable_page(visit: RequestContext, after: bytes, limit: int) -> tuple[Page[ScanEntry], str]:
    """Of the keys below the request's prefix that its caller may read; and the receipt. Raises Problem."""
    sessions.reject(visit)
    service = visit.service
    choice = visit.params
    level = choice.level
    needed = choice.reads_needed
    told = ""
    timeout_s = choice.timeout_s
    if choice.values:
        page_bytes = min(limit * service.value_bytes_max, SCAN_VALUE_BYTES_MAX + service.value_bytes_max)
        timeout_s = await service.budget.reserve(visit, page_bytes)

    async def fetch(prefix: bytes, limit: int) -> Page[ScanEntry]:
        nonlocal told
        wanted = ListRequest(prefix, after or None, limit, choice.values, level, needed, timeout_s)
        outcome = await service.backend.list(wanted)
        if not isinstance(outcome, ListOk):
            raise key_problem(service.view, wanted, outcome)
        told = format_receipt(service.view, level, needed, outcome.acks, outcome.replicas)
        return [(entry.key, entry) for entry in outcome.entries], outcome.next_after

    readable = visit.caller.rights.within(Right.READ, choice.prefix.encode())
    return await fetch_permitted_page(readable, after, limit, fetch), told


def expiry_members(record: Record, now_ms: int) -> dict[str, float]:
    """`expires_in`, in seconds, where the value has a time to live."""
    left_s = expires_in_s(record, now_ms)
    return {} if left_s is None else {"expires_in": left_s}


def _item(entry: ScanEntry, values: bool, now_ms: int) -> Item:
    record = entry.record
    item: Item = {
        "key": entry.key.decode(),
        "version": version_text(record.version),
        "size": entry.size,
        "content_type": record.content_type,
        **expiry_members(record, now_ms),
    }
    if values and record.value is not None:
        item |= value_members(record.value)
    return item
