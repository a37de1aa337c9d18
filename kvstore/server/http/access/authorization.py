"""Authenticates the token of a request and checks that the token has the permissions that the route requires.

`routes.py` states the requirement of each route, and `AccessControl.check` enforces it. The checks never read user
data, so a rejection does not reveal whether a key exists.
"""

import asyncio
from base64 import b64decode
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from typing import Any, NamedTuple, Protocol

from aiohttp import hdrs

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.api.idempotency import request_ids
from kvstore.api.operations import OperationSpec
from kvstore.api.paths import CLUSTER, CONSOLE, LIVE
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import FencingToken
from kvstore.server.auth.keyring import ROOT, Caller, Keyring
from kvstore.server.auth.old_secrets import OldSecretUses
from kvstore.server.auth.permissions import NameRange, Permission, PermissionGrant
from kvstore.server.auth.tokens import SECRET
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.http.access.identification import identity_header
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY, KV_FENCE, fence_from_headers
from kvstore.server.http.parsing.parameters import ANY_DEFAULTS, QueryParams, QueryParser, timeout_in_query
from kvstore.server.http.request_types import AnyRequest
from kvstore.server.http.responses.problems import Problem
from kvstore.server.member.cluster_view import ClusterView

CACHED_HEADERS_MAX = 10_000
"""How many valid Authorization headers are cached with the identity they belong to. The limit bounds the cache's
memory.
"""
BEARER = 'WWW-Authenticate: Bearer realm="kvstore"\r\n'
BASIC = 'WWW-Authenticate: Basic realm="kvstore"\r\n'
INVALID_TOKEN = 'WWW-Authenticate: Bearer realm="kvstore", error="invalid_token"\r\n'
"""The WWW-Authenticate challenge for an invalid access token (RFC 6750, section 3.1). OAuth libraries read its error
code to decide whether to renew the token.
"""
INSUFFICIENT_SCOPE = 'WWW-Authenticate: Bearer realm="kvstore", error="insufficient_scope"\r\n'
HOW_TO_AUTHENTICATE = (
    "Send `Authorization: Bearer TOKEN`, or use Basic authentication with the token as the password. "
    "Create a token with `kvstore token create`."
)
TOKENS_UNCONFIRMED = "this node cannot verify tokens, because too few of the nodes that store them are up and healthy"
CREATE_OFFLINE = "A token that is created with `--offline` keeps working for weak and eventual requests."
OFFLINE_TIME_OVER = "The `--offline` time of this token has passed since the node last read the tokens."
OFFLINE_IS_WEAK_ONLY = "Until then, this `--offline` token works here only for weak and eventual requests."
KEY_NEEDS_MAJORITY = (
    "A write with an Idempotency-Key needs a majority, whatever level it names. "
    "Send a weak or eventual write without that header."
)


class Scope(Enum):
    """Says for which keys or lock names the caller needs the permission that an HTTP route requires, if for any."""

    NAME = auto()
    """The caller needs the route's permission for the key or lock name in the request path."""
    KEY = auto()
    """The caller needs the route's permission for the key in the query parameter `key`."""
    PREFIX = auto()
    """The caller needs the route's permission for at least some keys under the query parameter `prefix`. The response
    shows only the permitted keys.
    """
    WHOLE_PREFIX = auto()
    """The caller needs the route's permission for all keys under the query parameter `prefix`."""
    EVERYTHING = auto()
    """The caller needs the route's permission for all keys in the store."""
    EACH = auto()
    """The route's handler checks the permission itself, with AccessControl.require(), for each key in the request body.
    """
    NOTHING = auto()
    """The route needs a valid access token, but no particular permission."""
    HEALTH = auto()
    """The route needs any valid access token, or no token at all if `--health-access` is `open`."""
    CLUSTER_HEALTH = auto()
    """As HEALTH, but a request that has a token or a query needs a valid token, because its response tells more."""
    METRICS = auto()
    """The route needs any valid access token, or no token at all if `--metrics-access` is `open`."""
    ANYBODY = auto()
    """The route can be used without an access token."""


_SCOPES_WITHOUT_PERMISSIONS = (Scope.EACH, Scope.NOTHING, Scope.HEALTH, Scope.CLUSTER_HEALTH, Scope.METRICS)


class Requirement(NamedTuple):
    """The permissions that a route requires from the caller's access token, all for the same keys."""

    scope: Scope
    permissions: tuple[Permission, ...] = ()
    """If the scope needs permissions and there are none, every request is denied."""
    allows_offline: bool = False
    """Whether a node that cannot read the token table accepts offline tokens. If the route has a consistency level,
    this applies only to weak and eventual requests, and to reads with a bound on staleness.
    """

    @property
    def permission(self) -> Permission | None:
        """The main permission, which the audit log shows."""
        return self.permissions[0] if self.permissions else None


def permissions_of(spec: OperationSpec[Any]) -> tuple[Permission, ...]:
    """Return the permissions that an operation needs for its key."""
    return tuple(map(Permission, spec.permissions))


@dataclass(frozen=True, slots=True)
class ProtectedRoute:
    """The part of a Route that access control reads."""

    requires: Requirement
    """The permission that the caller needs if authentication is on."""
    kind: str
    """The class under which admission control counts the request, such as "read"; see admission/overload.py."""
    query_parser: QueryParser
    parse_name: Callable[[str], Any] | None
    """Decodes the key or name at the end of the path, and raises BadRequest if it is invalid."""


class AuthContext(Protocol):
    """The attributes of a RequestContext that access control reads and sets."""

    request: AnyRequest
    query: str
    caller: Caller
    token_refresh_succeeded: bool | None
    is_offline: bool
    params: QueryParams

    @property
    def has_consistency_policies(self) -> bool:
        """Whether a policy may choose the request's level. The token is then checked again once the level is known."""

    @property
    def route(self) -> ProtectedRoute | None:
        """The route of the request, or None if the request has not been admitted yet."""


class TokenRefreshNeeded(Exception):
    """Tells the HTTP server to reload the cluster's access tokens and then authenticate the request again.

    Either the request's token may be newer than the node's cached tokens, or that cache is too old to trust. This
    exception is raised at most once for each request.
    """

    def __init__(self, refresh: asyncio.Future[bool]) -> None:
        self.refresh = refresh


class InvalidToken(Problem):
    """The HTTP error for an unknown, revoked or expired access token.

    Repeated failures are delayed to slow guessing.
    """

    def __init__(self, detail: str, challenge: str, identity: str) -> None:
        """Create the error. `challenge` and `identity` are header lines."""
        super().__init__("unauthenticated", detail, headers=challenge + identity)
        self._identity = identity

    def too_many_attempts(self) -> Problem:
        """Return the 429 error to send at once if too many responses to invalid tokens are already being delayed."""
        detail = f"Too many invalid tokens have been sent from this address. {self.detail}"
        return Problem("too-many-attempts", detail, headers=f"Retry-After: 1\r\n{self._identity}", close=True)


class AccessControl:
    """Authenticates and authorizes requests. A node has an instance only if authentication is turned on."""

    def __init__(self, config: NodeConfig, keyring: Keyring, view: ClusterView, wall_ms: Callable[[], int]) -> None:
        self.keyring = keyring
        self._view = view
        self._wall_ms = wall_ms
        settings = {Scope.HEALTH: config.health_access, Scope.METRICS: config.metrics_access}
        self._open_scopes = [Scope.ANYBODY, *(scope for scope, setting in settings.items() if setting == "open")]
        self.failures = dict.fromkeys(("missing", "wrong", "expired", "unconfirmed", "forbidden"), 0)
        """The number of rejected requests for each `reason` label of the metric kvstore_auth_failures."""
        self.old_secrets = OldSecretUses(keyring, wall_ms)
        self.headers_by_watch: dict[str, str] = {}
        """The Authorization header that keeps each watch with progress requests open. A watch removes its own entry."""

    def check(self, context: AuthContext, route: ProtectedRoute, rest_of_path: str) -> None:
        """Set `context.caller`, and check that the caller may use the route.

        Raises KvstoreError if the request is rejected, or TokenRefreshNeeded if the check must be repeated later.
        """
        scope, permissions, _ = route.requires
        if scope is Scope.CLUSTER_HEALTH and not (context.query or hdrs.AUTHORIZATION in context.request.headers):
            scope = Scope.HEALTH
        if scope in self._open_scopes:
            return
        context.caller = self.authenticate(context, route)
        if not permissions and scope not in _SCOPES_WITHOUT_PERMISSIONS:
            raise self._undeclared_permissions()
        for permission in permissions:
            self._check_permission(context, route, permission, rest_of_path)

    def _check_permission(
        self, context: AuthContext, route: ProtectedRoute, permission: Permission, rest_of_path: str
    ) -> None:
        caller = context.caller
        scope = route.requires.scope
        if route.parse_name is not None and scope is Scope.NAME:
            name = route.parse_name(rest_of_path)
            headers = context.request.headers
            fence = None
            if KV_FENCE in headers:
                fence = fence_from_headers(headers, Level.STRONG, is_read=permission is Permission.READ)
            self.require(caller, permission, name if type(name) is bytes else name.encode(), fence)
            return
        if scope is Scope.EVERYTHING:
            self.require(caller, permission, b"")
            return
        params = self._parse_query(context, route)
        spans = caller.permissions.permitted_ranges(permission, params.prefix.encode())
        if scope is Scope.KEY:
            self.require(caller, permission, params.key)
        elif not spans or (scope is Scope.WHOLE_PREFIX and spans != [NameRange(params.prefix.encode())]):
            problem = self.permission_denied(caller, PermissionGrant(permission, params.prefix))
            if spans:
                problem.detail = (
                    f"Permission denied: the token {caller.name} has the permission `{permission}` for only some of "
                    "the keys with this prefix. Nothing was done. "
                    f"Use a longer prefix, such as {spans[-1].start.decode()!r}."
                )
            raise problem

    def require(self, caller: Caller, permission: Permission, name: bytes, fence: FencingToken | None = None) -> None:
        """Raise a 403 error unless the caller has the permission for a key or lock name.

        A request with a fencing token can block writers that have older fencing tokens. Such a request therefore also
        needs the `lock` permission for the lock that issued the fencing token.
        """
        if not caller.permissions.allows(permission, name):
            raise self.permission_denied(caller, PermissionGrant(permission, name.decode()))
        if fence is not None:
            self.require(caller, Permission.LOCK, fence.lock.encode())

    def require_all(
        self, caller: Caller, permissions: tuple[Permission, ...], name: bytes, fence: FencingToken | None
    ) -> None:
        """Call require() for each permission of an operation. An operation without any is denied."""
        if not permissions:
            raise self._undeclared_permissions()
        for permission in permissions:
            self.require(caller, permission, name, fence)

    def _undeclared_permissions(self) -> Problem:
        self.failures["forbidden"] += 1
        return Problem("forbidden", "Permission denied: no permission allows this operation. Nothing was done.")

    def permission_denied(self, caller: Caller, grant: PermissionGrant) -> Problem:
        """Count an authorization failure, and return the 403 error for a caller that lacks the permission `grant`."""
        self.failures["forbidden"] += 1
        target = repr(grant.prefix) if grant.prefix else "everything"
        detail = (
            f"Permission denied: the token {caller.name} lacks the permission `{grant.permission}` for {target}. "
            f"Nothing was done. Use a token that was created with `--allow {grant}`. "
            "`kvstore token whoami` shows the permissions of your token."
        )
        return Problem("forbidden", detail, headers=INSUFFICIENT_SCOPE, needs=str(grant))

    def authenticate(self, context: AuthContext, route: ProtectedRoute, header: str = "") -> Caller:
        """Return the caller that the request's access token identifies, if the token is valid now.

        `header` replaces the request's own Authorization header.

        Raises Problem if the token is missing or invalid, or TokenRefreshNeeded if the check must be repeated later.
        """
        header = header or context.request.headers.get(hdrs.AUTHORIZATION, "")
        caller = self.keyring.callers_by_header.get(header) or self._look_up_caller(context, header)
        if caller is not ROOT:
            now_ms = self._wall_ms()
            if not self.keyring.is_fresh(now_ms):
                if not self.keyring.is_within_offline_time(caller, now_ms):
                    raise self._cannot_verify(context, OFFLINE_TIME_OVER if caller.offline_ms else CREATE_OFFLINE)
                if not self._needs_no_majority(context, route):
                    raise self._cannot_verify(context, _offline_advice(context))
                context.is_offline = True
                now_ms = self.keyring.latest_time_ms(now_ms)
            if caller.expires_ms is not None and caller.expires_ms <= now_ms:
                subject = "this old secret of the token" if caller.has_old_secret else "the token"
                explanation = f"{subject} {caller.name} expired at {rfc3339(caller.expires_ms)}"
                raise self._invalid_token(context, "expired", explanation)
            if caller.has_old_secret:
                self.old_secrets.record(caller.name, secret_from_authorization(header))
        return caller

    def pass_secret_to_watches(self, context: AuthContext, watch_ids: list[str]) -> None:
        """Let those of the watches that use an old secret of the caller's token go on with the caller's current one."""
        header = context.request.headers.get(hdrs.AUTHORIZATION, "")
        for watch_id in watch_ids:
            if (used := self.headers_by_watch.get(watch_id, header)) != header and not context.caller.has_old_secret:
                owner = self.keyring.find(secret_from_authorization(used))
                if owner is not None and owner.name == context.caller.name:
                    self.headers_by_watch[watch_id] = header

    def _needs_no_majority(self, context: AuthContext, route: ProtectedRoute) -> bool:
        """Return True if an offline token is enough for this request."""
        if not route.requires.allows_offline:
            return False
        if not route.query_parser.has_level:
            return True
        request = context.request
        is_admitted = context.route is not None
        params = context.params if is_admitted else self._parse_query(context, route)
        if params.level is Level.STRONG:
            return params.max_staleness_s is not None
        if request.method in ("GET", "HEAD"):
            return True
        # The handler rejects an automatic idempotency key on a weak write, and the client then retries without one.
        is_automatic = params.idempotency in ("auto", request_ids.LOGGED)
        return is_automatic or not (params.idempotency or IDEMPOTENCY_KEY in request.headers)

    def _parse_query(self, context: AuthContext, route: ProtectedRoute) -> QueryParams:
        defaults = ANY_DEFAULTS if context.has_consistency_policies else None
        return route.query_parser.parse(context.query, self._view.site, defaults)

    def _look_up_caller(self, context: AuthContext, header: str) -> Caller:
        if not header:
            # Clients probe /livez without a token and accept any response, so such a probe is not counted as a failure.
            self.failures["missing"] += context.request.raw_path != LIVE
            detail = f"Authentication required: the request has no token. Nothing was done. {HOW_TO_AUTHENTICATE}"
            headers = _challenge(context) + identity_header(context.request, self._view)
            raise Problem("unauthenticated", detail, headers=headers)
        secret = secret_from_authorization(header)
        caller = self.keyring.find(secret)
        if caller is None:
            may_be_new = SECRET.fullmatch(secret) and not context.token_refresh_succeeded
            if may_be_new and context.caller.name is None and not self.keyring.is_revoked(secret):
                raise self._cannot_verify(context, CREATE_OFFLINE)
            reason = "the token is unknown to this cluster, was revoked, or was removed after its expiry"
            raise self._invalid_token(context, "wrong", reason)
        if len(self.keyring.callers_by_header) < CACHED_HEADERS_MAX:
            self.keyring.callers_by_header[header] = caller
        return caller

    def _cannot_verify(self, context: AuthContext, advice: str) -> Exception:
        """Return the exception for an access token that cannot be verified without reloading the token table.

        The exception is TokenRefreshNeeded if the request can still wait for the reload, and a 503 error otherwise.
        """
        if context.token_refresh_succeeded is None and context.route is None:
            # A node with a fresh table always waits. Otherwise, guesses with a short timeout would not count as wrong.
            timeout_s = inf if self.keyring.is_fresh(self._wall_ms()) else timeout_in_query(context.query)
            return TokenRefreshNeeded(self.keyring.request_refresh(timeout_s))
        self.failures["unconfirmed"] += 1
        if self._view.is_removed:
            return Problem(
                "quorum-unavailable",
                "This node was removed: it is no longer a member of its cluster, so it cannot verify the token. "
                "Nothing was done. Use the address of a current member.",
                removed=True,
            )
        if context.request.raw_path.startswith(CLUSTER):  # Applications must not be steered to the root token.
            advice = f"To inspect or recover the cluster, use the root token. {advice}"
        return Problem(
            "quorum-unavailable",
            f"Quorum unavailable: {TOKENS_UNCONFIRMED}. Nothing was done. "
            f"Try another node, or wait until this one is ready. {advice}",
        )

    def _invalid_token(self, context: AuthContext, metric_reason: str, explanation: str) -> InvalidToken:
        self.failures[metric_reason] += 1
        detail = f"Authentication failed: {explanation}. Nothing was done. {HOW_TO_AUTHENTICATE}"
        return InvalidToken(detail, _challenge(context), identity_header(context.request, self._view))


def _offline_advice(context: AuthContext) -> str:
    """Explain why an offline token is not enough for a request."""
    has_key = IDEMPOTENCY_KEY in context.request.headers and context.request.method not in ("GET", "HEAD")
    return f"{OFFLINE_IS_WEAK_ONLY} {KEY_NEEDS_MAJORITY}" if has_key else OFFLINE_IS_WEAK_ONLY


def _challenge(context: AuthContext) -> str:
    """Return the WWW-Authenticate lines of a 401 response.

    Only a request that carried a token gets an error code. Basic is not offered to a script in a web page, because the
    browser would open its own password dialog on top of the page's form. A browser that opens the home page is sent on
    to the console's sign-in form instead.
    """
    headers = context.request.headers
    bearer = INVALID_TOKEN if secret_from_authorization(headers.get(hdrs.AUTHORIZATION, "")) else BEARER
    if "X-Requested-With" in headers:
        return bearer
    is_home_page = context.request.raw_path == "/" and "text/html" in headers.get(hdrs.ACCEPT, "")
    return bearer + (f"Refresh: 0; url=.{CONSOLE}\r\n" if is_home_page else BASIC)


def secret_from_authorization(header: str) -> str:
    """Return the token in an Authorization header, or an empty string if there is none.

    With Basic authentication the token is the password, or the user name if the password is empty.
    """
    scheme, _, credentials = header.partition(" ")
    if scheme.lower() != "basic":
        return credentials.strip() if scheme.lower() == "bearer" else ""
    try:
        user, _, password = b64decode(credentials).decode().partition(":")
    except ValueError:
        return ""
    return password.strip() or user
