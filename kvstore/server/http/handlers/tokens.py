"""Handles /v1/tokens, /v1/whoami and /v1/stats/tokens, which manage access tokens and show their use.

These routes also work while authentication is off, so that tokens can be handed out before it is turned on.
"""

from __future__ import annotations

import re
from math import inf
from typing import Annotated

from msgspec import Meta, Struct

from kvstore.api.durations import shortest_duration_text
from kvstore.api.error_mapping import rfc3339
from kvstore.api.limits import TTL_S_MAX
from kvstore.api.validation import invalid_parameter
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.protocol.versions import POLICY_PROTOCOL
from kvstore.server.auth import tokens
from kvstore.server.auth.keyring import Caller
from kvstore.server.auth.permissions import Permission, PermissionGrant
from kvstore.server.auth.rates import RATE_PATTERN, parse_rate, rate_text
from kvstore.server.auth.tokens import TokenRecord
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
_DURATION_RULES = {
    "expires": "the token lifetime must be above 0 and at most ten years; omit it for a token that never expires",
    "offline": "the offline time must be above 0 and at most ten years; omit it for a token that needs a majority",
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
            "The prefix must be printable, and must have no wildcards and no spaces around it.",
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
            pattern=f"^{RATE_PATTERN}$",
        ),
    ] = None


async def create(context: RequestContext) -> Response:
    """Handle POST /v1/tokens: create an access token.

    This is the only response that ever contains the token's secret.
    """
    new = await context.read_json(BODY_BYTES_MAX, lambda body: decode_strictly(body, NewTokenBody))
    name = _validate_name(new.name)
    caller = context.caller
    access = context.service.access
    grants = tuple(dict.fromkeys(parse_field("allow", PermissionGrant.parse, text) for text in new.allow))
    offline_ms = None if new.offline is None else _limited_duration_ms("offline", new.offline)
    audited_offline = {"offline_time": _duration_text(offline_ms)} if offline_ms else {}
    rate_per_s = None if new.rate is None else parse_field("rate", parse_rate, new.rate)
    audited_rate = {"rate": new.rate} if rate_per_s else {}
    context.audit_entries = [{"name": name, "allow": list(map(str, grants)), **audited_offline, **audited_rate}]
    if access is not None and (unmanaged := _first_unmanaged_grant(caller, grants)) is not None:
        raise access.permission_denied(caller, PermissionGrant(Permission.ADMIN, unmanaged.prefix))
    if access is not None and (excess := _beyond_own_limits(caller, offline_ms, rate_per_s)):
        problem = access.permission_denied(caller, _ADMIN_OF_ALL)
        problem.detail = (
            f"Permission denied: the token {caller.name} cannot grant {excess}. No token was created. "
            "Use a token that was created with `--allow admin`, or the root token."
        )
        raise problem
    if rate_per_s:
        _require_rate_support(context)
    secret = tokens.new_secret()
    now_ms = context.service.wall_ms()
    requested_ms = None if new.expires is None else now_ms + _limited_duration_ms("expires", new.expires)
    expires_ms = min(filter(None, (caller.expires_ms, requested_ms)), default=None)
    token = TokenRecord(name, tokens.digest_of(secret), grants, now_ms, caller.name, expires_ms, offline_ms, rate_per_s)
    with register_errors("changed", CREATE_UNKNOWN):
        await tokens.add(context.service.cluster.register(TOKENS_KEY), token, context.params.timeout_s)
    return json_response(_describe_token(token, now_ms) | {"token": secret}, 201)


async def list_all(context: RequestContext) -> Response:
    """Handle GET /v1/tokens: list the access tokens that the caller has permission to create."""
    with register_errors("read", ""):
        rows = tokens.decode(await context.service.cluster.register(TOKENS_KEY).read(context.params.timeout_s))
    now_ms = context.service.wall_ms()
    rows.sort(key=lambda row: row.name)
    managed = [_describe_token(row, now_ms) for row in rows if not _first_unmanaged_grant(context.caller, row.grants)]
    return json_response({"tokens": managed})


async def revoke(context: RequestContext) -> Response:
    """Handle DELETE /v1/tokens/{name}: revoke an access token. This node rejects it as soon as the response is sent."""
    name = _validate_name(context.name)
    service = context.service
    await context.read_body(0)
    with register_errors("changed", REVOKE_UNKNOWN):
        register = service.cluster.register(TOKENS_KEY)
        revoked = await tokens.remove(
            register,
            lambda row: row.name == name and not _first_unmanaged_grant(context.caller, row.grants),
            context.params.timeout_s,
        )
    if revoked is None:
        raise Problem("not-found", "Token not found. Run `kvstore token list` to see the tokens you can manage.")
    if service.access is not None:
        await service.access.keyring.request_refresh()
    return json_response(_describe_token(revoked, service.wall_ms()))


async def whoami(context: RequestContext) -> Response:
    """Handle GET /v1/whoami: respond with the name, permissions, expiry and limits of the caller's token."""
    caller = context.caller
    return json_response(
        {
            "name": caller.name,
            "allow": list(map(str, caller.permissions.grants)),
            "expires_at": caller.expires_ms and rfc3339(caller.expires_ms),
            "offline": _duration_text(caller.offline_ms),
            "rate": rate_text(caller.rate_per_s),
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


def _require_rate_support(context: RequestContext) -> None:
    """Raise Problem if a member might ignore a rate limit, and erase it when it next changes the token table."""
    if older := [member.name for member in context.service.view.members if (member.protocol or 0) < POLICY_PROTOCOL]:
        detail = (
            f"Not supported yet: rate limits need a newer release on every member, but {', '.join(older)} reported an "
            "older release or none. No token was created. Upgrade or start these members."
        )
        raise Problem("not-yet-supported", detail)


def _first_unmanaged_grant(caller: Caller, grants: tuple[PermissionGrant, ...]) -> PermissionGrant | None:
    """Return the first permission that the caller may not grant or revoke, or None if there is no such permission.

    Managing an access token that has no permissions, such as one for monitoring, requires `admin` for all keys.
    """
    return next((grant for grant in grants or (_ADMIN_OF_ALL,) if not caller.permissions.can_administer(grant)), None)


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


def _limited_duration_ms(field: str, text: str) -> int:
    """Parse the field `expires` or `offline`."""
    milliseconds = duration_ms(field, text)
    if not 0 < milliseconds <= TTL_S_MAX * 1000:
        raise invalid_parameter(field, _DURATION_RULES[field])
    return milliseconds


def _duration_text(ms: int | None) -> str | None:
    return None if ms is None else shortest_duration_text(ms / 1000)


def _describe_token(token: TokenRecord, now_ms: int) -> dict[str, object]:
    return {
        "name": token.name,
        "allow": list(map(str, token.grants)),
        "created_at": rfc3339(token.created_ms),
        "created_by": token.created_by,
        "expires_at": token.expires_ms and rfc3339(token.expires_ms),
        "expired": token.is_expired(now_ms),
        "offline": _duration_text(token.offline_ms),
        "rate": rate_text(token.rate_per_s),
    }
