"""Rendering of consistency violations as an HTML timeline, with one row per client and one bar per operation.

This module prepares the data, and timeline.html has the styles and the script that draws it. The page is a single file
that loads no other resources.
"""

import json
from collections.abc import Iterable, Sequence
from html import escape
from importlib import resources
from string import Template
from typing import Any, Final

from kvstore.tools.verify.checkers.registers import UNEXPLAINED
from kvstore.tools.verify.describe import (
    COLUMNS,
    describe_completion,
    describe_invocation,
    describe_operation,
    format_time,
    table_rows,
)
from kvstore.tools.verify.history import Operation, OperationKind, Outcome, group_by
from kvstore.tools.verify.verdict import CheckResult, Finding

FINDINGS_MAX: Final = 20
"""The most consistency violations that one HTML timeline shows."""
CONTEXT_MAX: Final = 150
"""The most other operations on the same key that the HTML timeline draws around a violation, for context."""
LABEL_CHARS_MAX: Final = 30
"""The longest label of an operation in the HTML timeline.

Longer ones are cut, because a label widens its bar.
"""
_LABELED_WITH_RESULT: Final = (
    OperationKind.READ,
    OperationKind.WEAK_READ,
    OperationKind.READ_ALL,
    OperationKind.READ_DOCUMENT,
    OperationKind.COUNT,
    OperationKind.RESULT,
    OperationKind.VOTE,
    OperationKind.INSPECT,
    OperationKind.ACQUIRE,
)
"""The kinds of operation, such as reads, whose label in the HTML timeline shows the result of a success too."""


class _Page(Template):
    delimiter = "§"  # The default delimiter, $, also occurs in the page's JavaScript.


def render_timeline(operations: Iterable[Operation], result: CheckResult, source: str = "") -> str:
    """Return an HTML page that draws the consistency violations in `result` on a timeline.

    `operations` is the whole history, from which concurrent operations are drawn for context.
    """
    findings = [finding for finding in result.findings if UNEXPLAINED not in finding.details][:FINDINGS_MAX]
    keys = {finding.key for finding in findings}
    by_key = group_by((op for op in operations if op.key in keys), lambda op: op.key)
    drawn = json.dumps([_finding_data(finding, by_key.get(finding.key, ())) for finding in findings], default=str)
    hidden = len(result.findings) - len(findings)
    where = f" in <code>{escape(source)}</code>" if source else ""
    summary = f"{_count(result.operations, 'operation')} on {_count(result.keys, 'key')}: {result.check}."
    return _Page(resources.files(__package__).joinpath("timeline.html").read_text("utf-8")).substitute(
        verdict=result.verdict,
        found=_count(len(result.findings), "finding") + where,
        summary=escape(summary),
        findings=drawn.replace("<", "\\u003c"),  # Keys and values must not be able to close the <script> element.
        more=f"{_count(hidden, 'further finding')} not drawn." if hidden else "",
    )


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _finding_data(finding: Finding, key_operations: Sequence[Operation]) -> dict[str, Any]:
    """Return the JSON data from which the HTML timeline draws one violation and the operations around it."""
    numbers = {operation.invoked: number for number, operation in enumerate(finding.operations, 1)}
    calls = {op.invoked: op for op in (*_context_operations(finding, key_operations), *finding.operations)}
    by_process = sorted(calls.values(), key=lambda op: (str(op.process).zfill(12), op.invoked))
    return {
        "check": finding.check,
        "key": finding.key,
        "message": finding.message,
        "operations": [_bar_data(operation, numbers.get(operation.invoked)) for operation in by_process],
        "columns": COLUMNS,
        "rows": [[op.invoked, *row] for op, row in zip(finding.operations, table_rows(finding), strict=True)],
    }


def _context_operations(finding: Finding, key_operations: Sequence[Operation]) -> list[Operation]:
    """Return the operations on the same key that ran during a violation, which the timeline draws for context."""
    if not finding.operations:
        return list(key_operations[-CONTEXT_MAX:])
    first = min(operation.invoked for operation in finding.operations)
    last = max(operation.completed or operation.invoked for operation in finding.operations)
    concurrent = [op for op in key_operations if op.invoked < last and (op.completed is None or op.completed > first)]
    return concurrent[-CONTEXT_MAX:]


def _bar_data(operation: Operation, number: int | None) -> dict[str, Any]:
    until = "open" if operation.end is None else f"until {format_time(operation.end)}"
    extra = "".join(f" · {name}: {value}" for name, value in operation.extra.items())
    return {
        "process": str(operation.process),
        "number": number,
        "outcome": operation.outcome,
        "invoked": operation.invoked,
        "completed": operation.completed,
        "from": operation.start,
        "until": operation.end,
        "label": _label(operation),
        "description": describe_operation(operation),
        "details": f"from {format_time(operation.start)} {until}{extra}",
    }


def _label(operation: Operation) -> str:
    label = describe_invocation(operation)
    if operation.kind in _LABELED_WITH_RESULT and operation.outcome is Outcome.OK:
        label += f" → {describe_completion(operation).removeprefix('ok: ')}"
    elif operation.outcome is not Outcome.OK:
        label += f" · {describe_completion(operation)}"
    return label if len(label) <= LABEL_CHARS_MAX else label[: LABEL_CHARS_MAX - 1] + "…"
