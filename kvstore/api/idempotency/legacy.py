"""Request fingerprints (hashes that identify a retry) as the first release with idempotency keys computed them.

The output of these functions must never change. A new operation needs nothing here.

That release hashed the msgpack or repr() form of its internal objects. This module spells out those forms as literals,
so that renaming a class or adding a field cannot change a fingerprint. The class and field names inside the string
literals are therefore data, and must not be renamed. tests/contracts/formats has samples from that release.

The fingerprint of a batch also includes error messages, which are frozen in legacy_messages.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any, NamedTuple, assert_never

from msgspec import msgpack

from kvstore.api.idempotency.legacy_messages import message_of
from kvstore.api.operations import fingerprint_fields
from kvstore.cluster.model.operations import (
    Action,
    AddAction,
    AppendAction,
    AtomicOperation,
    GetAction,
    SetAction,
    TouchAction,
)
from kvstore.cluster.model.requests import Condition, ConditionKind, FencingToken
from kvstore.errors import BadFence, KvstoreError, NeedsStrong, TooLarge

LEVELS = ("strong", "weak", "eventual")
DEFAULT_VALUE_LIMIT = 1 << 20
"""The default of --value-bytes-max in an older release, which included it in the request hash of an append."""
_USUAL_VALUE_LIMITS = (
    DEFAULT_VALUE_LIMIT,
    *(mebibytes << 20 for mebibytes in range(2, 17)),
    *(1 << power for power in range(19, -1, -1)),
    *(count * unit for unit in (10**6, 10**5, 10**4, 10**3, 100, 10, 1) for count in range(1, 17)),
    *(count * unit << 10 for unit in (100, 10, 1) for count in range(1, 17)),
    *(halves << 19 for halves in range(3, 32, 2)),
)
"""The values of --value-bytes-max to try, most likely first, when checking a retry of an older release's append.

That release included the setting in the hash of the request, so the hash matches only with the right value.
"""
_HASHED_BYTES_MAX = 64 << 20
"""The most bytes to hash while guessing which --value-bytes-max an older release included in a request's hash.

The limit bounds the processor time for a large request.
"""

_CONDITIONS = {
    ConditionKind.ALWAYS: ("ALWAYS", 0),
    ConditionKind.IF_VERSION: ("IF_VERSION", 1),
    ConditionKind.IF_EXISTS: ("IF_EXISTS", 2),
    ConditionKind.IF_ABSENT: ("IF_ABSENT", 3),
}
_ERROR_NAMES: dict[type, str] = {TooLarge: "TooLarge", BadFence: "BadFence", NeedsStrong: "NeedsStrong"}

REQUEST_ID_NAMES = {"put": "set", "delete": "set", "incr": "add"}
"""The operations that enter the checksum of a request id under an older name. Replicas store that checksum."""

Preconditions = tuple[frozenset[int] | str | None, int | None, frozenset[int] | str | None]
"""The If-Match, If-Unmodified-Since and If-None-Match headers of a request that has more than one simple condition.

The date is always None in a request, but stored fingerprints include its position.
"""
Step = tuple[bytes, AtomicOperation, Mapping[str, Any]]
"""A key, the operation on that key, and the error fields that identify the operation within its transaction."""


class HttpRequest(NamedTuple):
    """The parts of a batch, prefix delete, lock, election or vote request that are hashed to recognise a retry."""

    method: str
    path: str
    lock_token: str | None
    page: tuple[str, str, int, bool] | None
    """The parameters `prefix`, `after`, `limit` and `all` of a prefix delete."""
    body: bytes


# -- the cluster -------------------------------------------------------------------------------------------------------


def cluster_write(key: bytes, edit: AtomicOperation, preconditions: Preconditions | None, value_limit: int) -> bytes:
    """Return an older release's request hash for a single-key write, with --value-bytes-max set to `value_limit`."""
    text = "None"
    if preconditions is not None:
        text = "Preconditions(match={!r}, unmodified_since_s={!r}, none_match={!r}, modified_since_s=None)"
        text = text.format(*preconditions)
    return _hash_msgpack((key, _edit_array(edit, value_limit), text))


def cluster_transaction(edits: Sequence[tuple[bytes, AtomicOperation]], value_limit: int) -> bytes:
    """Return an older release's request hash for a transaction, on a node whose --value-bytes-max was `value_limit`."""
    return _hash_msgpack([(key, _edit_array(edit, value_limit)) for key, edit in edits])


def value_limits(edits: Sequence[tuple[bytes, AtomicOperation]]) -> Sequence[int]:
    """Return the values of --value-bytes-max that an older release may have included in the hash of a request.

    The result is empty if there is no append among the operations, because only appends hashed that setting.
    """
    if not any(isinstance(edit.action, AppendAction) for _, edit in edits):
        return ()
    size = sum(1024 + len(key) + len(edit.equals or getattr(edit.action, "value", None) or b"") for key, edit in edits)
    return _USUAL_VALUE_LIMITS[: max(1, _HASHED_BYTES_MAX // size)]


def cluster_request(request: HttpRequest, level: str) -> bytes:
    """Return an older release's request hash for a batch, prefix delete, lock, election or vote request to a cluster.

    `level` is the consistency level of the request, or the node's default if the request has none.
    """
    prefix, after, limit, is_all = request.page or ("", "", 100, False)
    options = {
        "level": level,
        "reads_needed": 0,
        "writes_needed": 0,
        "timeout_s": 0,
        "ttl_ms": 0,
        "prefix": prefix,
        "after": after,
        "limit": limit,
        "values": False,
        "versions": False,
        "partition": 0,
        "key": b"",
        "at_least": 0,
        "newer_than": 0,
        "keep_ttl": False,
        "idempotency": "",
        "by": 1,
        "min": None,
        "max": None,
        "all": is_all,
    }
    return _hash_msgpack((ascii((request.method, request.path, request.lock_token)), options, request.body))


# -- etcd and other engines --------------------------------------------------------------------------------------------


def engine_steps(steps: Sequence[Step]) -> bytes:
    """Return an older release's request hash for a single-key write or a transaction on an engine such as etcd."""
    return _hash_msgpack([*map(_step_array, steps)])


def engine_batch(steps: Sequence[Step | KvstoreError]) -> bytes:
    """Return an older release's request hash for a batch on an engine such as etcd.

    The hash includes the error of each invalid operation.
    """
    arrays = (
        [step.code, message_of(step), step.fields] if isinstance(step, KvstoreError) else _step_array(step)
        for step in steps
    )
    return _hash_msgpack(["batch", *arrays])


def engine_batch_part() -> bytes:
    """Return the constant that an older release stored as the request hash for each part of a batch.

    On an engine such as etcd, a batch may be committed in several parts, each with its own idempotency record.
    """
    return _hash_msgpack(None)


def engine_prefix_delete(prefix: bytes, after: bytes | None) -> bytes:
    """Return an older release's request hash for one page of a prefix delete on an engine such as etcd."""
    return _hash_msgpack((prefix, after))


def _step_array(step: Step) -> tuple[object, ...]:
    key, edit, location = step
    return key, _edit_array(edit, DEFAULT_VALUE_LIMIT), location


def _edit_array(edit: AtomicOperation, value_limit: int) -> tuple[object, ...]:
    action = None
    if edit.action is not None:
        _, tag, fields = _action(edit.action, value_limit)
        action = tag, *fields.values()
    condition = _CONDITIONS[edit.condition.kind][1], edit.condition.version
    fence = None if edit.fence is None else (edit.fence.lock, edit.fence.number)
    return 4, action, condition, edit.equals, fence, edit.ttl_ms, 0, 0


def _action(action: Action, value_limit: int) -> tuple[str, int, dict[str, object]]:
    """Return the class name, msgpack tag and fields with which an older release encoded an operation, such as a put."""
    if not isinstance(action, (SetAction, GetAction, AddAction, AppendAction, TouchAction)):
        # That release never ran this operation, so any form will do that distinguishes it from all other requests.
        return "Newer", 0, {"fields": fingerprint_fields(action)}
    match action:
        case GetAction():
            return "Get", 1, {}
        case SetAction():
            flags = {"keeps_ttl": action.keeps_ttl, "tells_old": action.returns_old}
            return "Set", 2, {"value": action.value, "content_type": action.content_type, **flags}
        case AddAction():
            return "Add", 3, {"by": action.by, "least": action.minimum, "most": action.maximum}
        case AppendAction():
            return "Append", 4, {"value": action.value, "content_type": action.content_type, "bytes_max": value_limit}
        case TouchAction():
            return "Touch", 5, {}
    assert_never(action)


def _hash_msgpack(content: object) -> bytes:
    return blake2b(msgpack.encode(content), digest_size=16).digest()


# -- the file ----------------------------------------------------------------------------------------------------------


def file_operations(steps: Sequence[Step | KvstoreError], level: str) -> bytes:
    """Return an older release's request hash for a put, a delete or a batch on a file, at a consistency level."""
    return _hash_text(f"[{', '.join(_operation_text(step, level) for step in steps)}]")


def file_transaction(steps: Sequence[Step]) -> bytes:
    """Return an older release's request hash for an atomic operation or a transaction on a file."""
    return _hash_text(f"[{', '.join(_step_texts(steps))}]")


def file_prefix_delete(prefix: bytes, after: bytes | None) -> bytes:
    """Return an older release's request hash for one page of a prefix delete on a file."""
    return _hash_text(f"({prefix!a}, {after!a})")


def _operation_text(step: Step | KvstoreError, level: str) -> str:
    if isinstance(step, KvstoreError):
        return f"{_ERROR_NAMES.get(type(step), 'BadRequest')}({message_of(step)!a})"
    key, edit, _ = step
    if not isinstance(edit.action, GetAction | SetAction):  # No older release has a hash for it.
        return next(_step_texts([step]))
    delivery = f"level=<Level.{level.upper()}: '{level}'>, needed=1, timeout_s=0.0"
    fence = _fence_text(edit.fence)
    if not isinstance(action := edit.action, SetAction):
        return f"ReadRequest(key={key!a}, {delivery}, fence={fence}, at_least=0)"
    return (
        f"WriteRequest(key={key!a}, value={action.value!a}, content_type={action.content_type!a}, {delivery}, "
        f"condition={_condition_text(edit.condition)}, ttl_ms={edit.ttl_ms}, fence={fence}, turn=0)"
    )


def _step_texts(steps: Sequence[Step]) -> Iterator[str]:
    for key, edit, location in steps:
        action = "None"
        if edit.action is not None:
            name, _, fields = _action(edit.action, DEFAULT_VALUE_LIMIT)
            action = f"{name}({', '.join(f'{field}={value!a}' for field, value in fields.items())})"
        yield (
            f"Planned(key={key!a}, edit=Edit(action={action}, condition={_condition_text(edit.condition)}, "
            f"equals={edit.equals!a}, fence={_fence_text(edit.fence)}, ttl_ms={edit.ttl_ms}, turn=0, now_ms=0), "
            f"place={location!a})"
        )


def _condition_text(condition: Condition) -> str:
    name, number = _CONDITIONS[condition.kind]
    return f"Condition(kind=<ConditionKind.{name}: {number}>, version={condition.version})"


def _fence_text(fence: FencingToken | None) -> str:
    return "None" if fence is None else f"Fence(lock={fence.lock!a}, number={fence.number!a})"


def _hash_text(text: str) -> bytes:
    return blake2b(text.encode(), digest_size=16).digest()
