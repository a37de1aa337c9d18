"""Functions that format recorded operations as text, for violation reports in the terminal and in HTML."""

from typing import Any, Final

from msgspec import UNSET

from kvstore.tools.verify.history import Operation, OperationKind, Outcome
from kvstore.tools.verify.verdict import Finding

VALUE_CHARS_MAX: Final = 60
"""The most characters of a value that a violation report shows, so that a table row stays readable."""
COLUMNS: Final = ("process", "operation", "result", "from", "until")
"""The column headings of the table that lists the operations behind a consistency violation."""


def describe_value(value: Any) -> str:
    """Format a value for display: quote a string, write "nothing" for None, and cut the middle out of a long value."""
    if value is None:
        return "nothing"
    text = f"{value!r}" if isinstance(value, str) else str(value)
    if len(text) <= VALUE_CHARS_MAX:
        return text
    half = VALUE_CHARS_MAX // 2 - 2
    return f"{text[:half]} … {text[-half:]}"


def describe_invocation(operation: Operation) -> str:
    """Format an operation's kind and arguments, for example `cas 'a' → 'b'`."""
    parts = [operation.kind]
    if operation.kind == OperationKind.CAS:
        if (expected := operation.expected_version) is not UNSET:
            parts.append("absent" if expected is None else f"version {expected}")
        else:
            parts.append(describe_value(None if operation.expected is UNSET else operation.expected))
        parts.append(f"→ {describe_value(operation.argument)}")
    elif operation.argument is not None:
        parts.append(describe_value(operation.argument))
    names: tuple[str, ...]
    names = ("ttl",) if operation.kind == OperationKind.ACQUIRE else ("lock", "fence", "ttl", "amount", "from", "to")
    if operation.kind.startswith("quorum-"):
        names = ("level", "r", "w", "n", "site", "ttl", "via", "replay", "node")
    elif operation.kind == OperationKind.BOUNDED_READ:
        names = ("max_staleness", "via", "node")
    parts += [f"{name} {operation.extra[name]}" for name in names if name in operation.extra]
    return " ".join(parts)


def describe_completion(operation: Operation) -> str:
    """Format an operation's outcome and result, for example `ok: 'a', version 6c1f`."""
    parts = [] if operation.result is UNSET else [describe_value(operation.result)]
    if operation.version is not UNSET:
        parts.append("no version" if operation.version is None else f"version {operation.version}")
    if operation.kind == OperationKind.ACQUIRE and operation.outcome is Outcome.OK and "fence" in operation.extra:
        parts.append(f"fence {operation.extra['fence']}")
    parts += [flag for flag in ("deferred", "unreplicated") if operation.extra.get(flag)]
    parts += [f"{name} {operation.extra[name]}" for name in ("sum", "age") if name in operation.extra]
    if operation.outcome is Outcome.UNKNOWN and "error" in operation.extra:
        parts.append(str(operation.extra["error"]))
    return f"{operation.outcome}: {', '.join(parts)}" if parts else str(operation.outcome)


def describe_operation(operation: Operation) -> str:
    """Describe an operation's invocation and completion in one sentence, without the final period."""
    invocation = describe_invocation(operation)
    return f"Process {operation.process} invoked {invocation} and got {describe_completion(operation)}"


def table_rows(finding: Finding) -> list[tuple[str, ...]]:
    """Return one table row for each operation behind a consistency violation, with cells in the order of COLUMNS."""
    not_needed = set(finding.details.get("answer_not_needed", ()))
    rows: list[tuple[str, ...]] = []
    for op in finding.operations:
        result = describe_completion(op) + (" (irrelevant to the violation)" if op.invoked in not_needed else "")
        until = "open" if op.end is None else format_time(op.end)
        rows.append((str(op.process), describe_invocation(op), result, format_time(op.start), until))
    return rows


def format_time(seconds: float) -> str:
    """Format a time in seconds. Whole numbers get no decimals, because some formats use line numbers as times."""
    return f"{seconds:.0f}" if seconds == int(seconds) else f"{seconds:.6f}".rstrip("0")
