"""The Dispatcher, which takes each HTTP request through the common checks to its handler.

Requests arrive in two ways. Those that bypass aiohttp's parser enter at `Dispatcher.dispatch_fast`, and all others at
`Dispatcher.handle`. Both run the same checks in `Dispatcher.admit`, and both end in `Dispatcher.finish`, which adds the
common response headers and updates the metrics. Features that need to see finished requests, such as the audit log,
attach to `Dispatcher.finish_hooks` while they are in use.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from time import monotonic
from typing import Protocol

import structlog
from aiohttp import web

from kvstore.api.headers import sessions
from kvstore.api.headers.load import BUSY
from kvstore.api.headers.rate_limits import RENEWAL
from kvstore.api.headers.sickness import SICK
from kvstore.api.idempotency import request_ids
from kvstore.cluster.admission.controller import SHORT_QUEUE
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.snapshots.restore_status import UNFINISHED
from kvstore.server.auth.keyring import AUTH_DISABLED, UNAUTHENTICATED
from kvstore.server.http.access.authorization import TokenRefreshNeeded
from kvstore.server.http.access.cors import CorsPolicy
from kvstore.server.http.access.guard import RequestGuard, to_origin_form
from kvstore.server.http.admission.overload import NODE, VITAL, renews_key
from kvstore.server.http.admission.rate_limits import RateLimiter
from kvstore.server.http.admission.repeated_rejections import Rejection, RepeatedRejections
from kvstore.server.http.parsing.malformed import parse_error_problem, recover_request_line
from kvstore.server.http.parsing.parameters import ANY_DEFAULTS
from kvstore.server.http.pipeline import event_source
from kvstore.server.http.pipeline.audit import audit_lines
from kvstore.server.http.pipeline.context import ClientInfo, OnResponse, RequestContext
from kvstore.server.http.pipeline.errors import render_problem
from kvstore.server.http.pipeline.rejections import RETRY_LATER_STATUSES, RejectionSender
from kvstore.server.http.pipeline.route import Route
from kvstore.server.http.pipeline.route_table import RouteTable, no_route_problem
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.request_types import AnyRequest, FastRequest
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, http_date
from kvstore.server.metrics import CLIENT_CLOSED, INVALID_OPERATION, NO_OPERATION, VERSION
from kvstore.server.tracing import request_trace

OFFER_CHECK_MS = 200
"""How long the dispatcher trusts its finding that clients may use this node's time in their request ids."""

FinishHook = Callable[[RequestContext, Response | None], None]
"""Gets each request that has ended, before its response is sent. The response is None after a disconnect."""

log = structlog.get_logger()


class RequestObserver(Protocol):
    """Reports where slow or traced requests spent their time. RequestTracer in slow_requests.py implements it."""

    threshold_s: float
    """The dispatcher does not call request_finished() for a request that took less time than this."""

    def request_finished(self, context: RequestContext, response: Response) -> None:
        """Examine a finished request that took at least `threshold_s`."""

    async def add_trace(self, context: RequestContext, response: Response) -> Response:
        """Return the response with a trace added, for a request that has the KV-Trace header."""


class Dispatcher:
    """Checks each request, calls the handler of its route, and does the bookkeeping when the request ends."""

    def __init__(
        self,
        service: HttpService,
        guard: RequestGuard,
        routes: RouteTable,
        observer: RequestObserver | None,
        log_requests: bool,
    ) -> None:
        self.service = service
        self._guard = guard
        self._routes = routes
        self._observer = observer
        self._view = service.view
        self._policies = service.view.policies
        self._metrics = service.metrics
        self._wall_ms = service.wall_ms
        self._overload = service.overload
        self._bodies = service.bodies
        self._access = service.access
        self._rates = service.rates
        self._sample_key = service.key_sample.add
        self.anonymous_caller = AUTH_DISABLED if service.access is None else UNAUTHENTICATED
        """The identity of a request until its access token is checked. It has all permissions if authentication is off.
        """
        self.clock: Callable[[], float] = monotonic
        """The clock for request durations. uvloop's clock counts whole milliseconds, and most reads take less."""
        self._id_prefix = secrets.token_hex(4)
        self._last_id = 0
        self._time_headers_ms = -1
        self._time_headers = ""
        self._offer_checked_ms = 0
        self._idle = asyncio.Event()
        self.in_flight = 0
        """The number of requests that have arrived and not yet ended."""
        self.draining = False
        """True while the node shuts down. Every response then has a KV-Stopping header and closes its connection."""
        self.last_data_request_s = float("-inf")
        """When the draining node last served a request for keys or locks, as opposed to a health or status request."""
        self.repeated_rejections = RepeatedRejections(self.next_request_id)
        self._rejections: RejectionSender = RejectionSender(self, routes, log_requests)
        self.reject: Callable[[RequestContext, Exception], None] = self._rejections.reject
        """Ends a request with the response for an exception. Every exception of a handler must end up here."""
        self.finish_hooks: list[FinishHook] = []
        """The optional features that are in use. The list is empty by default, so that they cost a request nothing."""
        if (audit := service.audit) is not None:
            self.finish_hooks.append(lambda context, response: audit.write(audit_lines(context, routes, response)))
        if log_requests:
            self.finish_hooks.append(_log_request)
        if guard.cors is not None:
            self.finish_hooks.append(partial(_add_cors_headers, guard.cors))

    def admit(self, context: RequestContext, request: AnyRequest) -> Route[RequestContext]:  # noqa: PLR0912 - a helper would cost every request a call
        """Run the checks that every request must pass, and return the request's route. The checks are, in order:

        1. The HTTP version, framing, Host and Origin are acceptable.
        2. A route exists for the path and the method.
        3. The caller has the permission that the route requires, and is within its rate limit.
        4. No restore is unfinished, if the route reads or writes data.
        5. Admission control has capacity for this kind of request.
        6. The headers, the key or name, and the query parameters are valid, and meet the policies of the keys.
        7. The request can probably finish before its deadline.

        Raises KvstoreError, OverloadRejection or TokenRefreshNeeded.
        """
        path, _, query = request.raw_path.partition("?")
        by_method, name = self._routes.find(path)
        route = by_method.get(request.method)
        if route is None:
            self._guard.check(request)
            raise no_route_problem(request.method, by_method)
        context.operation = route.operation
        if route.is_polled and request.headers.get("X-Requested-With") == "console":
            context.operation = NO_OPERATION
        if has_new_headers := route.check_headers not in context.parse_cache:
            self._guard.check(request)
        context.query = query
        if self._access is not None:
            self._access.check(context, route, name)
            if self._rates is not None and route.is_rate_limited and route.kind != VITAL:
                route = _limit_rate(self._rates, context, route)
        if self._view.restore_status.is_unfinished and route.kind not in (NODE, VITAL):
            raise Problem("restore-unfinished", f"Restore unfinished: {UNFINISHED}. Nothing was done.")
        is_overdue = context.client.is_overdue
        admission = self._overload.admit(route.kind, request.headers, self.in_flight, context.started_s, is_overdue)
        context.admission = admission
        context.route = route
        if has_new_headers:
            route.check_headers(request.headers)
            context.parse_cache[route.check_headers] = True
        if route.parse_name is not None:
            context.name = route.parse_name(name)
            if route.access is not None:
                self._sample_key(route.access, context.name)
        if self._policies.consistency.prefixes and route.find_key_use is not None:
            params = route.query_parser.parse(query, self._view.site, ANY_DEFAULTS)
            key = context.name if route.parse_name is not None else None
            if (use := route.find_key_use(key, params, request.headers, self._policies.consistency)) is None:
                context.params = params  # The handler applies the policies once it has the body.
                return route
            context.apply_policies(use)
            params = context.params
        else:
            params = context.params = route.query_parser.parse(query, self._view.site)
        if admission is not None and admission.in_flight >= SHORT_QUEUE and not renews_key(request.headers):
            self._overload.check_deadline(admission, params)
        if route.query_parser.has_level:
            context.level = params.level
        return route

    # -- Requests that aiohttp did not parse -------------------------------------------------------------------------

    def dispatch_fast(
        self, request: FastRequest, body: bytes, client: ClientInfo, on_response: OnResponse
    ) -> Rejection | None:
        """Handle a request that bypassed aiohttp's parser. Return the response if it is a rejection that may repeat.

        `on_response` is called once, possibly before this returns.
        """
        cached = request.parse_cache.get(request.method)
        if cached is not None and self._rejections.send_cached(cached, request, client, on_response):
            return self._rejections.repeatable(cached, request) if client.is_overdue else None
        self.start(RequestContext(self, request, request.parse_cache, client, on_response), body)
        return None

    def start(self, context: RequestContext, body: bytes, token_refresh: asyncio.Future[bool] | None = None) -> None:
        """Admit a request whose whole body has arrived, and call its handler."""
        if token_refresh is not None:
            context.token_refresh_succeeded = token_refresh.result()
        try:
            route = self.admit(context, context.request)
            context.mark_received()
            if route.serve_fast is None:
                context.body = body
                context.run_in_task(partial(route.serve, context))
            else:
                route.serve_fast(context, body)
        except TokenRefreshNeeded as needed:
            needed.refresh.add_done_callback(partial(self.start, context, body))
        except Exception as error:
            if (replay := context.replay_for(error)) is not None:
                context.body = body
                context.run_in_task(replay)
            else:
                self.reject(context, error)

    # -- Requests that aiohttp parsed --------------------------------------------------------------------------------

    async def handle(self, request: web.BaseRequest, client: ClientInfo) -> Response:
        """Return the response to a request that aiohttp parsed. Invalid input gives an error response, never raises."""
        result: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        context = RequestContext(
            self, request, {}, client, lambda response: None if result.done() else result.set_result(response)
        )
        try:
            await self._serve(context, self._admit_and_handle(context))
            response = await result
        except BaseException:  # The client has disconnected, or the node is shutting down.
            context.end(None)
            raise
        if response.status in RETRY_LATER_STATUSES and event_source.is_event_source(request):
            response = event_source.retry_later(request, response)
        if request_trace.HEADER in request.headers and self._observer is not None:
            response = await self._observer.add_trace(context, response)
        return response

    async def _serve(self, context: RequestContext, work: Awaitable[Response | None]) -> None:
        """Send the response or the error that `work` ends with. `work` is the request's handler, or a replay."""
        try:
            if (response := await work) is not None:
                context.send(response)
        except TokenRefreshNeeded as needed:
            context.token_refresh_succeeded = await needed.refresh
            await self._serve(context, self._admit_and_handle(context))
        except Exception as error:
            if isinstance(error, ConnectionError) and context.aiohttp_request.transport is None:
                raise  # The client has disconnected. An error on any other connection is an internal error.
            if (replay := context.replay_for(error)) is not None:
                await self._serve(context, replay())
            else:
                self.reject(context, error)

    async def _admit_and_handle(self, context: RequestContext) -> Response | None:
        request = context.request = to_origin_form(context.aiohttp_request, self.service.scheme)
        if (cors := self._guard.cors) is not None and (preflight := cors.preflight_response(request)) is not None:
            context.operation = NO_OPERATION
            self._guard.check(request)
            return preflight
        route = self.admit(context, request)
        if request.content.is_eof():
            context.mark_received()
        return await route.serve(context)

    def respond_to_malformed(self, error: BaseException | None, data: bytes) -> Response:
        """Return the response to bytes that aiohttp could not parse as a request. `data` is the last bytes received."""
        line = recover_request_line(error, data)
        problem = parse_error_problem(error)
        if problem is None:
            by_method, _ = self._routes.find(line.path.partition("?")[0])
            problem = no_route_problem(line.method, by_method)
            problem.close = True
        request_id = self.next_request_id()
        response = render_problem(problem, self._view, line.method, line.path, request_id)
        response.common_headers = self._common_headers(request_id)
        self._metrics.count_request("none", "", response.status, INVALID_OPERATION, 0, None)
        return response

    # -- The end of a request ----------------------------------------------------------------------------------------

    def finish(self, context: RequestContext, response: Response | None) -> None:
        """Update the counters, metrics and logs for an ended request, and add the common headers to its response.

        `response` is None if the client has disconnected.
        """
        self.in_flight -= 1
        self._bodies.bytes_in_flight -= context.body_bytes
        if response is not None:
            response.common_headers = self._common_headers(context.request_id)
            if context.session is not None:
                response.common_headers += f"{sessions.HEADER}: {context.session}\r\n"
                if sessions.KEY_HEADER in context.request.headers and (key := context.session.encryption_key):
                    response.common_headers += f"{sessions.KEY_HEADER}: {key.hex()}\r\n"
            if self._view.is_outside_cluster:  # A TCP load balancer picks another node only for a new connection.
                response.keep_alive = False
            if response.status not in RETRY_LATER_STATUSES:
                self._overload.served += 1
            context.ended_s = self.clock()
            took_s = context.ended_s - context.started_s
            latency_s = took_s if context.counts_as_latency else None
            level = context.level
            if not level and response.status >= HTTPStatus.BAD_REQUEST:
                level = self._rejections.level_of(context.request)
                if level or context.route is None:  # Rejections are quick, and would make a failing node look fast.
                    latency_s = None
            self._metrics.count_request(
                context.request.method, level, response.status, context.operation, context.operation_status, latency_s
            )
            if self._observer is not None and took_s >= self._observer.threshold_s:
                call_safely(self._observer.request_finished, context, response)
        else:
            self._metrics.count_request(
                context.request.method, context.level, CLIENT_CLOSED, context.operation, 0, None
            )
        for hook in self.finish_hooks:
            hook(context, response)

    def _common_headers(self, request_id: str) -> str:
        """Return the header lines that every response has. The lines with a time are formatted once per millisecond."""
        wall_ms = self._wall_ms()
        if wall_ms != self._time_headers_ms:
            self._time_headers_ms = wall_ms
            now_ms = self._view.cluster_time_ms()
            if abs(now_ms - self._offer_checked_ms) > OFFER_CHECK_MS:
                self._offer_checked_ms = now_ms if self._view.offers_request_ids() else 0
            time_line = f"{request_ids.CLUSTER_TIME}: {now_ms}\r\n" if self._offer_checked_ms else ""
            self._time_headers = f"Server: kvstore/{VERSION}\r\nDate: {http_date(wall_ms // 1000)}\r\n{time_line}"
            if sickness := self._view.sickness_for_clients():
                self._time_headers += f"{SICK}: {sickness.label}\r\n"
            if self._view.is_busy_primary():
                self._time_headers += f"{BUSY}: 1\r\n"
        return f"X-Request-Id: {request_id}\r\n{self._time_headers}"

    def next_request_id(self) -> str:
        """Return a new id for a request that has no valid X-Request-Id header."""
        self._last_id += 1
        return f"{self._id_prefix}-{self._last_id:012x}"

    # -- Shutdown ----------------------------------------------------------------------------------------------------

    def announce_shutdown(self) -> None:
        """Make every further response announce the shutdown and close its connection."""
        if not self.draining:
            self.draining = True
            self.finish_hooks.insert(0, self._finish_while_draining)  # The CORS hook lists the header that it adds.

    def _finish_while_draining(self, context: RequestContext, response: Response | None) -> None:
        if not self.in_flight:
            self._idle.set()
        if response is not None:
            response.keep_alive = False
            response.common_headers += "KV-Stopping: true\r\n"
            if context.admission is not None:
                self.last_data_request_s = self.clock()

    async def drain(self) -> None:
        """Wait until no request is in flight. Call announce_shutdown() first."""
        while self.in_flight:
            self._idle.clear()
            await self._idle.wait()


def _limit_rate(rates: RateLimiter, context: RequestContext, route: Route[RequestContext]) -> Route[RequestContext]:
    """Count a request against its token's rate limit, and return the route that serves it. Raises RateLimited."""
    is_limited = context.caller.rate_per_s is not None
    if is_limited and route.renewal is not None and RENEWAL in context.request.headers:
        return route.renewal
    if is_limited and route.kind == "watch" and "Last-Event-ID" in context.request.headers:
        rates.admit_reconnect(context.caller, context.started_s)
    else:
        rates.admit(context.caller, context.started_s)
    return route


def _add_cors_headers(cors: CorsPolicy, context: RequestContext, response: Response | None) -> None:
    if response is not None and not context.is_call:
        cors.add_headers(context.request, response)


def _log_request(context: RequestContext, response: Response | None) -> None:
    if response is not None:
        path = context.logged_path()
        log.debug("request", method=context.request.method, path=path, status=response.status, id=context.request_id)
