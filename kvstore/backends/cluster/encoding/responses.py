"""Converts the HTTP responses of nodes to the results and the errors of the Python API."""

import base64
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, assert_never

import msgspec
from msgspec.structs import asdict

from kvstore import errors
from kvstore.api.failures.error_origin import REJECTED_BEFORE_FORWARDING, is_node_error
from kvstore.api.failures.retry_advice import RETRY_ONLY_IF_HARMLESS
from kvstore.api.operations import spec_of
from kvstore.api.parsers.addresses import base_path
from kvstore.api.parsers.durations import parse_duration
from kvstore.api.paths import UNKNOWN_PATH_DETAIL
from kvstore.backends.cluster.encoding.unsupported import unsupported_error
from kvstore.backends.cluster.transport.connection_errors import port_hint
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.transport.node_endpoints import url_of
from kvstore.backends.store import BatchResults
from kvstore.cluster.model.requests import DELIVERY_FLAGS
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.errors import ERROR_CLASS_BY_CODE, KvstoreError, NotApplied, OutcomeUnknown, ReadFailed
from kvstore.values import (
    BatchStep,
    Decision,
    Get,
    Incr,
    ListPage,
    LockInfo,
    Receipt,
    TxnStep,
    Value,
    Written,
    common_prefix_entry,
)

type ResponseDecoder[Result] = Callable[[NodeResponse], Result]
"""A function that converts a successful response to a result."""

NOT_FOUND = 404
_MAY_BE_APPLIED = f"The write may or may not have been applied. {RETRY_ONLY_IF_HARMLESS}"
_RECEIPT_FIELD = re.compile(r'([a-z]+)=(?:"([^"]*)"|([^,\s]+))')


def receipt_of(headers: Mapping[str, str]) -> Receipt | None:
    """Parse the KV-Receipt header, which says which replicas served a request. Return None if missing or invalid."""
    text = headers.get("KV-Receipt")
    return None if text is None else _parse_receipt(text)


@lru_cache(256)  # The receipts of strong requests repeat.
def _parse_receipt(text: str) -> Receipt | None:
    fields: dict[str, Any] = {name: quoted or plain for name, quoted, plain in _RECEIPT_FIELD.findall(text)}
    fields |= {"level": fields.get("consistency"), "replicas": fields.get("replicas", "").split()}
    with suppress(msgspec.ValidationError):  # The header was not written by a node.
        return msgspec.convert(fields, Receipt, strict=False)
    return None


def receipt_text(receipt: Receipt) -> str:
    """Format a Receipt (the consistency level and the replicas that served a request) as a KV-Receipt header."""
    fields = {
        "consistency": receipt.level,
        "n": receipt.n,
        "needed": receipt.needed,
        "acks": receipt.acks,
        "replicas": f'"{" ".join(receipt.replicas)}"',
        "coordinator": None if receipt.coordinator is None else f'"{receipt.coordinator}"',
        "epoch": receipt.epoch,
        "site": None if receipt.site is None else f'"{receipt.site}"',
        "age": None if receipt.age is None else f"{receipt.age:.3f}",
        "hinted": 1 if receipt.hinted else None,
        "deferred": 1 if receipt.deferred else None,
        "unreplicated": 1 if receipt.unreplicated else None,
        "estimate": 1 if receipt.estimate else None,
    }
    return ", ".join(f"{name}={value}" for name, value in fields.items() if value is not None)


def value_of(key: str, response: NodeResponse) -> Value | None:
    """Decode the response to a GET of a key. Return None for status 304, which has no value."""
    headers = response.headers
    if "KV-Receipt" not in headers:  # Any web server might return a page with an ETag.
        raise KeyError("KV-Receipt")
    if response.status == 304:
        return None
    return Value(
        key,
        response.body,
        headers["ETag"].strip('"'),
        headers.get("Content-Type", "application/octet-stream"),
        float(headers["KV-Expires-In"]) if "KV-Expires-In" in headers else None,
        receipt_of(headers),
    )


class _WriteBody(msgspec.Struct, gc=False):
    key: str
    version: str
    consistency: str
    acks: int
    replicas: int


_decode_write_body = msgspec.json.Decoder(_WriteBody).decode


def written_of(response: NodeResponse) -> Written:
    """Decode the response to a put or a delete."""
    body = _decode_write_body(response.body)
    return Written(body.key, body.version, body.consistency, body.acks, body.replicas, receipt_of(response.headers))


def decode_response[Result](response: NodeResponse, decoder: ResponseDecoder[Result], *, is_read: bool) -> Result:
    """Decode a successful response with `decoder`.

    A response that is not in the API's format may come from a proxy or from another program at this address, so it is
    unknown whether a node ever saw the request. In that case, raise ReadFailed for a read and OutcomeUnknown for a
    write.
    """
    try:
        return decoder(response)
    except (msgspec.MsgspecError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        reason = f"missing {error}" if isinstance(error, KeyError) else str(error)
        summary = f"{describe_foreign_response(response)} ({reason})"
        if is_read:
            detail = f"{summary}. The read failed, and can safely be retried."
            raise ReadFailed(detail, status=response.status) from error
        raise OutcomeUnknown(f"{summary}. {_MAY_BE_APPLIED}", status=response.status) from error


def describe_foreign_response(response: NodeResponse) -> str:
    """Return the start of the error message for a response that is not in the format of the kvstore API."""
    return (
        f"Unexpected response (HTTP {response.status}) from {url_of(response.endpoint)}: the server is not a "
        "kvstore node, or is a proxy that cannot reach one"
    )


def batch_results_of(operations: Sequence[BatchStep], response: NodeResponse) -> BatchResults:
    """Return the result or the error of each operation of a batch."""
    receipt = receipt_of(response.headers)
    results: BatchResults = []
    for operation, result in zip(operations, response.json()["results"], strict=True):
        if result["status"] < 400:
            results.append(_batch_result_of(operation, result, receipt))
        elif (is_read := isinstance(operation, Get)) and result["status"] == 404:
            results.append(None)
        else:
            results.append(error_of_fields(result["status"], result, {}, is_read))
    return results


def _batch_result_of(operation: BatchStep, result: Mapping[str, Any], receipt: Receipt | None) -> Value | Written | int:
    """Decode the JSON result of one successful operation of a batch.

    `receipt` says which replicas served the batch as a whole.
    """
    if isinstance(operation, Get):
        value = value_bytes_of(result) or b""
        return Value(operation.key, value, result["version"], result["content_type"], result.get("expires_in"), receipt)
    if isinstance(operation, Incr):
        return msgspec.convert(result["value"], int)
    receipt = receipt or Receipt()
    if receipt.hinted:  # The header has the flags of all writes together.
        receipt = msgspec.structs.replace(receipt, **{flag: flag in result for flag in DELIVERY_FLAGS})
    if "estimate" in result:
        receipt = msgspec.structs.replace(receipt, estimate=True)
    return Written(operation.key, result["version"], receipt.level or "", result["acks"], receipt.n or 0, receipt)


def atomic_result_of(step: TxnStep, result: Mapping[str, Any], receipt: Receipt | None) -> Value | Written | int | None:
    """Decode the result of an atomic operation, or of one operation of a transaction."""
    version = result["version"]
    match kind := spec_of(step).result:
        case "value":
            return None if version is None else _value_from_json(step.key, result, receipt)
        case "old value":
            return None if result["old"] is None else _value_from_json(step.key, result["old"], receipt)
        case "number":
            return msgspec.convert(result["value"], int)
        case "expiry":
            return True
        case "version" | "size":
            receipt = receipt or Receipt()
            return Written(step.key, version, receipt.level or "strong", receipt.acks or 0, receipt.n or 0, receipt)
    assert_never(kind)


def _value_from_json(key: str, found: Mapping[str, Any], receipt: Receipt | None) -> Value:
    """Decode a value from JSON. The node sends an absolute expiry time, so the remaining TTL depends on the local
    clock.
    """
    left_s = None
    if "expires_at" in found:
        left_ms = datetime.fromisoformat(found["expires_at"]).timestamp() * 1000 - SystemClock().wall_ms()
        left_s = max(0, left_ms) // 100 / 10
    return Value(key, value_bytes_of(found) or b"", found["version"], found["content_type"], left_s, receipt)


def page_count_of(field: str, response: NodeResponse) -> tuple[int, str | None]:
    """Decode one page of a prefix count or prefix delete. Return the number of keys and the key to continue after."""
    body = response.json()
    return msgspec.convert(body[field], int), body.get("next")


def page_of(response: NodeResponse) -> ListPage:
    """Decode one page of a key listing in JSON."""
    body = response.json()
    keys = [
        asdict(common_prefix_entry(item["key"])) if item.get("is_prefix") else {**item, "value": value_bytes_of(item)}
        for item in body["keys"]
    ]
    return msgspec.convert(
        {"entries": keys, "next": body.get("next"), "receipt": receipt_of(response.headers)}, ListPage
    )


def value_bytes_of(item: Mapping[str, Any]) -> bytes | None:
    """Return the value of a JSON item, which is either text (`value`) or base64 (`value_base64`), or None if it has
    none.
    """
    if "value" in item:
        return str(item["value"]).encode()
    return base64.b64decode(item["value_base64"]) if "value_base64" in item else None


def lock_info_of(item: Mapping[str, Any]) -> LockInfo:
    """Decode the JSON description of a lock."""
    holders = [{**holder, "ttl": parse_duration(holder["lease"])} for holder in item.get("holders", ())]
    fields = {"expires_in": None, "waiters": 0, **item, "ttl": parse_duration(item["lease"]), "holders": holders}
    return msgspec.convert(fields, LockInfo)


def lock_infos_of(response: NodeResponse) -> tuple[list[LockInfo], str | None]:
    """Decode one page of held locks. Return the locks and the name after which the next page starts."""
    body = response.json()
    return [lock_info_of(item) for item in body["locks"]], body.get("next")


def decision_of(response: NodeResponse) -> Decision:
    """Decode the result of a vote. Status 201 means that this request's proposal decided the vote."""
    body = response.json()
    times = body.get("decided_at"), body.get("expires_at")
    return Decision(body["name"], body["winner"], body.get("value"), response.status == 201, *times)


_ERROR_CLASS_BY_STATUS: dict[int, type[KvstoreError]] = {
    401: errors.NotAllowed,
    403: errors.NotAllowed,
    413: errors.TooLarge,
    414: errors.TooLarge,
    431: errors.TooLarge,
    429: errors.Overloaded,
    503: errors.Unavailable,
    507: errors.DiskFull,
}
"""The error classes for responses without a known error code, such as a proxy's response to a read."""
_STANDARD_FIELDS = frozenset({"type", "title", "detail", "code", "status", "receipt"})
"""The fields of a JSON error response that are redundant, and so are not copied to the exception's `fields`."""


def problem_fields_of(response: NodeResponse) -> Mapping[str, Any]:
    """Return the JSON fields of an error response. If it is not a node's error, the fields have no `code`."""
    fields: dict[str, Any] = {"detail": f"{describe_foreign_response(response)}{port_hint(response.endpoint)}."}
    with suppress(ValueError):
        document = response.json()
        if is_node_error(document):
            fields = document
        elif isinstance(document, dict) and "reasons" in document:  # /readyz has `reasons`.
            fields = {"reasons": document["reasons"]}
    if response.status == NOT_FOUND and (path := base_path(response.endpoint)):
        if "code" not in fields and "detail" in fields:
            fields["detail"] += f" Also check the path {path} in the address."
        elif fields.get("detail") == UNKNOWN_PATH_DETAIL:
            fields["base_path"] = path
    return fields


def error_of_fields(status: int, fields: Mapping[str, Any], headers: Mapping[str, str], is_read: bool) -> KvstoreError:
    """Convert the JSON fields of an error response, or of one failed operation of a batch, to an exception."""
    code = str(fields.get("code") or f"status-{status}")
    detail = str(fields.get("detail") or fields.get("title") or f"Request failed: HTTP {status} without details.")
    if "lost_version" in fields:  # A read with `at-least` reports this with the code `quorum-unavailable`.
        code = errors.VersionLost.code
    extra = {name: value for name, value in fields.items() if name not in _STANDARD_FIELDS}
    retry_after = headers.get("Retry-After", "")
    if retry_after.isascii() and retry_after.isdigit():  # The other form of Retry-After, a date, is ignored.
        extra["retry_after"] = float(retry_after)
    if code == "not-found" and detail == UNKNOWN_PATH_DETAIL:
        extra["is_unknown_path"] = True
    if "KV-Deleted" in headers:
        extra["version"] = headers["KV-Deleted"]
    error_class = _error_class(status, code, str(fields.get("outcome", "")), is_read)
    error = error_class(detail, code=code, status=status, receipt=receipt_of(headers), **extra)
    # The retry policy decides about 404, because it knows whether the address has ever led to a node.
    if is_foreign(error) and not is_read and status not in REJECTED_BEFORE_FORWARDING and status != NOT_FOUND:
        return unconfirmed_write_error(error)
    return unsupported_error(error) or error


def is_foreign(error: KvstoreError) -> bool:
    """Return True if the error stands for an error response that no node wrote."""
    return error.code == f"status-{error.status}"


def rejects_secret(error: KvstoreError) -> bool:
    """Return True if authentication failed, as opposed to a missing permission."""
    return isinstance(error, errors.NotAllowed) and error.status != 403


def unconfirmed_write_error(foreign: KvstoreError) -> OutcomeUnknown:
    """Return the error for a write that a proxy may have forwarded before it responded with its own error."""
    detail = f"Outcome unknown: {foreign.detail[:1].lower()}{foreign.detail[1:]} {_MAY_BE_APPLIED}"
    return OutcomeUnknown(detail, code=foreign.code, status=foreign.status, **foreign.fields)


def _error_class(status: int, code: str, outcome: str, is_read: bool) -> type[KvstoreError]:
    error_class = ERROR_CLASS_BY_CODE.get(code) or _ERROR_CLASS_BY_STATUS.get(status)
    if error_class is not None:
        is_outcome_unknown = outcome == "unknown" and issubclass(error_class, NotApplied)
        return OutcomeUnknown if is_outcome_unknown else error_class
    if status < 500:
        return errors.BadRequest
    if is_read:
        return ReadFailed
    return errors.Unavailable if outcome == "not-applied" else OutcomeUnknown
