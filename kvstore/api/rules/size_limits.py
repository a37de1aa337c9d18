"""Checks the size limits of batches and transactions, in the same way for a cluster, a file and an engine such as etcd.

The limits count the bytes of the values, not the bytes of their JSON or base64 encoding.
"""

from collections.abc import Callable, Iterable

from kvstore.api import limits
from kvstore.api.operations import returns_stored_value, spec_of_action
from kvstore.cluster.model.operations import (
    AppendAction,
    AtomicOperation,
    InvalidValue,
    OperationFailed,
    PatchAction,
    size_after,
)
from kvstore.cluster.model.patches import DOCUMENT_BYTES_MAX
from kvstore.errors import TooLarge

_EXCEEDED = {
    "stored": (  # No node checks this limit, but a stored idempotency record can hold this failure.
        32 << 20,
        "Transaction too large: its keys hold more than {:,} bytes of values together. Nothing was written. "
        "Split it into transactions with fewer keys.",
    ),
    "read": (
        limits.BATCH_BYTES_MAX,
        "Transaction too large: it would return more than {:,} bytes of values. Nothing was written. "
        "Read fewer values at once.",
    ),
    "appended": (
        limits.TRANSACTION_APPENDED_BYTES_MAX,
        "Transaction too large: its appends would copy more than {:,} bytes, because each append copies the whole "
        "value. Nothing was written. Combine the appends to each key into one.",
    ),
    "patched": (
        limits.BATCH_BYTES_MAX,
        "Transaction too large: its patches would decode more than {:,} bytes, because each patch decodes the whole "
        "document. Nothing was written. Combine the patches of each key, or split the transaction.",
    ),
    "document": (
        DOCUMENT_BYTES_MAX,
        "Value too large: a document of more than {:,} bytes cannot be patched. Nothing was written.",
    ),
}
"""The limit and the error message for each byte total that check_transaction() computes, and for one document.

The names of the totals are sent between nodes, so they must not change.
"""


def check_sent(size: int) -> None:
    """Raise TooLarge if `size`, the total size of the values in a batch or a transaction, exceeds the limit."""
    if size > (limit := limits.BATCH_BYTES_MAX):
        detail = (
            f"Request too large: a batch or a transaction can contain at most {limit:,} bytes of values, but this one "
            f"has {size:,}. Nothing was done."
        )
        raise TooLarge(detail, limit=limit)


def bytes_sent(operations: Iterable[AtomicOperation]) -> int:
    """Return the total size of the values that the operations write, append or compare with."""
    return sum(
        len(getattr(operation.action, "value", None) or b"") + len(operation.equals or b"") for operation in operations
    )


def check_transaction(
    operations: Iterable[tuple[bytes, AtomicOperation]], stored_size: Callable[[bytes], int]
) -> OperationFailed | int:
    """Check the size limits of a transaction before it runs.

    Return a failure for the first operation that exceeds a limit. Otherwise return the total size of the values that
    the transaction will return. `stored_size(key)` returns the size of a key's current value, and is not called again
    once a limit is exceeded.
    """
    sizes: dict[bytes, int] = {}
    used = {"read": 0, "appended": 0, "patched": 0}
    for index, (key, operation) in enumerate(operations):
        before = sizes[key] if key in sizes else stored_size(key)
        sizes[key] = size_after(operation.action, before)
        if returns_stored_value(operation):
            name, size = "read", before
        elif isinstance(operation.action, AppendAction):
            name, size = "appended", sizes[key]
        elif isinstance(operation.action, PatchAction):
            name, size = "patched", min(before, DOCUMENT_BYTES_MAX)
        else:
            continue
        used[name] += size
        if used[name] > _EXCEEDED[name][0]:
            return OperationFailed(index, InvalidValue("too-large", None, name))
    return used["read"]


def too_large_error(operation: AtomicOperation, reason: InvalidValue) -> TooLarge:
    """Return the error for an operation or a transaction that exceeded a size limit.

    If check_transaction() found the failure, `reason.number` holds the name of the limit.
    """
    if reason.number is None and isinstance(operation.action, AppendAction | PatchAction):
        limit, name = operation.action.bytes_max, spec_of_action(operation.action).name
        detail = f"Value too large: after the {name}, the value would have more than {{:,}} bytes. Nothing was written."
    else:
        limit, detail = _EXCEEDED.get(reason.number or "read", _EXCEEDED["read"])
    return TooLarge(detail.format(limit), limit=limit)
