"""The JSON format of etcd's gateway: its responses, its watch streams and its error messages.

The gateway writes bytes as base64 and numbers as strings, and leaves out whatever is zero or empty.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NoReturn

import msgspec

from kvstore import errors
from kvstore.backends.engines.engine import Cell, Change, Compacted, LeasedPut, Write


class LeaseEnded(errors.NotApplied):
    """The lease has expired or was revoked."""

    code = "lease-ended"


class LoginEnded(errors.Unavailable):
    """The authentication token is no longer valid. A retry logs in again."""

    code = "login-ended"


class MessageTooLarge(errors.TooLarge):
    """gRPC refused a request or a response. Up to 3.4.16, etcd's gateway accepts no response above 4 MiB."""


_LOGIN_ADVICE = "Write etcd://USER:PASSWORD@HOST, or set ETCDCTL_USER to USER:PASSWORD."
_REQUEST_TOO_LARGE = errors.TooLarge, "Send less at once, or raise etcd's --max-request-bytes."
_NOT_APPLIED_ERRORS: dict[str, tuple[type[errors.NotApplied], str]] = {
    "no leader": (errors.QuorumUnavailable, "A majority of its members must run, and reach each other."),
    "too many requests": (errors.Overloaded, "Try again later."),
    "future revision": (errors.Unavailable, "Try again."),
    "not supported for learner": (errors.Unavailable, "Name members that vote."),
    "has been compacted": (Compacted, "Try again."),
    "lease not found": (LeaseEnded, "Try again."),
    "too many operations": (errors.TooLarge, "Name fewer keys, or raise etcd's --max-txn-ops."),
    "request is too large": _REQUEST_TOO_LARGE,
    "vs. 4194304)": (MessageTooLarge, "Send less at once. To read a value above 4 MiB, use etcd 3.4.17 or later."),
    "larger than max": _REQUEST_TOO_LARGE,
    "space exceeded": (errors.DiskFull, "It is at its --quota-backend-bytes: compact, defragment, disarm the alarm."),
    "invalid auth token": (LoginEnded, "Try again."),
    "revision of auth store is old": (LoginEnded, "Try again."),
    "authentication failed": (errors.NotAllowed, _LOGIN_ADVICE),
    "user name is empty": (errors.NotAllowed, _LOGIN_ADVICE),
    "authentication is not enabled": (errors.Unsupported, "Leave the user out."),
    "permission denied": (errors.NotAllowed, "The user needs rights to its keys, and readwrite below __kvstore/."),
    "CommonName of client": (errors.NotAllowed, "Use a client certificate without a common name."),
    "Not Found": (errors.Unsupported, "It must be 3.4 or later, and run with --enable-grpc-gateway."),
}
"""By etcd's words, all that surely was not applied. Anything else leaves the outcome open."""


def decode_response(body: bytes | bytearray) -> Any:
    """Decode a response, or one line of a stream. Raises KvstoreError if it reports an error."""
    with suppress(msgspec.DecodeError):
        match msgspec.json.decode(body):
            case {"result": result} | ({"header": _} as result):
                return result
            case {"message": str(message)} | {"error": {"message": str(message)}}:
                raise _error(message)
    raise _error(body[:200].decode(errors="replace").strip())


def _error(message: str) -> errors.KvstoreError:
    for fragment, (kind, advice) in _NOT_APPLIED_ERRORS.items():
        if fragment in message:
            detail = f'etcd says "{message.rpartition("etcdserver: ")[2]}"; nothing was changed. {advice}'
            return kind(detail, code="unauthenticated" if advice == _LOGIN_ADVICE else None)
    return errors.OutcomeUnknown(message)


def response_revision(response: Any) -> int:
    """Return the revision in the header of a response."""
    return int(response["header"].get("revision", 0))


def decode_cell(kv: Any) -> Cell:
    """Decode a key-value pair."""
    return Cell(b64decode(kv["key"]), b64decode(kv.get("value", "")), int(kv["mod_revision"]), int(kv.get("lease", 0)))


def encode_write(write: Write) -> object:
    """Encode a write as an operation of a transaction."""
    if write.value is None:
        return {"request_delete_range": {"key": write.key}}
    return {"request_put": {"key": write.key, "value": write.value, "lease": str(write.lease)}}


class WatchDecoder:
    """Turns the bytes of a watch stream, one JSON response per line, into the changes of complete revisions."""

    def __init__(self) -> None:
        self._unread = bytearray()
        self._incomplete: list[Change] = []
        """etcd splits a large response into fragments, and the last revision of one may continue in the next."""

    @property
    def is_idle(self) -> bool:
        """Whether all bytes so far have been returned as changes."""
        return not self._unread and not self._incomplete

    def feed(self, chunk: bytes) -> list[Change]:
        """Return the changes that this chunk completes. Raises KvstoreError if etcd has canceled the watch."""
        self._unread += chunk
        if b"\n" not in chunk:
            return []
        *lines, self._unread = self._unread.split(b"\n")
        changes = self._incomplete
        is_fragment = False
        for result in map(decode_response, lines):
            changes += _changes(result)
            is_fragment = result.get("fragment", False)
        open_revision = changes[-1].revision if is_fragment and changes else 0
        self._incomplete = [change for change in changes if change.revision == open_revision]
        return changes[: len(changes) - len(self._incomplete)]

    def finish(self) -> NoReturn:
        """Raise the error with which the stream has ended."""
        decode_response(self._unread)
        raise errors.OutcomeUnknown("the watch was ended")


def _changes(result: Any) -> Iterator[Change]:
    if result.get("canceled"):
        raise _error("it has been compacted" if "compact_revision" in result else result.get("cancel_reason", ""))
    for event in result.get("events", ()):
        key, value, revision, lease = decode_cell(event["kv"])
        before = decode_cell(event["prev_kv"]) if "prev_kv" in event else None
        if event.get("type") == "DELETE":
            yield Change(key, None, revision, before)
        else:
            yield (LeasedPut if lease else Change)(key, value, revision, before)
