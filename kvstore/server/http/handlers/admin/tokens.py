"""Handles /v1/tokens, /v1/whoami and /v1/stats/tokens, which manage access tokens and show their use.

These routes also work while authentication is off, so that tokens can be handed out before it is turned on.
"""

import re
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Annotated

from msgspec import Meta, Struct

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.api.limits import TTL_S_MAX
from kvstore.api.parsers.durations import shortest_duration_text
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.server.auth import renewal, tokens
from kvstore.server.auth.expiry import needs_renewal
from kvstore.server.auth.keyring import Caller
from kvstore.server.auth.permissions import Permission, PermissionGrant
from kvstore.server.auth.rates import parse_rate, rate_text
from kvstore.server.auth.tokens import Token, TokenRecord
from kvstore.server.http.handlers.copies import touch_token_marks
from kvstore.server.http.parsing.json_bodies import decode_strictly, documented
from kvstore.server.http.parsing.parameters import duration_ms, parse_field
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import register_errors
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response

BODY_BYTES_MAX = 16_384
GRANTS_MAX = 32
"""The most permissions that one access token may have. The number is limited because a key listing sends a separate
request for each permitted prefix.
"""
CREATE_UNKNOWN = "The token may have been created, but its secret was not returned. Revoke it and create it again."
REVOKE_UNKNOWN = "The token may still be valid. Revoke it again until that succeeds or the token is not found."
EXTEND_UNKNOWN = "The token may have been extended. Extend it again."
ROTATE_UNKNOWN = "The token may have been rotated, which starts the grace period of its old secret. Rotate it again."
NEVER = "never"
_DURATION_RULES = {
    "expires": "the token lifetime must be above 0 and at most ten years",
    "offline": "the offline time must be above 0 and at most ten years; omit it for a token that needs a majority",
    "grace": "the grace period must be at most ten years",
}
_NAME = re.compile("[A-Za-z0-9][A-Za-z0-9._@-]{0,62}")
_ADMIN_OF_ALL = PermissionGrant(Permission.ADMIN, "")


class NewTokenBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/tokens."""

    name: Annotated[str, documented(use="token name")]
    allow: Annotated[
        tuple[Annotated[str, documented(pattern="^(read|write|lock|admin)(:.*)?$")], ...],
        Meta(
            max_length=GRANTS_MAX,
            description="The permissions. Each is `read`, `write`, `lock` or `admin`, then a colon and a key prefix. "
            "The prefix must be printable. A final `*` after a separator is ignored. Other wildcards, spaces around "
            "the prefix, and several permissions in one string are refused.",
        ),
    ] = ()
    expires: Annotated[
        str | None,
        documented(
            "The lifetime of the token, such as `90d`, up to ten years. By default it never expires. "
            "A token never expires later than the token that created it.",
            override={"anyOf": [{"use": "token lifetime"}, {"type": "null"}]},
        ),
    ] = None
    offline: Annotated[
        str | None,
        documented(
            "For how long a node that cannot reach a majority keeps accepting the token for weak and "
            "eventual requests, such as `24h`, up to ten years. A revocation can take that long to reach such a node. "
            "Without `admin` for all keys, the caller can grant at most its own offline time.",
            override={"anyOf": [{"use": "token lifetime"}, {"type": "null"}]},
        ),
    ] = None
    rate: Annotated[
        str | None,
        documented(
            "The most requests per second that each node serves for the token, from `1/s` to `1000000/s`. "
            "By default there is no limit. Without `admin` for all keys, a caller that has a rate limit must set one, "
            "and can grant at most its own.",
            pattern="^([1-9][0-9]{0,5}|1000000)/s$",
        ),
    ] = None
    literal: Annotated[
        bool, documented("If true, each prefix in `allow` is taken as written, with any `*`, spaces and commas.")
    ] = False


_NewLifetime = Annotated[
    str | None,
    documented(
        "The lifetime from now on, such as `90d`, or `never`. By default the expiry time does not change.",
        override={"anyOf": [{"use": "token lifetime"}, {"const": NEVER}, {"type": "null"}]},
    ),
]
_GRACE_SCHEMAS = [{"use": "token lifetime"}, {"const": "0s"}]


class ExtendTokenBody(Struct, forbid_unknown_fields=True):
    """The body of PATCH /v1/tokens/{name}."""

    expires: _NewLifetime = None
    grace: Annotated[
        str | None,
        documented(
            "For how long from now on the old secrets that still work keep working. `0s` ends them.",
            override={"anyOf": [*_GRACE_SCHEMAS, {"type": "null"}]},
        ),
    ] = None


class RotateTokenBody(Struct, forbid_unknown_fields=True):
    """The body of POST /v1/tokens/{name}."""

    grace: Annotated[
        str,
        documented(
            "For how long the replaced secret keeps working. Earlier secrets keep their own grace periods, "
            "but `0s` ends them all. The default is `1d`.",
            override={"anyOf": _GRACE_SCHEMAS},
        ),
    ] = "1d"
    expires: _NewLifetime = None


async def create(context: RequestContext) -> Response:
    """Handle POST /v1/tokens: create an access token.

    This is the only response that ever contains this secret.
    """
    new = await context.read_json(BODY_BYTES_MAX, lambda body: decode_strictly(body, NewTokenBody))
    name = _validate_name(new.name)
    caller = context.caller
    access = context.service.access
    parse_grant = partial(PermissionGrant.parse, literal=new.literal)
    grants = tuple(dict.fromkeys(parse_field("allow", parse_grant, text) for text in new.allow))
    offline_ms = None if new.offline is None else _limited_duration_ms("offline", new.offline)
    audited_offline = {"offline_time": _duration_text(offline_ms)} if offline_ms else {}
    rate_per_s = None if new.rate is None else parse_field("rate", parse_rate, new.rate)
    audited_rate = {"rate": new.rate} if rate_per_s else {}
    context.audit_entries = [{"name": name, "allow": list(map(str, grants)), **audited_offline, **audited_rate}]
    if access is not None and (unmanaged := caller.permissions.first_unmanaged(grants)) is not None:
        raise access.permission_denied(caller, PermissionGrant(Permission.ADMIN, unmanaged.prefix))
    if access is not None and (excess := _beyond_own_limits(caller, offline_ms, rate_per_s)):
        raise _cannot_grant(context, excess, "No token was created")
    secret = tokens.new_secret()
    now_ms = context.service.wall_ms()
    requested_ms = None if new.expires is None else now_ms + _limited_duration_ms("expires", new.expires)
    expires_ms = renewal.earliest(caller.expires_ms, requested_ms)
    token = TokenRecord(name, tokens.digest_of(secret), grants, now_ms, caller.name, expires_ms, offline_ms, rate_per_s)
    with register_errors("changed", CREATE_UNKNOWN):
        cluster = context.service.cluster
        await tokens.add(cluster.register(TOKENS_KEY), token, cluster.majority_time_ms(), context.params.timeout_s)
    return json_response(_describe_token(Token(token), now_ms) | {"token": secret}, 201)


async def list_all(context: RequestContext) -> Response:
    """Handle GET /v1/tokens: list the access tokens that the caller has permission to create."""
    with register_errors("read", ""):
        found = await tokens.read(context.service.cluster.register(TOKENS_KEY), context.params.timeout_s)
    now_ms = context.service.wall_ms()
    managed = [found[name] for name in sorted(found) if _manages(context.caller, found[name])]
    return json_response({"tokens": [_describe_token(token, now_ms) for token in managed]})


async def extend(context: RequestContext) -> Response:
    """Handle PATCH /v1/tokens/{name}: change when an access token expires, or when its old secrets do."""
    body = await context.read_json(BODY_BYTES_MAX, lambda body: decode_strictly(body, ExtendTokenBody))
    grace_ms = None if body.grace is None else _limited_duration_ms("grace", body.grace, ms_min=0)

    def change(token: Token, now_ms: int, _had_expired: bool) -> Token:
        return token if grace_ms is None else renewal.with_grace(token, now_ms + grace_ms)

    return json_response(await _renew(context, body, change, EXTEND_UNKNOWN))


async def rotate(context: RequestContext) -> Response:
    """Handle POST /v1/tokens/{name}: give an access token a new secret, which only this response contains."""
    body = await context.read_json(BODY_BYTES_MAX, lambda body: decode_strictly(body, RotateTokenBody))
    grace_ms = _limited_duration_ms("grace", body.grace, ms_min=0)
    secret = tokens.new_secret()

    def change(token: Token, now_ms: int, had_expired: bool) -> Token:
        if token.current.is_expired(now_ms):
            raise invalid_parameter("expires", "the token has expired, so it needs a new lifetime, such as 90d")
        return renewal.with_secret(token, tokens.digest_of(secret), 0 if had_expired else grace_ms, now_ms)

    return json_response(await _renew(context, body, change, ROTATE_UNKNOWN) | {"token": secret})


async def _renew(
    context: RequestContext,
    body: ExtendTokenBody | RotateTokenBody,
    change: Callable[[Token, int, bool], Token],
    unknown_advice: str,
) -> dict[str, object]:
    """Apply the body's lifetime and then `change` to the token in the path, and describe the result.

    `change` also gets the time, and whether the token had expired before it got the new lifetime.
    """
    name = _validate_name(context.name)
    service, caller = context.service, context.caller
    now_ms = service.wall_ms()
    expires_ms = None if body.expires in (None, NEVER) else now_ms + _limited_duration_ms("expires", str(body.expires))
    context.audit_entries = [{field: text for field in ("expires", "grace") if (text := getattr(body, field))}]

    def renewed(token: Token | None) -> Token:
        if token is None or not _manages(caller, token):
            raise _not_found()
        had_expired = token.current.is_expired(now_ms)
        token = token.without_ended_secrets(now_ms)
        if body.expires is not None:
            token = renewal.with_expiry(token, expires_ms, now_ms)
        current = token.current
        # A new token would get a shorter lifetime instead, but an application already depends on this one.
        if caller.expires_ms is not None and (current.expires_ms or inf) > caller.expires_ms:
            excess = f"a later expiry time than its own ({rfc3339(caller.expires_ms)})"
        else:
            excess = _beyond_own_limits(caller, current.offline_ms, current.rate_per_s)
        if excess:
            raise _cannot_grant(context, excess, "Nothing was changed")
        return change(token, now_ms, had_expired).without_ended_secrets(now_ms)

    with register_errors("changed", unknown_advice):
        register, majority_ms = service.cluster.register(TOKENS_KEY), service.cluster.majority_time_ms()
        token = await tokens.update(register, name, renewed, majority_ms, context.params.timeout_s)
    if service.access is not None:
        await service.access.keyring.request_refresh()
    return _describe_token(token, now_ms)


async def revoke(context: RequestContext) -> Response:
    """Handle DELETE /v1/tokens/{name}: revoke an access token. This node rejects it as soon as the response is sent."""
    name = _validate_name(context.name)
    service = context.service
    await context.read_body(0)
    with register_errors("changed", REVOKE_UNKNOWN):
        register = service.cluster.register(TOKENS_KEY)
        token = (await tokens.read(register, context.params.timeout_s)).get(name)
        if token is None or not _manages(context.caller, token):
            raise _not_found()
        await tokens.remove(register, token.current, context.params.timeout_s)
    service.tasks.spawn(touch_token_marks(context, name), "keep the copy marks of a revoked token")
    if service.access is not None:
        await service.access.keyring.request_refresh()
    return json_response(_describe_token(token, service.wall_ms()))


async def whoami(context: RequestContext) -> Response:
    """Handle GET /v1/whoami: respond with the name, permissions, expiry and limits of the caller's token."""
    caller = context.caller
    access = context.service.access
    record = None if access is None else access.keyring.record_of(caller.name)
    return json_response(
        {
            "name": caller.name,
            "allow": list(map(str, caller.permissions.grants)),
            "expires_at": caller.expires_ms and rfc3339(caller.expires_ms),
            "offline": _duration_text(caller.offline_ms),
            "rate": rate_text(caller.rate_per_s),
            "old_secret": caller.has_old_secret,
            "needs_renewal": record is not None and needs_renewal(record, context.service.wall_ms()),
        }
    )


async def stats(context: RequestContext) -> Response:
    """Handle GET /v1/stats/tokens: respond with this node's count of requests and rejections for each token."""
    service = context.service
    rates = {} if service.access is None else service.access.keyring.rates_by_name()
    used = {} if service.rates is None else service.rates.usage_by_name()
    rows = [
        {
            "name": name,
            "rate": rate_text(rates[name]),
            "requests": used[name].requests if name in used else 0,
            "rejected": used[name].rejected if name in used else 0,
        }
        for name in sorted(rates)
    ]
    return json_response({"node": service.view.node_name, "tokens": rows})


def _beyond_own_limits(caller: Caller, offline_ms: int | None, rate_per_s: int | None) -> str:
    """Describe how a new token would be less restricted than the administrator of a prefix who creates it, if it is."""
    if caller.permissions.can_administer(_ADMIN_OF_ALL):
        return ""
    if (offline_ms or 0) > (caller.offline_ms or 0):
        return f"a longer offline time than its own ({_duration_text(caller.offline_ms) or 'none'})"
    if (rate_per_s or inf) > (caller.rate_per_s or inf):
        return f"a higher rate than its own ({rate_text(caller.rate_per_s)}), or an unlimited one"
    return ""


def _cannot_grant(context: RequestContext, excess: str, outcome: str) -> Problem:
    """Return the 403 error for a token that would be less restricted than the caller's."""
    assert context.service.access is not None  # Without authentication, a caller has no restrictions.
    problem = context.service.access.permission_denied(context.caller, _ADMIN_OF_ALL)
    problem.detail = (
        f"Permission denied: the token {context.caller.name} cannot grant {excess}. {outcome}. "
        "Stay within that limit, or ask an administrator whose token allows more."
    )
    return problem


def _not_found() -> Problem:
    detail = (
        "Token not found. Run `kvstore token list` to see the tokens you can manage. "
        "If it has expired and was removed, create it again."
    )
    return Problem("not-found", detail)


def _manages(caller: Caller, token: Token) -> bool:
    return caller.permissions.first_unmanaged(token.current.grants) is None


def _validate_name(name: str) -> str:
    """Validate the name of an access token and return it. The error omits the name, in case it is a pasted secret."""
    if name == tokens.ROOT:
        raise invalid_parameter(
            "name",
            "the name root is reserved for --root-token-file; to change that token, replace the file on every node",
        )
    if not _NAME.fullmatch(name):
        raise invalid_parameter(
            "name", "a token name has 1 to 63 letters, digits or . _ @ -, and starts with a letter or digit"
        )
    return name


def _limited_duration_ms(field: str, text: str, *, ms_min: int = 1) -> int:
    """Parse the field `expires`, `offline` or `grace`."""
    milliseconds = duration_ms(field, text)
    if not ms_min <= milliseconds <= TTL_S_MAX * 1000:
        raise invalid_parameter(field, _DURATION_RULES[field])
    return milliseconds


def _duration_text(ms: int | None) -> str | None:
    return None if ms is None else shortest_duration_text(ms / 1000)


def _describe_token(token: Token, now_ms: int) -> dict[str, object]:
    current, old = token.without_ended_secrets(now_ms)
    return {
        "name": current.name,
        "allow": list(map(str, current.grants)),
        "created_at": rfc3339(current.created_ms),
        "created_by": current.created_by,
        "expires_at": current.expires_ms and rfc3339(current.expires_ms),
        "expired": current.is_expired(now_ms),
        "needs_renewal": needs_renewal(current, now_ms),
        "offline": _duration_text(current.offline_ms),
        "rate": rate_text(current.rate_per_s),
        "old_secrets_expire_at": [row.expires_ms and rfc3339(row.expires_ms) for row in old],
    }
