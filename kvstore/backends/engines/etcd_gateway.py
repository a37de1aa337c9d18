"""Encodes and decodes the JSON of etcd's gRPC gateway: its responses, its watch streams and its error messages.

The gateway writes bytes as base64 and numbers as strings, and omits every field that is zero or empty.
"""

from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NoReturn

import msgspec

from kvstore import errors
from kvstore.backends.engines.engine import Cell, Change, Compacted, LeasedPut, Write


class LeaseEnded(errors.NotApplied):
    """Raised when an etcd request refers to a lease that has expired or was revoked."""

    code = "lease-ended"


class LoginEnded(errors.Unavailable):
    """Raised when etcd no longer accepts the authentication token. The next attempt logs in again."""

    code = "login-ended"


class MessageTooLarge(errors.TooLarge):
    """Raised when gRPC rejects a message as too large. Up to 3.4.16, etcd's gateway accepts no response above 4 MiB."""


_LOGIN_ADVICE = "Use the address etcd://USER:PASSWORD@HOST, or set ETCDCTL_USER to USER:PASSWORD."
_QUORUM_ADVICE = "Check that a majority of the etcd members are up and connected."
_REQUEST_TOO_LARGE = errors.TooLarge, "Send a smaller request, or raise etcd's --max-request-bytes."
_NO_GATEWAY = (
    errors.Unsupported,
    "kvstore needs the JSON gateway of etcd 3.4 or later. Start etcd with --enable-grpc-gateway, or set "
    "`enable-grpc-gateway: true` in its configuration file.",
)
_NOT_APPLIED_ERRORS: dict[str, tuple[type[errors.NotApplied], str]] = {
    # A proxy may use the next two phrases after it has forwarded a request, so they need etcd's prefix.
    "etcdserver: no leader": (errors.QuorumUnavailable, _QUORUM_ADVICE),
    "etcdserver: too many requests": (errors.Overloaded, "Try again later."),
    "future revision": (errors.Unavailable, "Try again."),
    "not supported for learner": (errors.Unavailable, "List only voting members in the address."),
    "has been compacted": (Compacted, "Try again."),
    "lease not found": (LeaseEnded, "Try again."),
    "too many operations": (errors.TooLarge, "Use fewer keys, or raise etcd's --max-txn-ops."),
    "request is too large": _REQUEST_TOO_LARGE,
    "vs. 4194304)": (MessageTooLarge, "Send a smaller request. Reading a value above 4 MiB needs etcd 3.4.17+."),
    "larger than max": _REQUEST_TOO_LARGE,
    "space exceeded": (
        errors.DiskFull,
        "etcd has reached its --quota-backend-bytes. Compact and defragment etcd, then disarm the alarm.",
    ),
    "invalid auth token": (LoginEnded, "Try again."),
    "revision of auth store is old": (LoginEnded, "Try again."),
    "authentication failed": (errors.NotAllowed, _LOGIN_ADVICE),
    "user name is empty": (errors.NotAllowed, _LOGIN_ADVICE),
    "authentication is not enabled": (errors.Unsupported, "Remove the user name from the address."),
    "permission denied": (
        errors.NotAllowed,
        "Grant the etcd user permission for the application's keys, and for their records under __kvstore/, "
        "which docs/guides/backends.md lists.",
    ),
    "CommonName of client": (errors.NotAllowed, "Use a client certificate without a common name."),
    "Not Found": _NO_GATEWAY,
    "404 page not found": _NO_GATEWAY,
}
"""The etcd error messages which guarantee that the request was not applied, with the error type and advice for each.

Any other error leaves the outcome of the request unknown.
"""
ALL_KEYS = b"", b"\xff"


def decode_response(body: bytes | bytearray) -> Any:
    """Decode an etcd response, or one line of a stream. Raise KvstoreError if the response reports an error."""
    with suppress(msgspec.DecodeError):
        match msgspec.json.decode(body):
            case {"result": result} | ({"header": _} as result):
                return result
            case {"message": str(message)} | {"error": {"message": str(message)}}:
                raise _error(message)
            case _:
                pass
    raise _error(body[:200].decode(errors="replace").strip())


def _error(message: str) -> errors.KvstoreError:
    for fragment, (kind, advice) in _NOT_APPLIED_ERRORS.items():
        if fragment in message:
            reason = message.rpartition("etcdserver: ")[2]
            detail = f'etcd rejected the request: "{reason}". Nothing was changed. {advice}'
            return kind(detail, code="unauthenticated" if advice == _LOGIN_ADVICE else None)
    return errors.OutcomeUnknown(message)


def response_revision(response: Any) -> int:
    return int(response["header"].get("revision", 0))


def decode_cell(kv: Any) -> Cell:
    """Convert a key-value pair from etcd's JSON to a Cell."""
    return Cell(b64decode(kv["key"]), b64decode(kv.get("value", "")), int(kv["mod_revision"]), int(kv.get("lease", 0)))


def readable_ranges(role: Any) -> list[tuple[bytes, bytes]]:
    """Return the key ranges that a role may read. In etcd, no end means one key, and the end NUL means no limit."""
    ranges = []
    for permission in role.get("perm", ()):
        if permission.get("permType") != "WRITE":
            first, end = (b64decode(permission.get(field, "")) for field in ("key", "range_end"))
            ranges.append((first, ALL_KEYS[1] if end == b"\0" else end or first + b"\0"))
    return ranges


def encode_write(write: Write) -> object:
    """Convert a Write to the JSON of one operation in an etcd transaction."""
    if write.value is None:
        return {"request_delete_range": {"key": write.key}}
    if not write.lease:  # The gateway spends time on every field that it parses.
        return {"request_put": {"key": write.key, "value": write.value}}
    return {"request_put": {"key": write.key, "value": write.value, "lease": str(write.lease)}}


def encode_comparison(key: bytes, revision: int) -> object:
    """Return the JSON of a comparison that requires a key to have a revision, or to be absent if the revision is 0."""
    if not revision:  # By default, etcd tests whether the key's version is 0, and that form is the fastest to parse.
        return {"key": key}
    return {"key": key, "target": "MOD", "mod_revision": revision}


class WatchDecoder:
    """Turns the bytes of a watch stream, one JSON response per line, into the changes of complete revisions."""

    def __init__(self) -> None:
        self._unread = bytearray()
        self._incomplete: list[Change] = []
        """The changes of a revision that may continue in the next fragment, when etcd splits a large response."""

    @property
    def is_idle(self) -> bool:
        """True if the decoder holds no partial line and no incomplete revision."""
        return not self._unread and not self._incomplete

    def feed(self, chunk: bytes) -> list[Change]:
        """Decode more bytes and return the complete changes. Raise KvstoreError if etcd cancelled the watch."""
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
        """Raise the error that ended the watch stream. A watch stream never ends normally."""
        decode_response(self._unread)
        raise errors.OutcomeUnknown("etcd closed the watch stream")


def _changes(result: Any) -> Iterator[Change]:
    if result.get("canceled"):
        is_compacted = "compact_revision" in result
        raise _error("the revision has been compacted" if is_compacted else result.get("cancel_reason", ""))
    for event in result.get("events", ()):
        key, value, revision, lease = decode_cell(event["kv"])
        before = decode_cell(event["prev_kv"]) if "prev_kv" in event else None
        if event.get("type") == "DELETE":
            yield Change(key, None, revision, before)
        else:
            yield (LeasedPut if lease else Change)(key, value, revision, before)
