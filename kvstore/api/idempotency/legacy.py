"""The unversioned fingerprint recipes of the first release that had idempotency keys. Do not change their output.

That release hashed the msgpack or repr() form of its internal objects. This module spells those forms out as literals,
so that renaming a class or adding a field cannot change them. tests/storage/formats pins samples from that release.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

from msgspec import msgpack

from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, GetAction, SetAction, TouchAction
from kvstore.cluster.model.requests import Condition, ConditionKind, FencingToken, ReadRequest, WriteRequest
from kvstore.errors import BadFence, KvstoreError, NeedsStrong, TooLarge

LEVELS = ("strong", "weak", "eventual")
DEFAULT_VALUE_LIMIT = 1 << 20
_USUAL_VALUE_LIMITS = (
    DEFAULT_VALUE_LIMIT,
    *(mebibytes << 20 for mebibytes in range(2, 17)),
    *(1 << power for power in range(19, -1, -1)),
    *(count * unit for unit in (10**6, 10**5, 10**4, 10**3, 100, 10, 1) for count in range(1, 17)),
    *(count * unit << 10 for unit in (100, 10, 1) for count in range(1, 17)),
    *(halves << 19 for halves in range(3, 32, 2)),
)
"""The values of --value-bytes-max that are tried for a record of an append, the most likely first."""
_HASHED_BYTES_MAX = 64 << 20
"""Bounds the processor time that trying those limits takes for a large request."""

_CONDITIONS = {
    ConditionKind.ALWAYS: ("ALWAYS", 0),
    ConditionKind.IF_VERSION: ("IF_VERSION", 1),
    ConditionKind.IF_EXISTS: ("IF_EXISTS", 2),
    ConditionKind.IF_ABSENT: ("IF_ABSENT", 3),
}
_ERROR_NAMES: dict[type, str] = {TooLarge: "TooLarge", BadFence: "BadFence", NeedsStrong: "NeedsStrong"}

Preconditions = tuple[frozenset[int] | str | None, int | None, frozenset[int] | str | None]
"""If-Match, If-Unmodified-Since and If-None-Match, for a request whose headers are more than one simple condition."""
Step = tuple[bytes, AtomicOperation, Mapping[str, Any]]
"""A key, its edit, and the fields that locate the step in an error."""


class HttpRequest(NamedTuple):
    """A batch, prefix delete, lock, election or vote request, without its delivery options."""

    method: str
    path: str
    lock_token: str | None
    page: tuple[str, str, int, bool] | None
    """The parameters `prefix`, `after`, `limit` and `all` of a prefix delete."""
    body: bytes


# -- the cluster -------------------------------------------------------------------------------------------------------


def cluster_write(key: bytes, edit: AtomicOperation, preconditions: Preconditions | None, value_limit: int) -> bytes:
    """Fingerprint a single-key write as a node with this value limit did."""
    text = "None"
    if preconditions is not None:
        text = "Preconditions(match={!r}, unmodified_since_s={!r}, none_match={!r}, modified_since_s=None)"
        text = text.format(*preconditions)
    return _hash_msgpack((key, _edit_array(edit, value_limit), text))


def cluster_transaction(edits: Sequence[tuple[bytes, AtomicOperation]], value_limit: int) -> bytes:
    """Fingerprint a transaction as a node with this value limit did."""
    return _hash_msgpack([(key, _edit_array(edit, value_limit)) for key, edit in edits])


def value_limits(edits: Sequence[tuple[bytes, AtomicOperation]]) -> Sequence[int]:
    """Return the value limits to try. The list is empty if there is no append, because only appends hashed it."""
    if not any(isinstance(edit.action, AppendAction) for _, edit in edits):
        return ()
    size = sum(1024 + len(key) + len(edit.equals or getattr(edit.action, "value", None) or b"") for key, edit in edits)
    return _USUAL_VALUE_LIMITS[: max(1, _HASHED_BYTES_MAX // size)]


def cluster_request(request: HttpRequest, level: str) -> bytes:
    """Fingerprint a request that is not atomic. level is the request's, or else the node's default."""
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
    """Fingerprint a single-key write or a transaction."""
    return _hash_msgpack([*map(_step_array, steps)])


def engine_batch(steps: Sequence[Step | KvstoreError]) -> bytes:
    """Fingerprint a batch. An operation that failed validation was hashed with the text of its error."""
    arrays = (
        [one.code, one.detail, one.fields] if isinstance(one, KvstoreError) else _step_array(one) for one in steps
    )
    return _hash_msgpack(["batch", *arrays])


def engine_batch_part() -> bytes:
    """Return the constant that stood in the record of each commit of a batch."""
    return _hash_msgpack(None)


def engine_prefix_delete(prefix: bytes, after: bytes | None) -> bytes:
    """Fingerprint one page of a prefix delete."""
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


def _action(
    action: GetAction | SetAction | AddAction | AppendAction | TouchAction, value_limit: int
) -> tuple[str, int, dict[str, object]]:
    """Return the class name, the msgpack tag and the fields that the action had."""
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


def _hash_msgpack(content: object) -> bytes:
    return blake2b(msgpack.encode(content), digest_size=16).digest()


# -- the file ----------------------------------------------------------------------------------------------------------


def file_operations(steps: Sequence[WriteRequest | ReadRequest | KvstoreError], level: str) -> bytes:
    """Fingerprint a put, a delete or a batch that was made at this consistency level."""
    return _hash_text(f"[{', '.join(_operation_text(step, level) for step in steps)}]")


def file_transaction(steps: Sequence[Step]) -> bytes:
    """Fingerprint an edit or a transaction."""
    return _hash_text(f"[{', '.join(_step_texts(steps))}]")


def file_prefix_delete(prefix: bytes, after: bytes | None) -> bytes:
    """Fingerprint one page of a prefix delete."""
    return _hash_text(f"({prefix!a}, {after!a})")


def _operation_text(step: WriteRequest | ReadRequest | KvstoreError, level: str) -> str:
    if isinstance(step, KvstoreError):
        return f"{_ERROR_NAMES.get(type(step), 'BadRequest')}({step.detail!a})"
    delivery = f"level=<Level.{level.upper()}: '{level}'>, needed=1, timeout_s=0.0"
    fence = _fence_text(step.fence)
    if isinstance(step, ReadRequest):
        return f"ReadRequest(key={step.key!a}, {delivery}, fence={fence}, at_least=0)"
    return (
        f"WriteRequest(key={step.key!a}, value={step.value!a}, content_type={step.content_type!a}, {delivery}, "
        f"condition={_condition_text(step.condition)}, ttl_ms={step.ttl_ms}, fence={fence}, turn=0)"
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
