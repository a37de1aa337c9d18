"""RequestContext, which holds the state of one HTTP request."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Any, Protocol, cast
from urllib.parse import unquote_to_bytes

from aiohttp import web
from msgspec.structs import replace
from multidict import istr

from kvstore.api.paths import REGISTRATION
from kvstore.cluster.admission.controller import AdmissionController
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.cluster.runtime.byte_pool import Reservation
from kvstore.errors import KvstoreError, QuotaExceeded
from kvstore.process.redaction import redact_key
from kvstore.server.auth.keyring import Caller
from kvstore.server.http.access.authorization import InvalidToken
from kvstore.server.http.admission.value_budget import release_when_sent
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.parsing.listed_ranges import listed_ranges
from kvstore.server.http.parsing.parameters import ANY_DEFAULTS, QueryParams
from kvstore.server.http.parsing.policy_defaults import KeyUse, policy_defaults
from kvstore.server.http.pipeline.errors import PATHS_WITH_RECEIPT, render_problem, unexpected_error_problem
from kvstore.server.http.pipeline.policy_causes import PolicyCauses
from kvstore.server.http.pipeline.retries import IdempotencyState
from kvstore.server.http.pipeline.route import Route
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.request_types import AnyRequest, FastRequest
from kvstore.server.http.responses.problems import Problem, adjust_for_overload, warn_of_earlier_attempt
from kvstore.server.http.responses.response import LARGE_BODY_BYTES, Response
from kvstore.server.metrics import INVALID_OPERATION

REQUEST_ID = istr("X-Request-Id")
_VALID_REQUEST_ID = re.compile(r"[A-Za-z0-9._:/+=@-]{1,64}", re.ASCII)
DEADLINE_EXCEEDED = 504
"""The HTTP status of a request that did not finish before its deadline."""

OnResponse = Callable[[Response], None]
Handler = Callable[["RequestContext"], Awaitable[Response]]
"""A handler that always returns its response."""


@dataclass(slots=True)
class ClientInfo:
    """What the node knows about the client of one connection."""

    address: str = ""
    certificate: str = ""
    """The common name in the client's TLS certificate, or empty if the client presented none."""
    queue_tickets: dict[bytes, int] = field(default_factory=dict)
    """For each key on which this client's conditional write lost to another client, the queue ticket for its retry
    (the KV-Turn header).
    """
    transport: asyncio.BaseTransport | None = None
    connection: asyncio.BaseProtocol | None = None
    is_overdue: bool = False
    """True while the current request is one that has waited for too long in admission/intake.py."""


class RequestOwner(Protocol):
    """The interface through which a request's context calls the Dispatcher. See Dispatcher for the attributes."""

    service: HttpService
    anonymous_caller: Caller
    clock: Callable[[], float]
    in_flight: int
    draining: bool
    reject: Callable[[RequestContext, Exception], None]

    def next_request_id(self) -> str:
        """Return a new id for a request that has no valid X-Request-Id header."""

    def start(self, context: RequestContext, body: bytes) -> None:
        """Admit a request whose whole body has arrived, and call its handler."""

    def finish(self, context: RequestContext, response: Response | None) -> None:
        """Do the bookkeeping for a request that has ended. `response` is None if the client has disconnected."""


class RequestContext:
    """The state of one request from its arrival to its response. Handlers use it to read the body and to respond."""

    __slots__ = ("_dispatcher", "_idempotency", "_named", "_on_response", "_received_s", "_reservation", "admission",
                 "audit_entries", "body", "body_bytes", "caller", "client", "counts_as_latency", "ended_s", "is_call",
                 "is_offline", "key_use", "level", "name", "operation", "operation_status", "params", "parse_cache",
                 "query", "request", "request_id", "route", "service", "session", "started_s",
                 "token_refresh_succeeded", "traced_keys")  # fmt: skip

    name: Any
    """The decoded key or name in the path. The dispatcher sets it only for routes that have `parse_name`."""
    params: QueryParams
    """The parsed query parameters. The dispatcher sets them when it admits the request."""

    def __init__(
        self,
        dispatcher: RequestOwner,
        request: AnyRequest,
        parse_cache: dict[Any, Any],
        client: ClientInfo,
        on_response: OnResponse,
    ) -> None:
        """Create the context, and count the request as in flight. `on_response` is called at most once."""
        self._dispatcher = dispatcher
        self.service = dispatcher.service
        self.request = request
        self.parse_cache = parse_cache
        """Values that were derived from the headers. Requests with equivalent headers share this dictionary."""
        self.client = client
        self.caller = dispatcher.anonymous_caller
        self.query = ""
        self.key_use: KeyUse | None = None
        """The argument of apply_policies(), if that has been called."""
        self._named: QueryParams | None
        """The query without the defaults of policies, or None if it has none. Only apply_policies() sets it."""
        self.token_refresh_succeeded: bool | None = None
        """Whether the node could reload the cluster's access tokens for this request, or None if it did not have to."""
        self.is_offline = False
        """True if the node accepted an offline token for this request, because it could not read the token table."""
        self.audit_entries: Iterable[dict[str, object]] = ()
        """The operations in the request body. Each one becomes a line in the audit log."""
        self.traced_keys: Iterable[bytes] = ()
        """The keys that the request uses besides the one in its path. They are needed only to build the request's trace
        after it has ended.
        """
        self._on_response: OnResponse | None = on_response
        self._reservation: Reservation | None = None
        self.route: Route[RequestContext] | None = None
        """The route of the request, or None until the request has passed access control and admission control."""
        self.admission: AdmissionController | None = None
        self.started_s = dispatcher.clock()
        self.ended_s = self.started_s
        self._received_s: float | None = None
        self.level = ""
        """The consistency level of the request, or empty if its route has none."""
        self.operation = INVALID_OPERATION
        """The name under which the request is counted. The dispatcher takes it from the route, before any check."""
        self.operation_status = 0
        """The status under which the operation is counted, or 0 for the status of the response."""
        self.counts_as_latency = True
        """Whether the request's duration is a measure of the node's load. Only exclude_from_latency() changes it."""
        self.body_bytes = 0
        """The size of this request's body, as counted against the node's memory limit for request bodies."""
        self.body: bytes | None = None
        """The request body, if it arrived before the handler asked for it, or if it is kept to look up the request's
        idempotency key later.
        """
        self._idempotency: IdempotencyState | None = None
        self.is_call = False
        """True for a sub-request of `POST /v1/calls`, which has no connection of its own."""
        self.session: SessionVersions | None = None
        sent_id = request.headers.get(REQUEST_ID)
        self.request_id = (
            sent_id if sent_id is not None and _VALID_REQUEST_ID.fullmatch(sent_id) else dispatcher.next_request_id()
        )
        dispatcher.in_flight += 1

    @property
    def author(self) -> Author:
        """The caller, as the history of a key records it."""
        return Author(self.caller.name, REGISTRATION in self.request.headers)

    def logged_path(self) -> str:
        """Return the path for logs and spans: without the query, and with its key or name redacted.

        The prefixes that an administrator has written into the caller's token or into a policy stay readable. A request
        that was not admitted has no such path, or anybody could have the hash of a guess logged.
        """
        if self.route is None:
            return ""
        path = self.request.raw_path.partition("?")[0]
        if self.route.parse_name is None:
            return path
        *route, name = path.split("/", 3)
        granted = (grant.prefix.encode() for grant in self.caller.permissions.grants)
        key = unquote_to_bytes(name.encode("utf-8", "surrogateescape"))
        return "/".join((*route, redact_key(key, (*granted, *self.service.cluster.policy_prefixes()))))

    @property
    def idempotency(self) -> IdempotencyState:
        """What the node knows about earlier attempts. It is created on first use, to keep plain requests cheap."""
        if self._idempotency is None:
            self._idempotency = IdempotencyState(self.request)
        return self._idempotency

    @property
    def aiohttp_request(self) -> web.BaseRequest:
        """The request as aiohttp's request object.

        Do not use this property for a request that bypassed aiohttp's parser.
        """
        return cast(web.BaseRequest, self.request)

    @property
    def is_fully_received(self) -> bool:
        """Whether the whole request, including its body, has arrived."""
        return isinstance(self.request, FastRequest) or self.aiohttp_request.content.is_eof()

    @property
    def admission_wait_s(self) -> float:
        """The seconds that a finished request waited for its body to arrive and its access token to be verified."""
        if self.admission is None:
            return 0.0
        return (self.ended_s if self._received_s is None else self._received_s) - self.started_s

    def dispatch_call(self, request: FastRequest, body: bytes, on_response: OnResponse) -> None:
        """Run one sub-request of this `POST /v1/calls` request, as a separate request from the same client.

        Its response is never served from the cache of serialized rejections.
        """
        call = RequestContext(self._dispatcher, request, request.parse_cache, self.client, on_response)
        call.is_call = True
        self._dispatcher.start(call, body)

    def exclude_from_latency(self) -> None:
        """Hide the request's duration from admission control, the latency metrics and the log of slow requests.

        Call this method if the request takes long for a reason other than load, such as a wait for a lock.
        """
        self.counts_as_latency = False

    async def pause(self, seconds: float) -> None:
        """Wait without counting as load, so that admission control does not reject other requests instead."""
        self.exclude_from_latency()
        if (admission := self.admission) is not None:
            admission.begin(-1)
        try:
            await asyncio.sleep(seconds)
        finally:
            if admission is not None:
                admission.begin()

    def reauthenticate(self, header: str = "") -> None:
        """Check the request's access token again, because it may have been revoked during a wait. Raises Problem."""
        if (access := self.service.access) is not None:
            assert self.route is not None
            access.authenticate(self, self.route, header)

    def count_operations(self, operations: int) -> None:
        """Count the request as this many against its token's rate limit. Call this before any work: it may raise."""
        if (rates := self.service.rates) is not None:
            rates.admit_operations(self.caller, operations, self._dispatcher.clock())

    @property
    def has_consistency_policies(self) -> bool:
        """Whether any policy of the cluster has a consistency setting."""
        return bool(self.service.view.policies.consistency.prefixes)

    def apply_policies(self, use: KeyUse) -> None:
        """Parse the query with the defaults from the policies of these keys, and enforce their `writes_need`.

        Raises BadRequest, or Problem if the result is a strong request with an offline token.
        """
        assert self.route is not None
        self.key_use, self._named = use, None
        parser, site = self.route.query_parser, self.service.view.site
        named = parser.parse(self.query, site, ANY_DEFAULTS)
        index = self.service.view.policies.consistency
        if use.is_listing:
            ranges = listed_ranges(named, self.caller.permissions, named.after.encode())
            use = self.key_use = replace(use, reads=[prefix for keys in ranges for prefix in index.prefixes_in(keys)])
        defaults = None
        if named.max_staleness_s is None:
            defaults = policy_defaults(index, use, named, parser.default_level, site)
        self._named = None if defaults is None else named
        try:
            self.params = parser.parse(self.query, site, defaults)
            self.level = self.params.level
            if self.is_offline:
                self.reauthenticate()
        except KvstoreError as error:
            if defaults is None or defaults.level is not Level.STRONG or isinstance(error, InvalidToken):
                raise
            raise PolicyCauses(index, use, named, parser.default_level, site.n).explain_level(error) from None

    def policy_causes(self) -> PolicyCauses | None:
        """Return the object that names policies in the request's errors, or None if it follows no policy."""
        if self.key_use is None or self.route is None or self._named is None:
            return None
        view, level = self.service.view, self.route.query_parser.default_level
        return PolicyCauses(view.policies.consistency, self.key_use, self._named, level, view.topology.n)

    def reparse_query(self) -> None:
        """Parse the query again, because the policies or the number of replicas may have changed during the upload."""
        assert self.route is not None
        if self.key_use is None:
            self.params = self.route.query_parser.parse(self.query, self.service.view.site)
        else:
            self.apply_policies(self.key_use)

    def upgrade_to_strong(self) -> None:
        """Run the request at the strong level. Raises Problem if its token was accepted only as an offline token."""
        self.params = self.params.at_strong_level(self.service.view.topology.majority)
        if self.is_offline:
            self.reauthenticate()

    # -- Reading the body --------------------------------------------------------------------------------------------

    async def read_body(self, limit: int) -> bytes:
        """Return the whole request body, which may have at most `limit` bytes.

        Raises Problem with the code too-large, slow-body, overloaded or bad-request.
        """
        if self.body is not None:
            if isinstance(self.request, FastRequest) and not self.body_bytes:
                self.body_bytes = self.service.bodies.account_for(self.body, limit)
            return self.body
        body = await self.service.bodies.read(self.aiohttp_request, limit)
        self.body_bytes = len(body)
        if IDEMPOTENCY_KEY in self.request.headers:
            if len(body) != self.aiohttp_request.content.total_bytes:
                detail = "Incomplete request body: the node discarded part of it when it rejected the request."
                raise Problem("bad-request", detail)
            self.body = body
        if self._received_s is None:
            self.reauthenticate()
            self.mark_received()
        return body

    async def read_json[T](self, limit: int, parse: Callable[[bytes], T]) -> T:
        """Read the body and return `parse(body)`. Raises Problem.

        The body stops counting against the memory limit at once, because the request may go on to wait for a long time.
        """
        try:
            return parse(await self.read_body(limit))
        finally:
            self.service.bodies.bytes_in_flight -= self.body_bytes
            self.body_bytes = 0

    def mark_received(self) -> None:
        """Start counting the request as load, now that its body has arrived. A slow upload does not count as load."""
        if self.admission is not None:
            self._received_s = self._dispatcher.clock()
            self.admission.begin()

    def hold_reservation(self, reservation: Reservation | None) -> None:
        """Keep memory reserved for the request's values until it ends, and release its previous reservation."""
        if self._reservation is not None:
            self._reservation.release()
        self._reservation = reservation
        if reservation is not None and self._on_response is None:
            reservation.release()

    # -- Sending the response ----------------------------------------------------------------------------------------

    def send(self, response: Response) -> None:
        """End the request and send the response. Do nothing if the request has already ended."""
        on_response = self._on_response
        if on_response is not None:
            self.end(response)
            on_response(response)

    def build_and_send(self, build: Callable[..., Response], *arguments: object) -> None:
        """Send the response that `build(*arguments)` returns, or an error response if that call raises."""
        try:
            response = build(*arguments)
        except Exception as error:
            self._dispatcher.reject(self, error)
        else:
            self.send(response)

    def run_in_task(self, work: Callable[[], Awaitable[Response | None]]) -> None:
        """Run `work` in a new task, and send its response or error. Synchronous handlers use this method to wait.

        If `work` returns None, it must arrange to send the response itself.
        """

        async def run() -> None:
            try:
                if (response := await work()) is not None:
                    self.send(response)
            except Exception as error:
                transport = self.client.transport
                if isinstance(error, ConnectionError) and (transport is None or transport.is_closing()):
                    self._abandon()
                elif (replay := self.replay_for(error)) is not None:
                    self.run_in_task(replay)
                else:
                    self._dispatcher.reject(self, error)

        self.service.tasks.spawn(run(), "handle a request")

    def _abandon(self) -> None:
        """End a request whose client has disconnected.

        The response callback gets a dummy response so it can clean up.
        """
        if (on_response := self._on_response) is not None:
            self.end(None)
            on_response(Response(HTTPStatus.BAD_REQUEST, "", b""))

    def end(self, response: Response | None) -> None:
        """Release the request's resources and record its result. `response` is None if the client has disconnected."""
        if self._on_response is None:
            return
        self._on_response = None
        if self._reservation is not None:
            if response is not None and len(response.body) > LARGE_BODY_BYTES and self.client.transport is not None:
                release_when_sent(self._reservation, cast(asyncio.WriteTransport, self.client.transport))
            else:
                self._reservation.release()
        if self._received_s is not None and self.admission is not None:
            took_s = self._dispatcher.clock() - self._received_s
            is_measurable = response is not None and self.counts_as_latency
            status = 0 if response is None else response.status
            self.admission.end(took_s, is_measurable and status < 500, is_measurable and status == DEADLINE_EXCEEDED)
        self._dispatcher.finish(self, response)

    def error_response(self, error: Exception) -> Response:
        """Return the response for a KvstoreError, or the 500 response for a bug. To end a request, raise instead."""
        request = self.request
        if isinstance(error, KvstoreError):
            problem = Problem.from_error(error)
            # The traceback holds the request's values in a reference cycle, which would be freed only much later.
            error.__traceback__ = None
        else:
            problem = unexpected_error_problem(error, request.method, self.logged_path(), self.request_id)
        if problem.code == QuotaExceeded.code:  # It has waited for the other members' counts.
            self.exclude_from_latency()
        view = self.service.view
        problem = adjust_for_overload(problem, view, self._dispatcher.clock() - self.started_s)
        if "needed" in problem.fields and (causes := self.policy_causes()):
            causes.explain_outage(problem)
        is_final = problem.explicit_outcome == "unknown" or problem.code == "idempotency-key-reused"
        if self.idempotency.may_be_unannounced_retry and not (is_final or self.idempotency.has_record):
            problem = warn_of_earlier_attempt(problem)
        if self.route is not None and not self.level and request.raw_path.startswith(PATHS_WITH_RECEIPT):
            self.level = self.route.query_parser.requested_level(self.query)
        return render_problem(problem, view, request.method, request.raw_path, self.request_id, self.level)

    def replay_for(self, error: Exception) -> Callable[[], Awaitable[Response]] | None:
        """Return a lookup of the stored response of a request that failed with `error`, or None if it has none.

        The lookup raises the error if it finds no response.
        """
        if self.route is None or self.route.replay is None or not self.idempotency.may_look_up:
            return None
        if not isinstance(error, KvstoreError) or isinstance(error, InvalidToken) or self.is_offline:
            return None
        self.idempotency.may_look_up = False
        return partial(self.route.replay, self, error)
