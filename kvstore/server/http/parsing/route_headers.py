"""Lists the request headers that each route accepts, and refuses the others.

A header that asks for something, such as a condition or a safe retry, is never ignored, because the client would rely
on a guarantee that it does not get. This concerns every name that starts with `If-` or `KV-`, so a misspelt one is
refused too. The headers that browsers and proxies add by themselves are not affected.

A new route accepts none of these headers until it is listed here. The OpenAPI document takes its lists from this table.
"""

from collections.abc import Mapping

from aiohttp import hdrs

from kvstore.api import paths
from kvstore.api.headers import sessions
from kvstore.api.headers.node_identity import IDENTIFY
from kvstore.api.headers.rate_limits import RENEWAL
from kvstore.api.headers.watch_progress import WATCH_INTENTS
from kvstore.api.operations import ATOMIC, CHANGES, TOUCH
from kvstore.api.paths import COPY, EXEMPT_POLICIES, REGISTRATION
from kvstore.api.rules.validation import invalid_parameter
from kvstore.errors import BadFence, BadRequest
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY, KV_FENCE, KV_TURN, reject_date_conditions
from kvstore.server.http.parsing.lock_bodies import KV_LOCK_TOKEN, KV_NEW_TOKEN, KV_WAITED
from kvstore.server.http.request_types import Headers
from kvstore.server.tracing.request_trace import HEADER as TRACE

_CHECKED = ("if-", "kv-", "idempotency-key", "content-range", "last-event-id")
"""How the names of the checked headers start."""
_FLAGS = {
    **{name.lower(): ("true", "1") for name in (COPY, REGISTRATION, RENEWAL)},
    **{name.lower(): ("true", "false") for name in (TRACE, WATCH_INTENTS)},
}
"""The values of the headers that are flags. Those of the first kind take effect whenever they are present."""

ON_EVERY_READ = (hdrs.IF_NONE_MATCH, hdrs.IF_MODIFIED_SINCE, hdrs.IF_RANGE, IDEMPOTENCY_KEY)
"""Every GET accepts these, because its full response is always correct, and it is safe to repeat."""
_SESSION = (sessions.HEADER, sessions.KEY_HEADER)
"""Besides the routes that follow a session, those that cannot show outdated keys accept it."""
_CONDITIONS = (hdrs.IF_MATCH, hdrs.IF_NONE_MATCH, hdrs.IF_UNMODIFIED_SINCE, hdrs.IF_MODIFIED_SINCE, KV_FENCE)
_KEY_WRITE = (*_CONDITIONS, KV_TURN, IDEMPOTENCY_KEY, *_SESSION, REGISTRATION)
_LOCK_WRITE = (IDEMPOTENCY_KEY, *_SESSION)
_LEASES = {
    "GET": _SESSION,
    "POST": (*_LOCK_WRITE, KV_NEW_TOKEN, KV_WAITED),
    "PUT": (*_LOCK_WRITE, KV_LOCK_TOKEN),
    "DELETE": (*_LOCK_WRITE, KV_LOCK_TOKEN),
}

_HEADERS: Mapping[str, Mapping[str, tuple[str, ...]]] = {
    **{spec.path: {spec.method: _KEY_WRITE if spec in CHANGES else (*_KEY_WRITE, COPY)} for spec in ATOMIC},
    paths.KEYS: {
        "PATCH": _KEY_WRITE,
        "GET": (*_CONDITIONS, *_SESSION, RENEWAL, TRACE),
        "PUT": (*_KEY_WRITE, COPY, RENEWAL, TRACE),
        "DELETE": (*_KEY_WRITE, COPY, TRACE),
    },
    TOUCH.path: {TOUCH.method: (*_KEY_WRITE, COPY, RENEWAL)},
    paths.LISTING: {"GET": _SESSION, "DELETE": (IDEMPOTENCY_KEY,)},
    paths.TXN: {"POST": (IDEMPOTENCY_KEY, *_SESSION, REGISTRATION)},
    paths.BATCH: {"POST": (IDEMPOTENCY_KEY, *_SESSION, COPY, EXEMPT_POLICIES)},
    paths.WATCH: {"GET": (hdrs.LAST_EVENT_ID, WATCH_INTENTS, IDENTIFY)},
    paths.LOCKS: _LEASES,
    paths.ELECTIONS: _LEASES,
    paths.BREAK_LOCK: {"POST": _LOCK_WRITE},
    paths.VOTES: {"GET": _SESSION, "POST": _LOCK_WRITE},
    paths.OBSERVE: {"GET": (hdrs.LAST_EVENT_ID, IDENTIFY, *_SESSION)},
    paths.POLICIES: dict.fromkeys(("PUT", "PATCH", "DELETE"), (COPY,)),
    paths.COPY_MARKS: {"POST": (COPY,)},
    paths.COPY_SOURCES: {"PUT": (COPY,)},
    paths.LIVE: {"GET": (IDENTIFY, *_SESSION)},
    **{path: {"GET": _SESSION} for path in (paths.COUNT, paths.HELD_LOCKS, paths.WHOAMI, paths.CLUSTER)},
    **{path: {"GET": _SESSION} for path in ("/readyz", "/readyz/weak")},
}
"""The checked headers that each route accepts, by path and method."""

_CONDITION_ADVICE = "Put the condition into an operation of a batch, or into `compare` in a transaction."
_ADVICE: Mapping[str, str] = {
    "if-match": _CONDITION_ADVICE,
    "if-none-match": _CONDITION_ADVICE,
    "content-range": "Partial writes are not supported.",
    "idempotency-key": "Leave it out, and check the outcome before you repeat the request.",
    "kv-session": "The route cannot follow a session. Use a listing, a batch or a request for one key.",
}


def headers_of(method: str, path: str) -> tuple[str, ...]:
    """Return the checked headers that a route accepts besides ON_EVERY_READ. `path` lacks the key or name."""
    return _HEADERS.get(path, {}).get(method, ())


class AcceptedHeaders:
    """Checks the headers of one route's requests."""

    def __init__(self, method: str, path: str) -> None:
        self._method = method
        names = (*headers_of(method, path), *(ON_EVERY_READ if method == "GET" else ()))
        self._names = frozenset(name.lower() for name in names)

    def check(self, headers: Headers) -> None:
        """Raise BadRequest if the request has a header that the route would not obey."""
        for name, value in headers.items():
            if not (lowered := name.lower()).startswith(_CHECKED):
                continue
            if lowered not in self._names:
                raise _refusal(str(name)[:64])
            if lowered in _FLAGS and value not in _FLAGS[lowered]:
                raise invalid_parameter(name, f"{value!a:.40} is not `true`; to turn it off, leave the header out")
            if lowered.endswith("modified-since"):
                reject_date_conditions(self._method, headers)


def _refusal(name: str) -> BadRequest:
    lowered = name.lower()
    if lowered == KV_FENCE.lower():
        return BadFence(
            f"Unsupported header: {KV_FENCE} works only in requests for one key. Nothing was done. In a batch or a "
            "transaction, put the fencing token in each operation. A listing cannot be fenced."
        )
    advice = _ADVICE.get(lowered, "/openapi.json lists the headers of each route.")
    detail = f"Unsupported header: this route does not accept {name}. Nothing was done. {advice}"
    # Clients know `idempotency` as the refusal after which they may send a request without its idempotency key.
    parameter = "idempotency" if lowered == IDEMPOTENCY_KEY.lower() else name
    return BadRequest(detail, code="bad-parameter", parameter=parameter)
