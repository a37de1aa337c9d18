"""Parses the Idempotency-Key header of a request."""

import re
from zlib import crc32

from msgspec import msgpack

from kvstore.api.idempotency import generated_keys, request_ids, secret_checksums
from kvstore.api.idempotency.fingerprints import atomic_write_fingerprint
from kvstore.api.operations import fingerprint_fields
from kvstore.api.paths import GENERATED_KEY_PREFIX
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.commands.command import RetryKey
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.requests import Condition, FencingToken
from kvstore.server.http.access.authorization import secret_from_authorization
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.storage.request_log import RequestId

_KEY = re.compile("[ -~]{1,255}")
_encode = msgpack.Encoder().encode


def has_key(context: RequestContext) -> bool:
    """Return True if the request has an Idempotency-Key header or the query parameter `idempotency`."""
    return IDEMPOTENCY_KEY in context.request.headers or bool(context.params.idempotency)


def retry_key(context: RequestContext) -> RetryKey | None:
    """Return the idempotency key of a request, if it has one. Raises BadRequest."""
    if not has_key(context):
        return None
    keys, mode = context.request.headers.getall(IDEMPOTENCY_KEY, ()), context.params.idempotency
    if len(keys) != 1 or not _KEY.fullmatch(text := keys[0].strip('"')):
        raise invalid_parameter(
            IDEMPOTENCY_KEY, "send this header once, with 1 to 255 ASCII characters, such as a UUID"
        )
    if (request_id := request_ids.parse(text, 0)) is not None:
        return RetryKey(text, mode, request_id.created_ms, is_request_id=True)
    if mode == request_ids.LOGGED and request_ids.is_uuid7(text):
        key = getattr(context, "name", None)  # Only the write of one key has a request log.
        return RetryKey(text, mode, request_ids.from_uuid7(text, 0).created_ms, uuid_of=key, is_generated=False)
    # The client verifies its own keys, whose checksums do not match here if a proxy has added the token.
    has_other_secret = mode != "auto" and secret_checksums.belongs_to_other_secret(
        text, secret_from_authorization(context.request.headers.get("Authorization", ""))
    )
    is_generated = mode == "auto" or text.startswith(GENERATED_KEY_PREFIX)
    created_ms, ballot_ms = generated_keys.time_of(text), request_ids.creation_time_of(text)
    return RetryKey(text, mode, created_ms, False, None, is_generated, ballot_ms, has_other_secret)


# The checksum in a request id tells a retry from another request. Replicas store it, so never change how it is made.


def put_request_id(
    context: RequestContext, value: bytes | None, content_type: str, condition: Condition, fence: FencingToken | None
) -> tuple[RetryKey | None, RequestId | None]:
    """Return the idempotency key of a put or delete, and the request id that it encodes, if any."""
    text, params = context.request.headers.get(IDEMPOTENCY_KEY, "").strip('"'), context.params
    checksum = crc32(value or b"", crc32(b"delete" if value is None else b"put"))
    if (request_id := request_ids.parse(text, checksum)) is not None:
        return RetryKey(text, params.idempotency, request_id.created_ms, True), request_id
    if (key := retry_key(context)) is None or key.uuid_of is None:
        return key, None
    return key, request_ids.from_uuid7(text, put_checksum(value, content_type, condition, fence, params.ttl_ms))


def put_checksum(
    value: bytes | None, content_type: str, condition: Condition, fence: FencingToken | None, ttl_ms: int
) -> int:
    token = fence and (fence.lock, fence.number)
    return crc32(value or b"", crc32(_encode((value is None, content_type, condition, token, ttl_ms))))


def operation_request_id(key: RetryKey, operation: AtomicOperation) -> RequestId | None:
    """Return the request id that the idempotency key of an atomic operation encodes, if any."""
    if key.uuid_of is not None:
        return request_ids.from_uuid7(key.text, crc32(atomic_write_fingerprint([(key.uuid_of, operation)])))
    assert operation.action is not None
    name, operand, *_ = *fingerprint_fields(operation.action), None
    checked = operand.encode() if isinstance(operand, str) else operand or b""
    return request_ids.parse(key.text, crc32(checked, crc32(request_ids.REQUEST_ID_NAMES.get(name, name).encode())))
