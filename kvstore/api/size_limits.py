"""The size limits of batches and transactions. A cluster, a file and etcd share these checks.

All of them count the bytes of values, whatever encoding carries them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvstore.api import limits
from kvstore.cluster.model.operations import (
    AppendAction,
    AtomicOperation,
    GetAction,
    InvalidValue,
    OperationFailed,
    SetAction,
)
from kvstore.errors import TooLarge

_EXCEEDED = {
    "stored": (
        limits.TRANSACTION_STORED_BYTES_MAX,
        "The keys of this transaction hold more than {:,} bytes of values together; nothing was written. "
        "Split it into transactions with fewer keys.",
    ),
    "read": (
        limits.BATCH_BYTES_MAX,
        "This transaction would return more than {:,} bytes of values; nothing was written. Read fewer values at once.",
    ),
    "appended": (
        limits.TRANSACTION_APPENDED_BYTES_MAX,
        "Each append copies its whole value, and those of this transaction would copy more than {:,} bytes; nothing "
        "was written. Combine the appends to each key into one.",
    ),
}


def check_sent(size: int) -> None:
    """Raise TooLarge if the values that a batch or a transaction contains have too many bytes together."""
    if size > (limit := limits.BATCH_BYTES_MAX):
        detail = f"A batch or a transaction has {limit:,} bytes of values at most, not {size:,}; nothing was done."
        raise TooLarge(detail, limit=limit)


def bytes_sent(operations: Iterable[AtomicOperation]) -> int:
    """Return the size of the values that these edits write, append or compare with."""
    return sum(
        len(getattr(operation.action, "value", None) or b"") + len(operation.equals or b"") for operation in operations
    )


def check_transaction(
    operations: Iterable[tuple[bytes, AtomicOperation]], stored_size: Callable[[bytes], int]
) -> OperationFailed | int:
    """Return the first edit that exceeds a limit, or else the bytes of values that the transaction returns.

    stored_size(key) is the size of the key's current value. It is not called again once a limit is exceeded.
    """
    sizes: dict[bytes, int] = {}
    used = dict.fromkeys(_EXCEEDED, 0)
    for index, (key, operation) in enumerate(operations):
        if key not in sizes:
            sizes[key] = stored_size(key)
            used["stored"] += sizes[key]
        match operation.action:
            case GetAction():
                used["read"] += sizes[key]
            case SetAction(value, returns_old=returns_old):
                used["read"] += sizes[key] if returns_old else 0
                sizes[key] = len(value or b"")
            case AppendAction(more, _, bytes_max):
                sizes[key] = min(sizes[key] + len(more), bytes_max)
                used["appended"] += sizes[key]
        for name, (limit, _) in _EXCEEDED.items():
            if used[name] > limit:
                return OperationFailed(index, InvalidValue("too-large", None, name))
    return used["read"]


def too_large_error(operation: AtomicOperation, reason: InvalidValue) -> TooLarge:
    """Describe a too-large failure. Where check_transaction found it, `why.number` is the name of the limit."""
    if reason.number is None and isinstance(operation.action, AppendAction):
        limit = operation.action.bytes_max
        detail = "The value would have more than {:,} bytes; nothing was written."
    else:
        limit, detail = _EXCEEDED.get(reason.number or "read", _EXCEEDED["read"])
    return TooLarge(detail.format(limit), limit=limit)
