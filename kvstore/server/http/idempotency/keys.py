"""Module."""

from __future__ import annotations

import re
import zlib

from msgspec import msgpack

from kvstore.api import request_ids
from kvstore.api.idempotency.fingerprints import Fingerprints
from kvstore.api.paths import GETSET, RANDOM_KEY
from kvstore.api.validation import bad
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.transactions.outcomes import Once
from kvstore.server.http.access.authorization import secret_from_authorization
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.storage.request_log import RequestId

RETRY_WITH_SAME_KEY = (
    "It may be applied, now or later: send the same again, with the same Idempotency-Key, to find out."
)
_KEY = re.compile("[ -~]{1,255}")
_NO_FINGERPRINTS = Fingerprints(b"", b"")


def has_key(context: RequestContext) -> bool:
    """Return whether the request has an idempotency key, or says that it has one."""
    return IDEMPOTENCY_KEY in context.request.headers or bool(context.params.idempotency)


def idempotency_key_of(context: RequestContext, fingerprints: Fingerprints = _NO_FINGERPRINTS) -> Once:
    """Identify a request that has an idempotency key. Each token has its own keys. Raises BadRequest."""
    keys = context.request.headers.getall(IDEMPOTENCY_KEY, ())
    if len(keys) != 1 or not _KEY.fullmatch(key := keys[0].strip('"')):
        raise bad(IDEMPOTENCY_KEY, "give one, of 1 to 255 ASCII characters, such as a UUID")
    is_unique = context.params.idempotency == "auto" or key.startswith(RANDOM_KEY)
    # By the token as it is sent, not by its name: nodes that don't ask for tokens yet must come to the same.
    secret = secret_from_authorization(context.request.headers.get("Authorization", ""))
    if context.request.raw_path.startswith(GETSET) and request_ids.parse(key, 0) is not None:
        secret = ""  # A request id does not depend on the token, so its retry may come with a renewed one.
    name = msgpack.encode((key, secret))
    return Once(name, fingerprints.legacy, is_unique, fingerprints.versioned)


def request_id_of(context: RequestContext, operation: bytes, value: bytes | None = None) -> RequestId | None:
    """Return the request id of a single-key write whose Idempotency-Key is one. Raises BadRequest.

    Such a write is strong, and its result is kept in the key's own request log instead of an idempotency record.
    """
    key = context.request.headers.get(IDEMPOTENCY_KEY, "").strip('"')
    if (request_id := request_ids.parse(key, zlib.crc32(value or b"", zlib.crc32(operation)))) is None:
        return None
    view = context.service.view
    if context.params.level is not Level.STRONG:
        reject_weak_automatic_key(context)
        context.params = context.params.at_strong_level(view.topology.majority)
    if not view.supports_request_ids():
        raise bad("idempotency", "a member runs an older release, which has no request logs; use another key")
    return request_id


def reject_weak_automatic_key(context: RequestContext) -> None:
    """To be remembered takes a majority, which nobody has asked for there. Raises BadRequest."""
    if context.params.idempotency in ("auto", request_ids.LOGGED) and context.params.level is not Level.STRONG:
        raise bad("idempotency", "only strong writes are remembered; send it without")
