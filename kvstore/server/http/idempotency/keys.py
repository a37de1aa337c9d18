"""Parses and validates the Idempotency-Key header of a request."""

import re
import zlib

from msgspec import msgpack

from kvstore.api.idempotency import request_ids, secret_checksums
from kvstore.api.idempotency.fingerprints import FingerprintMatch, compare, incomparable_record_error
from kvstore.api.operations import GETSET
from kvstore.api.paths import GENERATED_KEY_PREFIX
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.transactions.outcomes import TxnIdempotencyKey
from kvstore.server.http.access.authorization import secret_from_authorization
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem, idempotency_key_reused
from kvstore.storage.request_log import RequestId

DELETE_WITHOUT_KEY = "the disk is too full for an idempotency record; retry the delete without an Idempotency-Key"
_KEY = re.compile("[ -~]{1,255}")


def has_key(context: RequestContext) -> bool:
    """Return True if the request has an Idempotency-Key header or the query parameter `idempotency`."""
    return IDEMPOTENCY_KEY in context.request.headers or bool(context.params.idempotency)


def key_in_header(context: RequestContext) -> str:
    """Return the value of the Idempotency-Key header. Raises BadRequest."""
    keys = context.request.headers.getall(IDEMPOTENCY_KEY, ())
    if len(keys) != 1 or not _KEY.fullmatch(key := keys[0].strip('"')):
        raise invalid_parameter(
            IDEMPOTENCY_KEY, "send this header once, with 1 to 255 ASCII characters, such as a UUID"
        )
    return key


def uuid_of(context: RequestContext) -> str | None:
    """Return the version 7 UUID that a single-key write with `idempotency=logged` has as its key. Raises BadRequest."""
    if context.params.idempotency != request_ids.LOGGED or context.route is None or context.route.parse_name is None:
        return None
    keys = context.request.headers.getall(IDEMPOTENCY_KEY, ())
    if len(keys) != 1 or not request_ids.is_uuid7(key := keys[0].strip('"')):
        return None
    if context.params.level is not Level.STRONG:
        reject_weak_automatic_key(context)
    return key


def idempotency_key_of(context: RequestContext, fingerprint: bytes = b"") -> TxnIdempotencyKey:
    """Return the idempotency key of a request, scoped to the caller's access token. Raises BadRequest or Problem.

    To find the record of an attempt with another secret, call a function of record_pointers.py first.
    """
    if (uuid := uuid_of(context)) is not None:  # As in the request log, a UUID belongs to the key and not to a token.
        return TxnIdempotencyKey(msgpack.encode((context.name, uuid.lower())), fingerprint, True, fingerprint)
    key = key_in_header(context)
    is_unique = context.params.idempotency == "auto" or key.startswith(GENERATED_KEY_PREFIX)
    # Use the token's secret, not its name, so that a node with authentication still off computes the same key.
    secret = secret_from_authorization(context.request.headers.get("Authorization", ""))
    if context.request.raw_path.startswith(GETSET.path) and request_ids.parse(key, 0) is not None:
        secret = ""  # A request id does not depend on the token, so its retry may come with a renewed one.
    # The client verifies its own keys, whose checksums do not match here if a proxy has added the token.
    is_copied = is_unique and context.params.idempotency != "auto" and not key.startswith(request_ids.PREFIX)
    if is_copied and secret_checksums.belongs_to_other_secret(key, secret):
        raise Problem("outcome-unknown", secret_checksums.OTHER_SECRET, outcome="unknown")
    name = msgpack.encode((key, secret))
    created_ms, record_id = request_ids.creation_time_of(key), context.idempotency.record_id
    return TxnIdempotencyKey(name, fingerprint, is_unique, fingerprint, created_ms, record_id)


def require_same_request(fingerprint: bytes, stored: bytes) -> None:
    """Raise Problem unless the fingerprint in an idempotency record shows that the request is a retry."""
    match = compare(fingerprint, stored)
    if match is FingerprintMatch.UNSURE:
        error = incomparable_record_error()
        raise Problem(error.code, error.detail, outcome="unknown")
    if match is FingerprintMatch.DIFFERENT:
        raise idempotency_key_reused()


def request_id_of(context: RequestContext, operation: bytes, value: bytes | None = None) -> RequestId | None:
    """Return the request id in the Idempotency-Key of a single-key write, or None if the header is an ordinary key.

    A request id is an idempotency key in a special format that the Python client generates. A write that has one always
    uses strong consistency, and its result is stored with the written key instead of in a separate record. Raises
    BadRequest if the request cannot use request ids.
    """
    key = context.request.headers.get(IDEMPOTENCY_KEY, "").strip('"')
    if (request_id := request_ids.parse(key, zlib.crc32(value or b"", zlib.crc32(operation)))) is None:
        return None
    if context.params.level is not Level.STRONG:
        reject_weak_automatic_key(context)
        context.upgrade_to_strong()
    return request_id


def reject_weak_automatic_key(context: RequestContext) -> None:
    """Raise BadRequest if a client library added an idempotency key to a weak or eventual write.

    An idempotency key needs a majority of replicas, but the application chose a level that works without one.
    """
    if context.params.idempotency in ("auto", request_ids.LOGGED) and context.params.level is not Level.STRONG:
        error = invalid_parameter(
            "idempotency", "automatic idempotency keys require a strong write; retry without an Idempotency-Key"
        )
        if context.has_consistency_policies and "consistency=" not in context.query:
            level = {"consistency": str(context.params.level)} if context.params.follows_policy else {}
            error.fields = {**error.fields, **level, "weak_prefix": _prefix_with_same_policy(context)}
        raise error


def _prefix_with_same_policy(context: RequestContext) -> str | None:
    """Return a prefix of the request's key under which all keys have the same defaults, or None if none is known."""
    if context.route is None or context.route.parse_name is None:
        return None
    index = context.service.view.policies.consistency
    prefix = max(filter(context.name.startswith, index.prefixes), default=None)
    return prefix.decode() if prefix is not None and {*index.prefixes_under(prefix)} == {prefix} else None
