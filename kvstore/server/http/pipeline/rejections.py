"""Sends the response to a rejected request: immediately, after a deliberate delay, or from a cache.

The cache and the delay keep a token that floods the node beyond its rate limit from slowing down the other tokens.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from kvstore.api.headers.rate_limits import RENEWAL
from kvstore.api.paths import COUNT, KEYS, LISTING, REGISTRATION
from kvstore.errors import KvstoreError
from kvstore.server.auth.failed_attempts import FailedAttempts
from kvstore.server.http.access.authorization import InvalidToken
from kvstore.server.http.admission.overload import OVERLOADED_DETAIL, OverloadRejection
from kvstore.server.http.admission.rate_limits import RateLimited
from kvstore.server.http.admission.repeated_rejections import Rejection
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.parsing.parameters import ANY_DEFAULTS, timeout_in_query
from kvstore.server.http.pipeline.context import REQUEST_ID, ClientInfo, OnResponse, RequestContext, RequestOwner
from kvstore.server.http.pipeline.errors import render_problem
from kvstore.server.http.pipeline.paced_responses import WAIT_S_MAX, PacedResponses
from kvstore.server.http.pipeline.route import Route
from kvstore.server.http.pipeline.route_table import RouteTable
from kvstore.server.http.request_types import AnyRequest, FastRequest
from kvstore.server.http.responses.problems import overloaded
from kvstore.server.http.responses.response import PrebuiltResponse, Response

RATE_LIMITED_STATUS = 429
RETRY_LATER_STATUSES = (RATE_LIMITED_STATUS, 503)
CACHED_REJECTION_S = 0.2
"""How long a serialized rejection is reused. The time is short because the response includes the Date header."""
DELAY_SHARE_MAX = 0.5
"""A rejection is delayed by at most this fraction of the request's `timeout`, so that it arrives before the
deadline.
"""
_CACHED_PATHS = (KEYS, f"{LISTING}?", f"{COUNT}?")
_UNCACHED_HEADERS = (REQUEST_ID, IDEMPOTENCY_KEY, RENEWAL, REGISTRATION)
"""The response to a request with one of these headers depends on more than its method, its route and its token."""

RejectsAgain = Callable[[float, bool], bool]
"""Takes the time and whether a request is overdue. Returns whether to reject the request, and counts it if so."""


class CachedRejection(NamedTuple):
    """A serialized 429 or 503 response that the node can send again to requests with the same method and headers."""

    rejects_again: RejectsAgain
    path: str
    """The start of the path. Other routes share the parse cache, and must not get this response."""
    route: Route[RequestContext]
    status: int
    parts: list[bytes]
    """The bytes of the response, split where the request id must be inserted. All generated ids have the same length,
    so Content-Length stays correct.
    """
    until_s: float


class RejectionSender:
    """Sends error responses. It may delay a 401 to slow down token guessing, or a 429 or 503 to slow down retries."""

    def __init__(self, dispatcher: RequestOwner, routes: RouteTable, log_requests: bool) -> None:
        service = dispatcher.service
        self._dispatcher = dispatcher
        self._routes = routes
        self._view = service.view
        self._metrics = service.metrics
        self._overload = service.overload
        self._is_every_request_logged = log_requests or service.audit is not None
        self._failed_attempts = FailedAttempts()
        self._paced = PacedResponses(lambda: dispatcher.draining)

    def reject(self, context: RequestContext, error: Exception) -> None:
        """End a request with the error response for an exception."""
        if isinstance(error, OverloadRejection):
            self._reject_overloaded(context, error)
        elif isinstance(error, RateLimited):
            context.exclude_from_latency()
            delay_s = error.usage.delay.on_rejection(context.started_s)
            self._send_retry_later(context, context.error_response(error), delay_s, error.usage.rejects_again)
        elif isinstance(error, InvalidToken):
            self._reject_invalid_token(context, error)
        else:
            context.send(context.error_response(error))

    def send_cached(
        self, cached: CachedRejection, request: FastRequest, client: ClientInfo, on_response: OnResponse
    ) -> bool:
        """Send a cached rejection if it still applies, without creating a RequestContext. Return whether it did."""
        dispatcher = self._dispatcher
        now_s = dispatcher.clock()
        is_usable = now_s <= cached.until_s and request.raw_path.startswith(cached.path) and not dispatcher.draining
        if not (is_usable and cached.rejects_again(now_s, client.is_overdue)):
            return False
        level = self._level_on(cached.route, request)
        self._metrics.count_request(request.method, level, cached.status, cached.route.operation, 0, None)
        response = PrebuiltResponse(dispatcher.next_request_id().encode().join(cached.parts))
        if cached.status == RATE_LIMITED_STATUS and _has_time_for_pacing(request):
            self._paced.add(partial(on_response, response))
        elif cached.status != RATE_LIMITED_STATUS and (delay_s := self._overload.rejection_delay.delay_s):
            self._overload.rejection_delay.cached_count += 1
            asyncio.get_running_loop().call_later(
                _within_timeout(delay_s, request), self._send_late_copy, on_response, response
            )
        else:
            on_response(response)
        return True

    def _send_late_copy(self, on_response: OnResponse, response: Response) -> None:
        self._overload.rejection_delay.cached_count -= 1
        on_response(response)

    def repeatable(self, cached: CachedRejection, request: FastRequest) -> Rejection | None:
        """Return the cached rejection that an overdue request has just got, unless such responses have to wait."""
        if cached.status == RATE_LIMITED_STATUS or self._overload.rejection_delay.delay_s:
            return None
        return Rejection(cached.parts, partial(self._count_repeats, cached, request))

    def _count_repeats(self, cached: CachedRejection, request: FastRequest, count: int) -> None:
        self._overload.count_rejections("queue", self._dispatcher.clock(), count)
        level = self._level_on(cached.route, request)
        self._metrics.count_request(request.method, level, cached.status, cached.route.operation, 0, None, count)

    def level_of(self, request: AnyRequest) -> str:
        """Return the consistency level under which to count a request that was rejected before its level was chosen."""
        route = self._route_of(request)
        return "" if route is None else self._level_on(route, request)

    def _route_of(self, request: AnyRequest) -> Route[RequestContext] | None:
        by_method, _ = self._routes.find(request.raw_path.partition("?")[0])
        return by_method.get(request.method)

    def _level_on(self, route: Route[RequestContext], request: AnyRequest) -> str:
        """Return the level at which a request would have run, or an empty string if that is not known.

        Policies are not looked up, because the statistics would reveal them to a caller who may not use their keys.
        """
        if not route.query_parser.has_level:
            return ""
        defaults = ANY_DEFAULTS if self._view.policies.consistency.prefixes else None
        try:
            params = route.query_parser.parse(request.raw_path.partition("?")[2], self._view.site, defaults)
        except KvstoreError:
            return ""
        return params.level if defaults is None or "consistency" in params.named else ""

    def _reject_invalid_token(self, context: RequestContext, error: InvalidToken) -> None:
        """Send a 401 response, delayed if the client's address has recently sent several invalid access tokens."""
        address = context.client.address
        delay_s = self._failed_attempts.record_failure(address, self._dispatcher.clock())
        if delay_s:
            asyncio.get_running_loop().call_later(delay_s, self._failed_attempts.finish_delay, address)
            self._send_later(context, context.error_response(error), delay_s)
        else:
            context.send(context.error_response(error.too_many_attempts() if delay_s is None else error))

    def _reject_overloaded(self, context: RequestContext, rejection: OverloadRejection) -> None:
        """Send a 503 response for overload, delayed if the node is slowing down clients that retry too fast."""
        request = context.request
        if context.idempotency.may_be_unannounced_retry:
            response = context.error_response(overloaded(OVERLOADED_DETAIL, max(1.0, rejection.wait_s)))
        else:
            problem = overloaded(OVERLOADED_DETAIL, float(max(1, math.ceil(rejection.wait_s))))
            response = render_problem(problem, self._view, request.method, request.raw_path, context.request_id)
        delay_s = self._overload.rejection_delay.on_rejection(context.started_s)
        rejects_again = None if rejection.limit is None else partial(self._overload.rejects_again, rejection.limit)
        self._send_retry_later(context, response, delay_s, rejects_again)

    def _send_retry_later(
        self, context: RequestContext, response: Response, delay_s: float, rejects_again: RejectsAgain | None
    ) -> None:
        """Send a 429 or 503 response after a delay or at once, and cache it if `rejects_again` is given."""
        request = context.request
        if delay_s and context.is_fully_received:  # A body that is still arriving would use memory during the delay.
            self._send_later(context, response, _within_timeout(delay_s, request))
        else:
            context.send(response)
        may_cache = not ((delay_s and response.status == RATE_LIMITED_STATUS) or context.is_call)
        if rejects_again is not None and isinstance(request, FastRequest) and may_cache:
            self._cache(rejects_again, response, context, request)

    def _send_later(self, context: RequestContext, response: Response, delay_s: float) -> None:
        self._overload.rejection_delay.delayed_count += 1
        context.exclude_from_latency()
        asyncio.get_running_loop().call_later(delay_s, self._send_delayed, context, response)

    def _send_delayed(self, context: RequestContext, response: Response) -> None:
        self._overload.rejection_delay.delayed_count -= 1
        context.send(response)

    def _cache(
        self, rejects_again: RejectsAgain, response: Response, context: RequestContext, request: FastRequest
    ) -> None:
        """Keep a serialized rejection for the next requests that have the same method and headers.

        Rejections are most frequent when the node has the least CPU time to spare, so they must be cheap.
        """
        path = next(filter(request.raw_path.startswith, _CACHED_PATHS), None)
        if path is None or not response.keep_alive or self._is_every_request_logged:
            return
        if any(name in request.headers for name in _UNCACHED_HEADERS):
            return
        parts = response.serialize(request).split(context.request_id.encode())
        until_s = context.started_s + CACHED_REJECTION_S
        route = self._route_of(request)
        assert route is not None
        cached = CachedRejection(rejects_again, path, route, response.status, parts, until_s)
        request.parse_cache[request.method] = cached


def _within_timeout(delay_s: float, request: AnyRequest) -> float:
    query = request.raw_path.partition("?")[2]
    return min(delay_s, DELAY_SHARE_MAX * timeout_in_query(query)) if query else delay_s


def _has_time_for_pacing(request: FastRequest) -> bool:
    query = request.raw_path.partition("?")[2]
    return not query or DELAY_SHARE_MAX * timeout_in_query(query) >= WAIT_S_MAX
