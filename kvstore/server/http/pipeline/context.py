"""One request, from its head to its answer: what it has to pass, what is known of it, what is said when it goes wrong.

Two feed it: the quick lane (`begin`), with plain requests for a key, and aiohttp's handler (`answer`), with all others.
Both ask `enter` whether a request is let in, and both end in `Visit.end`, where what every answer bears is added. What
is served, and by whom, is in routes.py.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from time import monotonic
from typing import Any, NamedTuple, Protocol, TypeGuard, TypeVar, cast

import structlog
from aiohttp import web
from multidict import CIMultiDictProxy, istr

from kvstore.api import request_ids, sessions
from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.paths import BATCH, KEYS, LISTING, TOKENS, UNKNOWN_PATH_DETAIL
from kvstore.cluster.admission.controller import SHORT_QUEUE, AdmissionController
from kvstore.cluster.locks.service import ClusterLocks
from kvstore.cluster.runtime.byte_pool import Reservation
from kvstore.cluster.runtime.tasks import Tasks, call_safely
from kvstore.cluster.snapshots.restore_status import UNFINISHED
from kvstore.errors import KvstoreError
from kvstore.server.auth.audit import AuditLog
from kvstore.server.auth.failed_attempts import Attempts
from kvstore.server.auth.keyring import ANYBODY, NOBODY
from kvstore.server.auth.tokens import without_secrets
from kvstore.server.http.access.authorization import AccessControl, InvalidToken, Requirement, TokenRefreshNeeded
from kvstore.server.http.access.guard import RequestGuard, problem_of_noise, request_line, to_origin_form
from kvstore.server.http.admission.overload import NODE, OVERLOADED_DETAIL, VITAL, OverloadController, OverloadRejection
from kvstore.server.http.admission.value_budget import ValueBudget, release_when_sent
from kvstore.server.http.backend import ClusterView, NodeBackend
from kvstore.server.http.parsing.bodies import BodyReader
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.parsing.parameters import QueryParams, QueryParser, timeout_in_query
from kvstore.server.http.pipeline import event_source
from kvstore.server.http.pipeline.audit import lines_of
from kvstore.server.http.responses.response import (
    LARGE_BODY_BYTES,
    AnyRequest,
    FastRequest,
    PrebuiltResponse,
    Problem,
    Response,
    adjust_for_membership_change,
    http_date,
    overloaded,
    problem_response,
    rejection_receipt,
    warn_of_earlier_attempt,
)
from kvstore.server.logs import escape_key
from kvstore.server.metrics import VERSION, Metrics
from kvstore.server.tracing import request_trace

REQUEST_ID = istr("X-Request-Id")
_SANE_ID = re.compile(r"[A-Za-z0-9._:/+=@-]{1,64}", re.ASCII)
RECEIPTED = (LISTING, BATCH)
"""Paths whose answers have a KV-Receipt, errors too."""
TIME_IS_UP = 504
"""The status of what was not done by its deadline."""
OVERLOADED = 503
SAME_S = 0.2
"""For so long a refusal is repeated as it was, its date too."""
HELD_SHARE = 0.5
"""Of the time that a request names, for which its refusal is held at most."""
SHOWN_PATH_CHARACTERS_MAX = 200
"""Of a path in the log."""

T = TypeVar("T")
log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class HttpService:
    """The node behind the routes, and the limits that they keep."""

    backend: NodeBackend
    locks: ClusterLocks
    view: ClusterView
    bodies: BodyReader
    overload: OverloadController
    metrics: Metrics
    query_parsers: Mapping[str, QueryParser]
    value_bytes_max: int
    wall_ms: Callable[[], int]
    """Unix time in milliseconds, for Date, and for the age of weak reads."""
    scheme: str
    """http or https."""
    access: AccessControl | None
    """None: authentication is off."""
    audit: AuditLog | None
    tasks: Tasks
    budget: ValueBudget


@dataclass(slots=True)
class ClientInfo:
    """Who is at the other end of a connection."""

    address: str = ""
    certificate: str = ""
    """The name in the one that he has shown."""
    queue_tickets: dict[bytes, int] = field(default_factory=dict)
    """Of the keys at which another wrote before he did, what he was told for his next try."""
    transport: asyncio.BaseTransport | None = None
    connection: asyncio.BaseProtocol | None = None


class RequestObserver(Protocol):
    """Tells where the time of requests went; see slow.py."""

    from_s: float
    """A request that took less is of no interest to it."""

    def over(self, visit: RequestContext, answer: Response) -> None:
        """One has taken that long."""

    async def traced(self, visit: RequestContext, answer: Response) -> Response:
        """The answer to one that asks for its story."""


# -- routes ------------------------------------------------------------------------------------------------------------

HeaderCheck = Callable[[CIMultiDictProxy[str]], None]


@dataclass(frozen=True, slots=True)
class Route:
    """What one method of a path leads to."""

    serve: Callable[[RequestContext], Awaitable[Response | None]]
    """None: the answer follows by Visit.tell() or respond()."""
    requires: Requirement
    """Of who asks, where authentication is on; see access.py."""
    kind: str
    """Among which requests it counts when there is too much to do; see overload.py."""
    query_parser: QueryParser
    parse_name: Callable[[str], Any] | None = None
    """What the rest of the path names, where it names anything. Raises Problem."""
    check_headers: HeaderCheck | None = None
    """Raises Problem for headers that it can't do with."""
    serve_fast: Callable[[RequestContext, bytes], None] | None = None
    """The same without a task, for the plain requests of the quick lane: given the body, it tells the visit."""
    replay: Callable[[RequestContext, KvstoreError], Awaitable[Response]] | None = None
    """Returns the recorded response to a refused request with an Idempotency-Key, or raises; see replays.py."""


RoutesByMethod = Mapping[str, Route]


@dataclass(frozen=True, slots=True)
class RouteTable:
    """All that is served. There is no router: keys are nearly all of the traffic."""

    by_prefix: Mapping[str, RoutesByMethod]
    """By what comes before a key or name, keys first."""
    by_path: Mapping[str, RoutesByMethod]
    """By path."""

    def find(self, path: str) -> tuple[RoutesByMethod, str]:
        """What may be done with a path, nothing where nothing is served; and the key or name in it, as it stands
        there."""
        for prefix, by_method in self.by_prefix.items():
            if path.startswith(prefix):
                return by_method, path[len(prefix) :]
        return self.by_path.get(path, {}), ""


# -- one after the other -----------------------------------------------------------------------------------------------


class Dispatcher:
    """Answers requests."""

    def __init__(self, service: HttpService, guard: RequestGuard, routes: RouteTable, log_requests: bool) -> None:
        self.service = service
        self._guard = guard
        self._routes = routes
        self._log_requests = log_requests
        self._view = service.view
        self._metrics = service.metrics
        self._wall_ms = service.wall_ms
        self._overload = service.overload
        self.bodies = service.bodies
        self._access = service.access
        self._audit = service.audit
        self._attempts = Attempts()
        self.stranger = ANYBODY if service.access is None else NOBODY
        """Who asks, as long as no token has said more."""
        self.clock = monotonic  # uvloop's counts whole milliseconds, and most reads take less
        self._id_prefix = secrets.token_hex(4)
        self._ids = 0
        self._lines_ms = -1
        self._time_lines = ""
        self._idle = asyncio.Event()
        self.onlooker: RequestObserver | None = None
        self.in_flight = 0
        self.draining = False
        """Whether the node stops: every answer says so, and closes its connection."""
        self.wanted_s = float("-inf")
        """When it last answered, while draining, somebody who did not only watch it."""

    def admit(self, visit: RequestContext, request: AnyRequest) -> Route:
        """What every request has to pass, whichever way it came, in this order: the guard (framing, host, origin), a
        route that is there, a method that it has, the right that it needs, no unfinished restore if it is for data,
        room for one more of its kind, headers, a name and parameters that the route can do with, and time enough.
        Raises Problem, OverloadRejection or TokenRefreshNeeded.
        """
        self._guard.check(request)
        path, _, query = request.raw_path.partition("?")
        by_method, name = self._routes.find(path)
        route = by_method.get(request.method)
        if route is None:
            raise _wrong_method(request.method, by_method) if by_method else _nothing_there()
        visit.query = query
        if self._access is not None:
            self._access.check(visit, route, name)
        if self._view.is_restore_unfinished and route.kind not in (NODE, VITAL):
            raise Problem("restore-unfinished", f"Nothing was done: {UNFINISHED}.")
        admission = visit.admission = self._overload.admit(route.kind, self.in_flight, visit.started_s)
        visit.route = route
        if route.check_headers is not None:
            route.check_headers(request.headers)
        if route.parse_name is not None:
            visit.name = route.parse_name(name)
        choice = visit.params = route.query_parser.parse(query, self._view.topology.n)
        if admission is not None and admission.in_flight >= SHORT_QUEUE:
            self._overload.check_deadline(admission, choice)
        if route.query_parser.has_level:
            visit.level = choice.level
        return route

    def dispatch_fast(
        self, head: FastRequest, body: bytes, client: ClientInfo, on_answer: Callable[[Response], None]
    ) -> None:
        """Answers a plain request that is all here; on_answer follows once, maybe before this returns."""
        refused = head.parse_cache.get(head.method)
        if refused is not None and head.raw_path.startswith(KEYS) and self._refuse_again(refused, head, on_answer):
            return
        self._begin(RequestContext(self, head, head.parse_cache, client, on_answer), body)

    def dispatch_call(
        self, head: FastRequest, body: bytes, client: ClientInfo, on_answer: Callable[[Response], None]
    ) -> None:
        """Answer one call of a shared request (calls.py). Its response is always an ordinary Answer."""
        visit = RequestContext(self, head, head.parse_cache, client, on_answer)
        visit.is_call = True
        self._begin(visit, body)

    def _begin(self, visit: RequestContext, body: bytes, reading: asyncio.Future[bool] | None = None) -> None:
        if reading is not None:
            visit.has_read_tokens = reading.result()
        try:
            route = self.admit(visit, visit.request)
            visit.begin()
            if route.serve_fast is None:
                visit.body = body
                visit.run_in_task(route.serve(visit))
            else:
                route.serve_fast(visit, body)
        except TokenRefreshNeeded as first:
            first.reading.add_done_callback(partial(self._begin, visit, body))
        except Exception as fault:
            if visit.may_replay(fault):
                visit.body = body
                visit.run_in_task(visit.replay(fault))
            else:
                self._turn_away(visit, fault)

    async def handle(self, request: web.BaseRequest, client: ClientInfo) -> Response:
        """The answer to any request; never raises for what a client sent."""
        answered: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        visit = RequestContext(
            self, request, {}, client, lambda answer: None if answered.done() else answered.set_result(answer)
        )
        try:
            await self._serve(visit, request)
            answer = await answered
        except BaseException:  # the client has gone, or the node stops
            visit.end(None)
            raise
        if answer.status == HTTPStatus.SERVICE_UNAVAILABLE and event_source.is_event_source(request):
            answer = event_source.retry_later(request, answer)
        if request_trace.HEADER in request.headers and self.onlooker is not None:
            answer = await self.onlooker.traced(visit, answer)
        if not request.content.is_eof():  # an unread body must not be taken for the next request
            answer.keep_alive = False
        return answer

    async def _serve(self, visit: RequestContext, request: web.BaseRequest) -> None:
        try:
            visit.request = request = to_origin_form(request, self.service.scheme)
            route = self.admit(visit, request)
            if request.content.is_eof():
                visit.begin()
            answer = await route.serve(visit)
            if answer is not None:
                visit.send(answer)
        except TokenRefreshNeeded as first:
            visit.has_read_tokens = await first.reading
            await self._serve(visit, request)
        except Exception as fault:
            if isinstance(fault, ConnectionError) and request.transport is None:
                raise  # the client has gone; any other broken connection is a fault of ours
            if visit.may_replay(fault):
                await self._replay(visit, request, fault)
            else:
                self._turn_away(visit, fault)

    async def _replay(self, visit: RequestContext, request: web.BaseRequest, refusal: KvstoreError) -> None:
        try:
            visit.send(await visit.replay(refusal))
        except Exception as fault:
            if isinstance(fault, ConnectionError) and request.transport is None:
                raise
            self._turn_away(visit, fault)

    def _turn_away(self, visit: RequestContext, fault: Exception) -> None:
        if isinstance(fault, OverloadRejection):
            self._refuse(fault, visit)
        elif isinstance(fault, InvalidToken):
            self._slow_down(visit, fault)
        else:
            visit.send(visit.error_response(fault))

    def _slow_down(self, visit: RequestContext, refusal: InvalidToken) -> None:
        address = visit.client.address
        delay_s = self._attempts.failed(address, self.clock())
        if delay_s:
            asyncio.get_running_loop().call_later(delay_s, self._attempts.answered, address)
            self._hold(visit, visit.error_response(refusal), delay_s)
        else:
            visit.send(visit.error_response(refusal.one_too_many() if delay_s is None else refusal))

    # -- where there is too much to do -------------------------------------------------------------------------------

    def _refuse(self, refusal: OverloadRejection, visit: RequestContext) -> None:
        """What is said may be held for a moment; of a time that the request names, not much."""
        head = visit.request
        path, _, query = head.raw_path.partition("?")
        receipt = rejection_receipt(self._view, "") if path.startswith(RECEIPTED) else ""
        if visit.may_be_unannounced_retry:
            answer = visit.error_response(overloaded(OVERLOADED_DETAIL, max(1.0, refusal.wait_s)))
        else:
            answer = refusal.response(head.method, receipt, visit.request_id)
        hold_s = self._overload.rejection_delay.on_rejection(visit.started_s)
        if hold_s and query:
            hold_s = min(hold_s, HELD_SHARE * timeout_in_query(query))
        if hold_s and visit.is_all_here:  # a body that is still coming would lie in memory meanwhile
            self._hold(visit, answer, hold_s)
            return
        visit.send(answer)
        if isinstance(head, FastRequest):
            self._remember(refusal, answer, visit, head)

    def _hold(self, visit: RequestContext, answer: Response, hold_s: float) -> None:
        self._overload.rejection_delay.delayed_count += 1
        visit.has_waited = True
        asyncio.get_running_loop().call_later(hold_s, self._answer_held, visit, answer)

    def _answer_held(self, visit: RequestContext, answer: Response) -> None:
        self._overload.rejection_delay.delayed_count -= 1
        visit.send(answer)

    def _remember(self, refusal: OverloadRejection, answer: Response, visit: RequestContext, head: FastRequest) -> None:
        """Of refusals there are the most when there is least time for them. Who has sent these very lines is told the
        same for a moment, while those of his kind are too many."""
        is_noted = self._log_requests or self._audit is not None
        if refusal.admission is None or self.draining or is_noted or REQUEST_ID in head.headers:
            return
        if IDEMPOTENCY_KEY in head.headers or not head.raw_path.startswith(KEYS):
            return  # Other routes and other idempotency keys share `parsed`, and must not get this response.
        parts = answer.serialize(head).split(visit.request_id.encode())
        head.parse_cache[head.method] = _Refused(refusal.admission, parts, visit.started_s + SAME_S)

    def _refuse_again(self, refused: _Refused, head: FastRequest, on_answer: Callable[[Response], None]) -> bool:
        now_s = self.clock()
        if now_s > refused.until_s or self.draining or not self._overload.rejects_again(refused.admission, now_s):
            return False
        self._metrics.count_request(head.method, "", OVERLOADED, 0.0)
        on_answer(PrebuiltResponse(self.next_request_id().encode().join(refused.parts)))
        return True

    # -- answers -----------------------------------------------------------------------------------------------------

    def unparsed(self, fault: BaseException | None, data: bytes) -> Response:
        """The answer to what is no request at all. `data` is what came last."""
        line = request_line(fault, data)
        problem = problem_of_noise(fault)
        if problem is None:
            by_method, _ = self._routes.find(line.path.partition("?")[0])
            problem = _wrong_method(line.method, by_method) if by_method else _nothing_there()
            problem.close = True
        request_id = self.next_request_id()
        answer = self.render(problem, line.method, line.path, request_id)
        answer.common_headers = self._common(request_id)
        self._metrics.count_request("none", "", answer.status, 0.0)
        return answer

    def render(self, problem: Problem, method: str, path: str, request_id: str, level: str = "") -> Response:
        """The problem as an answer."""
        problem = adjust_for_membership_change(problem, self._view)
        if not problem.receipt and path.startswith(RECEIPTED):
            problem.receipt = rejection_receipt(self._view, level)
        return problem_response(problem, method, request_id)

    def over(self, visit: RequestContext, answer: Response | None) -> None:
        """A request is over. None: its client has gone."""
        self.in_flight -= 1
        self.bodies.bytes_in_flight -= visit.body_bytes
        if self.draining and not self.in_flight:
            self._idle.set()
        if self._audit is not None:
            self._audit.write(lines_of(visit, self._routes, answer))
        if answer is None:
            return
        head = visit.request
        answer.common_headers = self._common(visit.request_id)
        if visit.session is not None:
            answer.common_headers += f"{sessions.HEADER}: {visit.session}\r\n"
        if answer.status != OVERLOADED:
            self._overload.rejection_delay.on_response()
        if self.draining:
            answer.keep_alive = False
            answer.common_headers += "KV-Stopping: true\r\n"
            if visit.admission is not None:
                self.wanted_s = self.clock()
        visit.over_s = self.clock()
        took_s = visit.over_s - visit.started_s
        self._metrics.count_request(head.method, visit.level, answer.status, None if visit.has_waited else took_s)
        if self.onlooker is not None and took_s >= self.onlooker.from_s:
            call_safely(self.onlooker.over, visit, answer)
        if self._log_requests:
            log.debug(
                "request", method=head.method, path=loggable_path(head), status=answer.status, id=visit.request_id
            )

    def _common(self, request_id: str) -> str:
        """Return the header lines that every response has. Those with a time are made once per millisecond."""
        wall_ms = self._wall_ms()
        if wall_ms != self._lines_ms:
            self._lines_ms = wall_ms
            now_ms = self._view.request_time_ms()
            time_line = "" if now_ms is None else f"{request_ids.CLUSTER_TIME}: {now_ms}\r\n"
            self._time_lines = f"Server: kvstore/{VERSION}\r\nDate: {http_date(wall_ms // 1000)}\r\n{time_line}"
        return f"X-Request-Id: {request_id}\r\n{self._time_lines}"

    def next_request_id(self) -> str:
        """For a request whose client has given it none."""
        self._ids += 1
        return f"{self._id_prefix}-{self._ids:012x}"

    async def drain(self) -> None:
        """Waits until no request is under way; from now on every answer closes its connection."""
        self.draining = True
        while self.in_flight:
            self._idle.clear()
            await self._idle.wait()


class _Refused(NamedTuple):
    """What was told to a request of a kind that was full."""

    admission: AdmissionController
    parts: list[bytes]
    """All that went over the wire, without the request's id, which is as long as any other."""
    until_s: float


class RequestContext:
    """One request while it is under way, and among those of its kind: from when all of it is here, for a slow client is
    nobody's load."""

    __slots__ = (
        "_began_s",
        "_dispatcher",
        "_on_answer",
        "_reservation",
        "admission",
        "audit_entries",
        "body",
        "body_bytes",
        "caller",
        "client",
        "has_idempotency_record",
        "has_read_tokens",
        "has_waited",
        "is_call",
        "is_fingerprint_compared",
        "is_replay_only",
        "level",
        "name",
        "over_s",
        "params",
        "parse_cache",
        "query",
        "request",
        "request_id",
        "route",
        "session",
        "started_s",
        "traced_keys",
    )  # fmt: skip

    name: Any
    """The key or name in the path; see Route.name_of."""
    params: QueryParams
    """What the query chose."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        head: AnyRequest,
        parsed: dict[Any, Any],
        client: ClientInfo,
        on_answer: Callable[[Response], None],
    ) -> None:
        """parsed: what was made of these headers before; see FastRequest."""
        self._dispatcher = dispatcher
        self.request = head
        self.parse_cache = parsed
        self.client = client
        self.caller = dispatcher.stranger
        self.query = ""
        self.has_read_tokens: bool | None = None
        """Whether the reading of the tokens succeeded for which it has waited."""
        self.audit_entries: Iterable[dict[str, object]] = ()
        """For the audit log: what its body asked for."""
        self.traced_keys: Iterable[bytes] = ()
        """For its story: those that it works on beside what its head names. Read once it is over, if at all."""
        self._on_answer: Callable[[Response], None] | None = on_answer
        self._reservation: Reservation | None = None
        self.route: Route | None = None
        """Once it was let in."""
        self.admission: AdmissionController | None = None
        self.started_s = self.over_s = dispatcher.clock()
        self._began_s: float | None = None
        self.level = ""
        """The level that it asks for, where it has one."""
        self.has_waited = False
        """Whether it waited for others, or with its refusal, so that the time it took says nothing of this node."""
        self.body_bytes = 0
        """In memory."""
        self.body: bytes | None = None
        """Where it was read before its route asks for it."""
        self.is_replay_only = self.has_idempotency_record = self.is_fingerprint_compared = False
        """Whether it may only be replayed; whether it has an idempotency record; whether that was compared."""
        self.is_call = False
        """True for a call of a shared request, which has no connection of its own."""
        self.session: sessions.SessionVersions | None = None
        given = head.headers.get(REQUEST_ID)
        self.request_id = given if given is not None and _SANE_ID.fullmatch(given) else dispatcher.next_request_id()
        dispatcher.in_flight += 1

    @property
    def service(self) -> HttpService:
        """What stands behind all routes."""
        return self._dispatcher.service

    @property
    def value_bytes_max(self) -> int:
        """The size limit of a value in the request. A replay accepts what any node could have accepted."""
        return VALUE_BYTES_CEILING if self.is_replay_only else self.service.value_bytes_max

    @property
    def aiohttp_request(self) -> web.BaseRequest:
        """aiohttp's, for those who have a task."""
        return cast(web.BaseRequest, self.request)

    @property
    def is_all_here(self) -> bool:
        """Whether all of it has come."""
        return isinstance(self.request, FastRequest) or self.aiohttp_request.content.is_eof()

    @property
    def at_door_s(self) -> float:
        """Of one that is over: how long it took until all of it was here and let in."""
        if self.admission is None:
            return 0.0
        return (self.over_s if self._began_s is None else self._began_s) - self.started_s

    def dispatch_call(self, head: FastRequest, body: bytes, on_answer: Callable[[Response], None]) -> None:
        """Run a call that this request contains, as a request of the same client."""
        self._dispatcher.dispatch_call(head, body, self.client, on_answer)

    def reauthenticate(self) -> None:
        """After a wait, in which his token may have been revoked. Raises Problem."""
        if (access := self.service.access) is not None:
            access.authenticate(self)

    # -- its body ----------------------------------------------------------------------------------------------------

    async def read_body(self, limit: int) -> bytes:
        """The whole body, of at most `limit` bytes. Raises Problem too-large, slow-body, overloaded, bad-request."""
        if self.body is not None:
            if isinstance(self.request, FastRequest) and not self.body_bytes:
                self.body_bytes = self._dispatcher.bodies.account_for(self.body, limit)
            return self.body
        body = await self._dispatcher.bodies.read(self.aiohttp_request, limit)
        self.body_bytes = len(body)
        if IDEMPOTENCY_KEY in self.request.headers:
            if self.is_replay_only and len(body) != self.aiohttp_request.content.total_bytes:
                raise Problem("bad-request", "A part of the body was discarded when the request was refused.")
            self.body = body
        if self._began_s is None:
            self.reauthenticate()
            self.begin()
        return body

    async def read_json(self, limit: int, parse: Callable[[bytes], T]) -> T:
        """What the body says; it is out of memory again before anything is waited for. Raises Problem."""
        try:
            return parse(await self.read_body(limit))
        finally:
            self._dispatcher.bodies.bytes_in_flight -= self.body_bytes
            self.body_bytes = 0

    # -- its answer --------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """All of it is here."""
        if self.admission is not None:
            self._began_s = self._dispatcher.clock()
            self.admission.begin()

    def hold_reservation(self, reservation: Reservation | None) -> None:
        """Keep this part of the value budget until the request ends, and release the part that it held before."""
        if self._reservation is not None:
            self._reservation.release()
        self._reservation = reservation
        if reservation is not None and self._on_answer is None:
            reservation.release()

    def build_and_send(self, make: Callable[..., Response], *arguments: object) -> None:
        """What came of it: a function that makes the answer, or raises Problem, and its arguments."""
        try:
            answer = make(*arguments)
        except Exception as fault:
            answer = self.error_response(fault)
        self.send(answer)

    def run_in_task(self, work: Awaitable[Response | None]) -> None:
        """Answers with what that gives or raises: for who has no task, and needs one after all.

        Work that returns None sends the response itself.
        """

        async def answer() -> None:
            try:
                if (result := await work) is not None:
                    self.send(result)
            except Exception as fault:
                if isinstance(fault, ConnectionError) and self._is_disconnected:
                    self._drop()
                elif self.may_replay(fault):
                    self.run_in_task(self.replay(fault))
                else:
                    self.send(self.error_response(fault))

        self.service.tasks.spawn(answer(), "answer a request")

    @property
    def _is_disconnected(self) -> bool:
        return self.client.transport is None or self.client.transport.is_closing()

    def _drop(self) -> None:
        """End a request whose client has gone. Its connection or shared request still needs a response to finish."""
        if (on_answer := self._on_answer) is not None:
            self.end(None)
            on_answer(Response(HTTPStatus.BAD_REQUEST, "", b""))

    @property
    def _has_request_id(self) -> bool:
        return self.request.headers.get(IDEMPOTENCY_KEY, "").lstrip('"').startswith(request_ids.PREFIX)

    @property
    def may_be_unannounced_retry(self) -> bool:
        """True for a write with a request id whose sender has not promised to keep track of earlier attempts.

        A client library makes that promise with `idempotency=logged`. Any other caller has the id from a write with an
        unknown outcome, so a refusal that does not come from the key's request log must not say "not applied".
        """
        if not self._has_request_id or self.request.method in ("GET", "HEAD", "OPTIONS"):
            return False
        return f"idempotency={request_ids.LOGGED}" not in self.request.raw_path.partition("?")[2].split("&")

    def may_replay(self, fault: Exception) -> TypeGuard[KvstoreError]:
        """Return whether the fault is a refusal that an idempotency record could overrule."""
        if self.is_replay_only or self.route is None or self.route.replay is None:
            return False
        if self._has_request_id:
            return False  # Its result is in the key's request log, which only a proposal can read reliably.
        is_refusal = isinstance(fault, KvstoreError) and not isinstance(fault, InvalidToken)
        return is_refusal and IDEMPOTENCY_KEY in self.request.headers and self.request.method not in ("GET", "HEAD")

    def replay(self, refusal: KvstoreError) -> Awaitable[Response]:
        """Return the response that is recorded for this request, or raise the refusal."""
        assert self.route is not None
        assert self.route.replay is not None
        self.is_replay_only = True
        return self.route.replay(self, refusal)

    def send(self, answer: Response) -> None:
        """The answer."""
        on_answer = self._on_answer
        if on_answer is not None:  # else a fault came behind the answer, and is in the log, or the client has gone
            self.end(answer)
            on_answer(answer)

    def end(self, answer: Response | None) -> None:
        """It is over. None: its client has gone."""
        if self._on_answer is None:
            return
        self._on_answer = None
        if self._reservation is not None:
            if answer is not None and len(answer.body) > LARGE_BODY_BYTES and self.client.transport is not None:
                release_when_sent(self._reservation, cast(asyncio.WriteTransport, self.client.transport))
            else:
                self._reservation.release()
        if self._began_s is not None and self.admission is not None:
            took_s = self._dispatcher.clock() - self._began_s
            has_run = answer is not None and not self.has_waited
            status = 0 if answer is None else answer.status
            self.admission.end(took_s, has_run and status < 500, has_run and status == TIME_IS_UP)
        self._dispatcher.over(self, answer)

    def error_response(self, fault: Exception) -> Response:
        """The answer where something went wrong, on whichever side."""
        head = self.request
        if isinstance(fault, KvstoreError):
            problem = Problem.from_error(fault)
            fault.__traceback__ = None  # its frames hold the request's values, in a cycle that gc would free much later
        elif isinstance(fault, web.RequestPayloadError):  # chunks that are none, or a body that ended early
            problem = Problem("bad-request", "The request's body can't be read.", close=True)
        else:
            problem = _fault(head, self.request_id)
        is_final = (
            self.has_idempotency_record
            or problem.explicit_outcome == "unknown"
            or problem.code == "idempotency-key-reused"
        )
        if not is_final and self.may_be_unannounced_retry:
            problem = warn_of_earlier_attempt(problem)
        if self.route is not None and not self.level and head.raw_path.startswith(RECEIPTED):
            self.level = self.route.query_parser.requested_level(self.query)
        return self._dispatcher.render(problem, head.method, head.raw_path, self.request_id, self.level)


def _fault(request: AnyRequest, request_id: str) -> Problem:
    log.exception("request failed", request_id=request_id, method=request.method, path=loggable_path(request))
    reading = request.method in ("GET", "HEAD")
    advice = "Reading again is safe." if reading else "The write may or may not be applied: read before you repeat it."
    detail = f"This node failed. Its log says why, under {request_id}. {advice}"
    return Problem("internal", detail, outcome="none" if reading else "unknown")


def _nothing_there() -> Problem:
    return Problem("not-found", UNKNOWN_PATH_DETAIL)


def _wrong_method(method: str, known: Collection[str]) -> Problem:
    allowed = ", ".join(known)
    detail = f"{method} is not served here; {allowed} {'is' if len(known) == 1 else 'are'}."
    return Problem("method-not-allowed", detail, headers=f"Allow: {allowed}\r\n")


def loggable_path(request: AnyRequest) -> str:
    """Its path as it may stand in a log: escaped, and without query or secrets."""
    path = without_secrets(request.raw_path.partition("?")[0])
    path = TOKENS if path.startswith(TOKENS) else path  # what is revoked may be named by its secret
    return escape_key(path.encode("utf-8", "surrogateescape")[:SHOWN_PATH_CHARACTERS_MAX])
