"""The one place that decides who may do what. What each route needs stands in routes.py; `Access.check` asks it.

Nothing here looks at data, so no refusal tells whether a key exists.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from aiohttp import hdrs

from kvstore.api.error_mapping import rfc3339
from kvstore.api.paths import KEYS, LIVE
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import FencingToken
from kvstore.server.auth.keyring import ROOT, Caller, Keyring
from kvstore.server.auth.rights import Grant, Right, Span
from kvstore.server.auth.tokens import SECRET
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.http.parsing.conditions import KV_FENCE, fence_from_headers
from kvstore.server.http.responses.response import Problem

if TYPE_CHECKING:
    from kvstore.server.http.pipeline.context import RequestContext, Route

HEADERS_MET_MAX = 10_000
BEARER, BASIC = (f'WWW-Authenticate: {scheme} realm="kvstore"\r\n' for scheme in ("Bearer", "Basic"))
INVALID_TOKEN, INSUFFICIENT_SCOPE = (
    f'WWW-Authenticate: Bearer realm="kvstore", error="{error}"\r\n'
    for error in ("invalid_token", "insufficient_scope")
)
"""The challenges of RFC 6750, section 3.1. OAuth libraries read the error code to decide whether to renew a token."""
HOW = "Send `Authorization: Bearer TOKEN`, or Basic with the token as the password; `kvstore token create` makes one."
TOKENS_UNCONFIRMED = (
    "this node can't reach a majority of those that keep the tokens, and does not guess which are valid"
)
ELSEWHERE = "Ask another node, or use the root token, which needs no majority."

T = TypeVar("T")
_Known = tuple[Caller, tuple[str, ...], int, float, int]
"""What was found of some headers, for reads or for writes on the quick lane: who asks, how paths may begin, by which
reading of the tokens, and until when on both clocks. To find it anew for each costs a get 5 %."""


class Scope(Enum):
    """What a route needs its right for."""

    NAME = auto()
    """The key or name in the path."""
    KEY = auto()
    """The parameter `key`."""
    PREFIX = auto()
    """Something below the parameter `prefix`; no more than that is shown."""
    WHOLE_PREFIX = auto()
    """All below the parameter `prefix`."""
    EVERYTHING = auto()
    EACH = auto()
    """Whatever the body names: demand() is asked of each."""
    NOTHING = auto()
    """Any valid token will do."""
    HEALTH = auto()
    METRICS = auto()
    """The same for these two, or none, as the node is set."""
    ANYBODY = auto()
    """No token is needed."""


class Requirement(NamedTuple):
    """What a route needs."""

    right: Right | None
    scope: Scope
    also: Right | None = None
    """A second right for the same."""


class TokenRefreshNeeded(Exception):
    """The token may be newer than what this node knows, or that is too old. Raised once for a visit."""

    def __init__(self, reading: asyncio.Future[bool]) -> None:
        self.reading = reading


class InvalidToken(Problem):
    """A failed attempt, whose answer is slowed down."""

    def one_too_many(self) -> Problem:
        """In its place, where too many wait for theirs."""
        detail = f"Too many wrong tokens come from this address. {self.detail}"
        return Problem("too-many-attempts", detail, headers="Retry-After: 1\r\n", close=True)


class AccessControl:
    """Of a node with authentication."""

    def __init__(self, config: NodeConfig, keyring: Keyring, wall_ms: Callable[[], int]) -> None:
        self.keyring = keyring
        self._wall_ms = wall_ms
        by_setting = {Scope.HEALTH: config.health_access, Scope.METRICS: config.metrics_access}
        self._open = [Scope.ANYBODY, *(scope for scope, setting in by_setting.items() if setting == "open")]
        self.failures = dict.fromkeys(("missing", "wrong", "expired", "unconfirmed", "forbidden"), 0)

    def check(self, visit: RequestContext, route: Route, rest_of_path: str) -> None:
        """Finds out who asks, and whether he may. Raises KvstoreError or TokenRefreshNeeded."""
        # Requests for other routes can have the same headers and the same kind, but need other rights.
        is_key_route = visit.request.raw_path.startswith(KEYS)
        known: _Known | None = visit.parse_cache.get(route.kind) if is_key_route else None
        is_valid = False
        if known is not None:
            caller, starts, reading, until_s, until_ms = known
            is_valid = reading == self.keyring.readings and visit.started_s < until_s and self._wall_ms() < until_ms
            if is_valid and rest_of_path.startswith(starts):
                visit.caller = caller
                return
        right, scope, also = route.requires
        if scope in self._open:
            return
        visit.caller = self.authenticate(visit)
        if right is not None:
            self._check(visit, route, right, rest_of_path)
        if also is not None:
            self._check(visit, route, also, rest_of_path)
        elif is_key_route and right is not None and visit.parse_cache and not is_valid:  # These headers came before.
            visit.parse_cache[route.kind] = self._known(visit.caller, right)

    def _known(self, caller: Caller, right: Right) -> _Known:
        starts = (span.start.decode() for span in caller.rights.within(right, b"") if not span.is_single)
        keyring = self.keyring
        unescaped = tuple(start for start in starts if "%" not in start)
        return (
            caller,
            unescaped,
            keyring.readings,
            keyring.until_s,
            min(keyring.until_ms, caller.expires_ms or keyring.until_ms),
        )

    def _check(self, visit: RequestContext, route: Route, right: Right, rest_of_path: str) -> None:
        caller = visit.caller
        scope = route.requires.scope
        if route.parse_name is not None and scope is Scope.NAME:
            name = route.parse_name(rest_of_path)
            headers = visit.request.headers
            fence = None
            if KV_FENCE in headers:
                fence = fence_from_headers(headers, Level.STRONG, is_read=right is Right.READ)
            self.require(caller, right, name if type(name) is bytes else name.encode(), fence)
            return
        if scope is Scope.EVERYTHING:
            self.require(caller, right, b"")
            return
        choice = route.query_parser.parse(visit.query, visit.service.view.topology.n)
        spans = caller.rights.within(right, choice.prefix.encode())
        if scope is Scope.KEY:
            self.require(caller, right, choice.key)
        elif not spans or (scope is Scope.WHOLE_PREFIX and spans != [Span(choice.prefix.encode())]):
            refusal = self.permission_denied(caller, Grant(right, choice.prefix))
            if spans:
                refusal.detail = (
                    f"The token {caller.name} has the right `{right}` for only some of the keys that begin so, and "
                    f"nothing was done. Give a longer prefix, such as {spans[-1].start.decode()!r}."
                )
            raise refusal

    def require(self, caller: Caller, right: Right, name: bytes, fence: FencingToken | None = None) -> None:
        """Raises Problem unless he may do that with the key or name. A fence shuts others out, as its lock does."""
        if not caller.rights.allow(right, name):
            raise self.permission_denied(caller, Grant(right, name.decode()))
        if fence is not None:
            self.require(caller, Right.LOCK, fence.lock.encode())

    def permission_denied(self, caller: Caller, grant: Grant) -> Problem:
        """What he is told who has not been granted that."""
        self.failures["forbidden"] += 1
        what = repr(grant.prefix) if grant.prefix else "everything"
        detail = (
            f"The token {caller.name} lacks the right `{grant.right}` for {what}, and nothing was done. Use one that "
            f"was made with `--allow {grant}`; `kvstore token whoami` shows what this one may."
        )
        return Problem("forbidden", detail, headers=INSUFFICIENT_SCOPE, needs=str(grant))

    def authenticate(self, visit: RequestContext) -> Caller:
        """Whose token the request bears, if that is valid now. Raises Problem or TokenRefreshNeeded."""
        header = visit.request.headers.get(hdrs.AUTHORIZATION, "")
        caller = self.keyring.met.get(header) or self._meet(visit, header)
        if caller is not ROOT:
            now_ms = self._wall_ms()
            if not self.keyring.is_fresh(now_ms):
                raise self._unconfirmed(visit)
            if caller.expires_ms is not None and caller.expires_ms <= now_ms:
                raise self._wrong(visit, "expired", f"The token {caller.name} expired at {rfc3339(caller.expires_ms)}")
        return caller

    def _meet(self, visit: RequestContext, header: str) -> Caller:
        if not header:
            self.failures["missing"] += visit.request.raw_path != LIVE  # to clients any answer is a sign of life
            raise Problem(
                "unauthenticated", f"A token is needed here, and nothing was done. {HOW}", headers=_challenge(visit)
            )
        secret = secret_from_authorization(header)
        caller = self.keyring.find(secret)
        if caller is None:
            if SECRET.fullmatch(secret) and not visit.has_read_tokens and visit.caller.name is None:
                raise self._unconfirmed(visit)
            raise self._wrong(visit, "wrong", "The token is none of this cluster's, or was revoked")
        if len(self.keyring.met) < HEADERS_MET_MAX:
            self.keyring.met[header] = caller
        return caller

    def _unconfirmed(self, visit: RequestContext) -> Exception:
        if visit.has_read_tokens is None and visit.route is None:
            return TokenRefreshNeeded(self.keyring.next_reading())
        self.failures["unconfirmed"] += 1
        return Problem("quorum-unavailable", f"Nothing was done: {TOKENS_UNCONFIRMED}. {ELSEWHERE}")

    def _wrong(self, visit: RequestContext, reason: str, what: str) -> InvalidToken:
        self.failures[reason] += 1
        return InvalidToken("unauthenticated", f"{what}, and nothing was done. {HOW}", headers=_challenge(visit))


def _challenge(visit: RequestContext) -> str:
    """Return the WWW-Authenticate lines of a 401 response.

    Only a request that carried a token gets an error code. Basic is not offered to a script in a page, because the
    browser would open its own password dialog on top of the page's form.
    """
    headers = visit.request.headers
    bearer = INVALID_TOKEN if secret_from_authorization(headers.get(hdrs.AUTHORIZATION, "")) else BEARER
    return bearer if "X-Requested-With" in headers else bearer + BASIC


def secret_from_authorization(header: str) -> str:
    """Empty where there is none. Of Basic it is the password; the user's name where that stands alone."""
    scheme, _, text = header.partition(" ")
    if scheme.lower() != "basic":
        return text.strip() if scheme.lower() == "bearer" else ""
    try:
        user, _, password = b64decode(text).decode().partition(":")
    except ValueError:
        return ""
    return password.strip() or user


Page = tuple[list[tuple[bytes, T]], bytes | None]
"""Things by their names, in order, and behind which name the next page begins, if there is one."""


async def fetch_permitted_page(
    spans: Sequence[Span], after: bytes, limit: int, fetch: Callable[[bytes, int], Awaitable[Page[T]]]
) -> Page[T]:
    """One page of what lies in these spans. fetch(prefix, limit) gives one of all that is behind `after`.

    Nothing else is walked over, so not even where the next page begins tells of a name that may not be seen.
    """
    found: list[tuple[bytes, T]] = []
    ahead = [span for span in spans if after < span.start or span.contains(Span(after, is_single=True))]
    for span in ahead or spans[-1:]:
        if len(found) == limit:
            return found, found[-1][0]
        some, following = await fetch(span.start, 1 if span.is_single else limit - len(found))
        found += [one for one in some if not span.is_single or one[0] == span.start]
        if following is not None and not span.is_single:
            return found, following
    return found, None
