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
from kvstore.backends.cluster.connections import NodeAnswer, hints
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
Reader = Callable[[NodeAnswer], Result]
"""Makes of an answer what it says."""

_MEMBER = re.compile(r'([a-z]+)=(?:"([^"]*)"|([^,\s]+))')


def receipt_of(headers: Mapping[str, str]) -> Receipt | None:
    """The KV-Receipt, where there is one."""
    text = headers.get("KV-Receipt")
    return None if text is None else _parse_receipt(text)


@lru_cache(256)  # The receipts of strong requests repeat.
def _parse_receipt(text: str) -> Receipt | None:
    members: dict[str, Any] = {name: quoted or plain for name, quoted, plain in _MEMBER.findall(text)}
    members |= {"level": members.get("consistency"), "replicas": members.get("replicas", "").split()}
    with suppress(msgspec.ValidationError):  # another program's header
        return msgspec.convert(members, Receipt, strict=False)
    return None


def receipt_text(receipt: Receipt) -> str:
    """The KV-Receipt again."""
    members = {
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
    return ", ".join(f"{name}={value}" for name, value in members.items() if value is not None)


def value_of(key: str, answer: NodeAnswer) -> Value | None:
    """A key's value as GET answers it; None where the answer leaves it out, as it was asked to."""
    headers = answer.headers
    if "KV-Receipt" not in headers:  # a web server may well have a page of that name, and an ETag for it
        raise KeyError("KV-Receipt")
    if answer.status == 304:
        return None
    return Value(
        key,
        answer.body,
        headers["ETag"].strip('"'),
        headers.get("Content-Type", "application/octet-stream"),
        float(headers["KV-Expires-In"]) if "KV-Expires-In" in headers else None,
        receipt_of(headers),
    )


def written_of(answer: NodeAnswer) -> Written:
    """A write's receipt."""
    body = answer.json()
    return msgspec.convert({**body, "level": body["consistency"], "receipt": receipt_of(answer.headers)}, Written)


def read(answer: NodeAnswer, reader: Reader[Result], *, is_read: bool) -> Result:
    """What the answer says, by its reader. Raises OutcomeUnknown, of a read ReadFailed, where it is not the API's.

    A proxy's page of its own, say, or a server of something else at this address: nobody knows what it did with the
    request, and whether a node ever saw it.
    """
    try:
        return reader(answer)
    except (msgspec.MsgspecError, ValueError, LookupError, TypeError, AttributeError) as error:
        why = f"it lacks {error}" if isinstance(error, KeyError) else str(error)
        where = f"{no_nodes_answer(answer)} ({why})"
        if is_read:
            raise ReadFailed(f"{where}. Nothing was read; reading again is safe.", status=answer.status) from error
        told = f"{where}. The write may be applied, or may never have reached a node: read before you repeat it."
        raise OutcomeUnknown(told, status=answer.status) from error


def no_nodes_answer(answer: NodeAnswer) -> str:
    """What an answer means that is not of this API."""
    return (
        f"{answer.endpoint} answered {answer.status}, and not as a node does: another program listens there, or a "
        "proxy that reaches none"
    )


def result_of(operation: Operation, result: Mapping[str, Any], receipt: Receipt | None) -> Value | Written:
    """What became of an operation of a batch that succeeded. `receipt` is the whole batch's."""
    if isinstance(operation, Get):
        value = _value_in(result) or b""
        return Value(operation.key, value, result["version"], result["content_type"], result.get("expires_in"), receipt)
    receipt = receipt or Receipt()
    return Written(operation.key, result["version"], receipt.level or "", result["acks"], receipt.n or 0, receipt)


def edited(step: TxnStep, result: Mapping[str, Any], receipt: Receipt | None) -> Value | Written | int | None:
    """What became of an edit, or of a step of a transaction."""
    version = result["version"]
    match step:
        case Get():
            return None if version is None else _value_found(step.key, result, receipt)
        case GetSet():
            return None if result["old"] is None else _value_found(step.key, result["old"], receipt)
        case Incr():
            return msgspec.convert(result["value"], int)
        case Touch():
            return True
    receipt = receipt or Receipt()
    return Written(step.key, version, "strong", receipt.acks or 0, receipt.n or 0, receipt)


def _value_found(key: str, found: Mapping[str, Any], receipt: Receipt | None) -> Value:
    """Its expiry is told as a moment, so what is left of it goes by this machine's clock."""
    left_s = None
    if "expires_at" in found:
        left_ms = datetime.fromisoformat(found["expires_at"]).timestamp() * 1000 - SystemClock().wall_ms()
        left_s = max(0, left_ms) // 100 / 10
    return Value(key, _value_in(found) or b"", found["version"], found["content_type"], left_s, receipt)


def part_of(counted: str, answer: NodeAnswer) -> tuple[int, str | None]:
    """How many keys were counted or deleted, by the member of this name, and where to go on."""
    body = answer.json()
    return msgspec.convert(body[counted], int), body.get("next")


def page_of(answer: NodeAnswer) -> ListPage:
    """A part of a listing."""
    body = answer.json()
    keys = [{**item, "value": _value_in(item)} for item in body["keys"]]
    return msgspec.convert({"entries": keys, "next": body.get("next"), "receipt": receipt_of(answer.headers)}, ListPage)


def _value_in(item: Mapping[str, Any]) -> bytes | None:
    """The value in a listing or a batch: text as it is, other bytes as base64."""
    if "value" in item:
        return str(item["value"]).encode()
    return base64.b64decode(item["value_base64"]) if "value_base64" in item else None


def lock_info_of(item: Mapping[str, Any]) -> LockInfo:
    """A lock as a node shows it."""
    holders = [{**holder, "ttl": parse_duration(holder["lease"])} for holder in item.get("holders", ())]
    told = {"expires_in": None, "waiters": 0, **item, "ttl": parse_duration(item["lease"]), "holders": holders}
    return msgspec.convert(told, LockInfo)


def lock_infos_of(answer: NodeAnswer) -> tuple[list[LockInfo], str | None]:
    """A part of the locks that are held, and after which the next begins."""
    body = answer.json()
    return [lock_info_of(item) for item in body["locks"]], body.get("next")


def decision_of(answer: NodeAnswer) -> Decision:
    """A vote's decision; 201 says that this very proposal made it."""
    body = answer.json()
    return Decision(body["name"], body["winner"], body.get("value"), answer.status == 201, body.get("decided_at"))


_KIND_OF_STATUS: dict[int, type[KvstoreError]] = {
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
_NAMED = frozenset({"type", "title", "detail", "code", "status", "receipt"})
"""What of a problem object has a place of its own in the error, or says nothing more."""


def fields_of(answer: NodeAnswer) -> Mapping[str, Any]:
    """The members of a problem object; of another program's answer what it is likely to mean."""
    with suppress(ValueError):
        fields = answer.json()
        if isinstance(fields, dict) and ("code" in fields or "reasons" in fields):  # /readyz gives reasons
            return fields
    return {"detail": f"{no_nodes_answer(answer)}{hints(answer.endpoint)}."}


def error_of_fields(status: int, fields: Mapping[str, Any], headers: Mapping[str, str], is_read: bool) -> KvstoreError:
    """The error that a problem object becomes: of an answer, or of one operation of a batch."""
    code = str(fields.get("code") or f"status-{status}")
    detail = str(fields.get("detail") or fields.get("title") or f"The node answered {status} and gave no reason.")
    if "lost_version" in fields:  # a node may send it as `quorum-unavailable`, which older clients know
        code = errors.VersionLost.code
    more = {name: value for name, value in fields.items() if name not in _NAMED}
    wait = headers.get("Retry-After", "")
    if wait.isascii() and wait.isdigit():  # else it is a date
        more["retry_after"] = float(wait)
    if code == "not-found" and detail == UNKNOWN_PATH_DETAIL:
        more["is_unknown_path"] = True
    if "KV-Deleted" in headers:
        more["version"] = headers["KV-Deleted"]
    kind = _kind(status, code, str(fields.get("outcome", "")), is_read)
    return kind(detail, code=code, status=status, receipt=receipt_of(headers), **more)


def _kind(status: int, code: str, outcome: str, is_read: bool) -> type[KvstoreError]:
    kind = ERROR_CLASS_BY_CODE.get(code) or _KIND_OF_STATUS.get(status)
    if kind is not None:
        says_otherwise = outcome == "unknown" and issubclass(kind, NotApplied)
        return OutcomeUnknown if says_otherwise else kind
    if status < 500:
        return errors.BadRequest
    if is_read:
        return ReadFailed
    return errors.Unavailable if outcome == "not-applied" else OutcomeUnknown
