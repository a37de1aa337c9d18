"""From a node's answers to values."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, TypeVar

import msgspec

from kvstore import errors
from kvstore.api.durations import parse_duration
from kvstore.api.paths import UNKNOWN_PATH_DETAIL
from kvstore.backends.cluster.transport.connection_errors import port_hint
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.errors import ERROR_CLASS_BY_CODE, KvstoreError, NotApplied, OutcomeUnknown, ReadFailed
from kvstore.values import (
    Decision,
    Get,
    GetSet,
    Incr,
    ListPage,
    LockInfo,
    Operation,
    Receipt,
    Touch,
    TxnStep,
    Value,
    Written,
)

Result = TypeVar("Result")
ResponseDecoder = Callable[[NodeResponse], Result]
"""Makes of an answer what it says."""

_RECEIPT_FIELD = re.compile(r'([a-z]+)=(?:"([^"]*)"|([^,\s]+))')


def receipt_of(headers: Mapping[str, str]) -> Receipt | None:
    """The KV-Receipt, where there is one."""
    text = headers.get("KV-Receipt")
    return None if text is None else _parse_receipt(text)


@lru_cache(256)  # The receipts of strong requests repeat.
def _parse_receipt(text: str) -> Receipt | None:
    fields: dict[str, Any] = {name: quoted or plain for name, quoted, plain in _RECEIPT_FIELD.findall(text)}
    fields |= {"level": fields.get("consistency"), "replicas": fields.get("replicas", "").split()}
    with suppress(msgspec.ValidationError):  # another program's header
        return msgspec.convert(fields, Receipt, strict=False)
    return None


def receipt_text(receipt: Receipt) -> str:
    """The KV-Receipt again."""
    fields = {
        "consistency": receipt.level,
        "n": receipt.n,
        "needed": receipt.needed,
        "acks": receipt.acks,
        "replicas": f'"{" ".join(receipt.replicas)}"',
        "coordinator": None if receipt.coordinator is None else f'"{receipt.coordinator}"',
        "epoch": receipt.epoch,
        "age": None if receipt.age is None else f"{receipt.age:.3f}",
        "hinted": 1 if receipt.hinted else None,
    }
    return ", ".join(f"{name}={value}" for name, value in fields.items() if value is not None)


def value_of(key: str, response: NodeResponse) -> Value | None:
    """A key's value as GET answers it; None where the answer leaves it out, as it was asked to."""
    headers = response.headers
    if "KV-Receipt" not in headers:  # a web server may well have a page of that name, and an ETag for it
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


def written_of(response: NodeResponse) -> Written:
    """A write's receipt."""
    body = response.json()
    return msgspec.convert({**body, "level": body["consistency"], "receipt": receipt_of(response.headers)}, Written)


def decode_response(response: NodeResponse, decoder: ResponseDecoder[Result], *, is_read: bool) -> Result:
    """What the answer says, by its reader. Raises OutcomeUnknown, of a read ReadFailed, where it is not the API's.

    A proxy's page of its own, say, or a server of something else at this address: nobody knows what it did with the
    request, and whether a node ever saw it.
    """
    try:
        return decoder(response)
    except (msgspec.MsgspecError, ValueError, LookupError, TypeError, AttributeError) as error:
        reason = f"it lacks {error}" if isinstance(error, KeyError) else str(error)
        summary = f"{describe_foreign_response(response)} ({reason})"
        if is_read:
            raise ReadFailed(f"{summary}. Nothing was read; reading again is safe.", status=response.status) from error
        detail = f"{summary}. The write may be applied, or may never have reached a node: read before you repeat it."
        raise OutcomeUnknown(detail, status=response.status) from error


def describe_foreign_response(response: NodeResponse) -> str:
    """What an answer means that is not of this API."""
    return (
        f"{response.endpoint} answered {response.status}, and not as a node does: another program listens there, or a "
        "proxy that reaches none"
    )


def batch_result_of(operation: Operation, result: Mapping[str, Any], receipt: Receipt | None) -> Value | Written:
    """What became of an operation of a batch that succeeded. `receipt` is the whole batch's."""
    if isinstance(operation, Get):
        value = _value_bytes(result) or b""
        return Value(operation.key, value, result["version"], result["content_type"], result.get("expires_in"), receipt)
    receipt = receipt or Receipt()
    return Written(operation.key, result["version"], receipt.level or "", result["acks"], receipt.n or 0, receipt)


def atomic_result_of(step: TxnStep, result: Mapping[str, Any], receipt: Receipt | None) -> Value | Written | int | None:
    """What became of an edit, or of a step of a transaction."""
    version = result["version"]
    match step:
        case Get():
            return None if version is None else _value_from_json(step.key, result, receipt)
        case GetSet():
            return None if result["old"] is None else _value_from_json(step.key, result["old"], receipt)
        case Incr():
            return msgspec.convert(result["value"], int)
        case Touch():
            return True
    receipt = receipt or Receipt()
    return Written(step.key, version, "strong", receipt.acks or 0, receipt.n or 0, receipt)


def _value_from_json(key: str, found: Mapping[str, Any], receipt: Receipt | None) -> Value:
    """Its expiry is told as a moment, so what is left of it goes by this machine's clock."""
    left_s = None
    if "expires_at" in found:
        left_ms = datetime.fromisoformat(found["expires_at"]).timestamp() * 1000 - SystemClock().wall_ms()
        left_s = max(0, left_ms) // 100 / 10
    return Value(key, _value_bytes(found) or b"", found["version"], found["content_type"], left_s, receipt)


def page_count_of(field: str, response: NodeResponse) -> tuple[int, str | None]:
    """How many keys were counted or deleted, by the member of this name, and where to go on."""
    body = response.json()
    return msgspec.convert(body[field], int), body.get("next")


def page_of(response: NodeResponse) -> ListPage:
    """A part of a listing."""
    body = response.json()
    keys = [{**item, "value": _value_bytes(item)} for item in body["keys"]]
    return msgspec.convert(
        {"entries": keys, "next": body.get("next"), "receipt": receipt_of(response.headers)}, ListPage
    )


def _value_bytes(item: Mapping[str, Any]) -> bytes | None:
    """The value in a listing or a batch: text as it is, other bytes as base64."""
    if "value" in item:
        return str(item["value"]).encode()
    return base64.b64decode(item["value_base64"]) if "value_base64" in item else None


def lock_info_of(item: Mapping[str, Any]) -> LockInfo:
    """A lock as a node shows it."""
    holders = [{**holder, "ttl": parse_duration(holder["lease"])} for holder in item.get("holders", ())]
    fields = {"expires_in": None, "waiters": 0, **item, "ttl": parse_duration(item["lease"]), "holders": holders}
    return msgspec.convert(fields, LockInfo)


def lock_infos_of(response: NodeResponse) -> tuple[list[LockInfo], str | None]:
    """A part of the locks that are held, and after which the next begins."""
    body = response.json()
    return [lock_info_of(item) for item in body["locks"]], body.get("next")


def decision_of(response: NodeResponse) -> Decision:
    """A vote's decision; 201 says that this very proposal made it."""
    body = response.json()
    return Decision(body["name"], body["winner"], body.get("value"), response.status == 201, body.get("decided_at"))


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
"""For answers without a code that we know, such as those of a proxy."""
_STANDARD_FIELDS = frozenset({"type", "title", "detail", "code", "status", "receipt"})
"""What of a problem object has a place of its own in the error, or says nothing more."""


def problem_fields_of(response: NodeResponse) -> Mapping[str, Any]:
    """The members of a problem object; of another program's answer what it is likely to mean."""
    with suppress(ValueError):
        fields = response.json()
        if isinstance(fields, dict) and ("code" in fields or "reasons" in fields):  # /readyz gives reasons
            return fields
    return {"detail": f"{describe_foreign_response(response)}{port_hint(response.endpoint)}."}


def error_of_fields(status: int, fields: Mapping[str, Any], headers: Mapping[str, str], is_read: bool) -> KvstoreError:
    """The error that a problem object becomes: of an answer, or of one operation of a batch."""
    code = str(fields.get("code") or f"status-{status}")
    detail = str(fields.get("detail") or fields.get("title") or f"The node answered {status} and gave no reason.")
    if "lost_version" in fields:  # a node may send it as `quorum-unavailable`, which older clients know
        code = errors.VersionLost.code
    extra = {name: value for name, value in fields.items() if name not in _STANDARD_FIELDS}
    retry_after = headers.get("Retry-After", "")
    if retry_after.isascii() and retry_after.isdigit():  # else it is a date
        extra["retry_after"] = float(retry_after)
    if code == "not-found" and detail == UNKNOWN_PATH_DETAIL:
        extra["is_unknown_path"] = True
    if "KV-Deleted" in headers:
        extra["version"] = headers["KV-Deleted"]
    error_class = _error_class(status, code, str(fields.get("outcome", "")), is_read)
    return error_class(detail, code=code, status=status, receipt=receipt_of(headers), **extra)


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
