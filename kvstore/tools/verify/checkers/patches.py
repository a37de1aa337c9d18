"""Checks that a document equals all its puts, deletes and patches, applied in the order of time.

A history cannot give the exact order, so each field is checked alone. Its final value must come from a write that no
acknowledged write of that field has certainly followed. The documents have no nested objects.
"""

from collections.abc import Iterator
from typing import Any, Final

from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "patches"
ORDERED_S: Final = 1.05
"""Of two writes that are this far apart, the later one wins if the clocks agree."""
WRITES: Final = (OperationKind.PATCH, OperationKind.REPLACE)


def check(history: History) -> CheckResult:
    writes = history.by_key(*WRITES)
    reads = [read for read in history.of_kinds(OperationKind.READ_DOCUMENT) if read.is_ok]
    findings = [finding for read in reads for finding in _wrong_fields(writes.get(read.key, []), read)]
    return make_result(NAME, findings, writes.values())


def _wrong_fields(writes: list[Operation], read: Operation) -> Iterator[Finding]:
    """`read` must have begun after the delivery of all writes."""
    document: dict[str, Any] = read.result or {}
    writes = [write for write in writes if write.outcome in (Outcome.OK, Outcome.UNKNOWN)]
    for field in sorted({*document, *(field for write in writes for field in write.argument or ())}):
        found = document.get(field)
        own = [write for write in writes if write.kind == OperationKind.REPLACE or field in write.argument]
        sources = [write for write in own if (write.argument or {}).get(field) == found]
        acknowledged = [write for write in own if write.is_ok]
        if found is None and not acknowledged:
            continue
        overwrites = [next((write for write in acknowledged if _is_later(write, each)), None) for each in sources]
        if None in overwrites:
            continue
        later = overwrites[-1] if overwrites else acknowledged[-1] if found is None else None
        cause = "no write has given it that value" if later is None else "a later acknowledged write has changed it"
        message = f"The field {field!r} of {read.key!r} is {'missing' if found is None else repr(found)}, but {cause}."
        yield Finding(NAME, read.key, message, (*sources[-1:], *filter(None, [later]), read))


def _is_later(write: Operation, other: Operation) -> bool:
    """Return True if the store must order `write` after `other`. A node orders its writes after its weak patches."""
    if other.end is None or other.completed is None or other.completed > write.invoked:
        return False
    is_same_node = "node" in other.extra and other.extra["node"] == write.extra.get("node")
    if is_same_node and other.kind == OperationKind.PATCH and "outbox" in other.extra:
        return True
    return write.extra.get("clocks_agree") is True and other.end + ORDERED_S < write.start
