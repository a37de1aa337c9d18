"""A violation as a page for a browser: processes as lanes, calls as bars, those that can't be ordered marked.

Here is what the page shows; timeline.html has its looks, and draws it. One file that loads nothing.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from html import escape
from importlib import resources
from string import Template
from typing import Any, Final

from kvstore.tools.verify.checkers.registers import ONLY_NAMED
from kvstore.tools.verify.history import Kind, Operation, Outcome
from kvstore.tools.verify.verdict import COLUMNS, Finding, Judgement, answered, asked, moment, rows_of, told

FINDINGS_MAX: Final = 20
CONTEXT_MAX: Final = 150
"""Other calls on the key that are drawn beside those that matter."""
LABEL_SIGNS_MAX: Final = 30
_ANSWER_FIRST: Final = frozenset(
    (Kind.READ, Kind.WEAK_READ, Kind.READ_ALL, Kind.COUNT, Kind.RESULT, Kind.VOTE, Kind.INSPECT, Kind.ACQUIRE)
)


class _Page(Template):
    delimiter = "§"  # $ is JavaScript's, too


def timeline(operations: Iterable[Operation], judgement: Judgement, source: str = "") -> str:
    """The page for the judgement's findings. `operations`: all of the history, for what happened beside."""
    findings = [finding for finding in judgement.findings if ONLY_NAMED not in finding.details][:FINDINGS_MAX]
    by_key: dict[str, list[Operation]] = {finding.key: [] for finding in findings}
    for operation in operations:
        if operation.key in by_key:
            by_key[operation.key].append(operation)
    drawn = json.dumps([_drawn(finding, by_key[finding.key]) for finding in findings], default=str)
    hidden = len(judgement.findings) - len(findings)
    where = f" in <code>{escape(source)}</code>" if source else ""
    judged = f"{_count(judgement.operations, 'operation')} on {_count(judgement.keys, 'key')}: {judgement.check}."
    return _Page(resources.files(__package__).joinpath("timeline.html").read_text("utf-8")).substitute(
        verdict=judgement.verdict,
        found=_count(len(judgement.findings), "finding") + where,
        judged=escape(judged),
        findings=drawn.replace("<", "\\u003c"),  # nothing in it can end the element that it stands in
        more=f"{_count(hidden, 'further finding')} not drawn." if hidden else "",
    )


def _count(number: int, what: str) -> str:
    return f"{number:,} {what}{'' if number == 1 else 's'}"


def _drawn(finding: Finding, of_key: Sequence[Operation]) -> dict[str, Any]:
    """The finding, its operations by number, and what happened around them."""
    numbers = {operation.invoked: number for number, operation in enumerate(finding.operations, 1)}
    calls = {op.invoked: op for op in (*_around(finding, of_key), *finding.operations)}
    by_process = sorted(calls.values(), key=lambda op: (str(op.process).zfill(12), op.invoked))
    return {
        "check": finding.check,
        "key": finding.key,
        "what": finding.what,
        "calls": [_call(operation, numbers.get(operation.invoked)) for operation in by_process],
        "columns": COLUMNS,
        "rows": [
            [operation.invoked, *row] for operation, row in zip(finding.operations, rows_of(finding), strict=True)
        ],
    }


def _around(finding: Finding, of_key: Sequence[Operation]) -> list[Operation]:
    """What else happened to the key from the first of the finding's operations to the last answer among them."""
    if not finding.operations:
        return list(of_key[-CONTEXT_MAX:])
    first = min(operation.invoked for operation in finding.operations)
    last = max(operation.completed or operation.invoked for operation in finding.operations)
    beside = [op for op in of_key if op.invoked < last and (op.completed is None or op.completed > first)]
    return beside[-CONTEXT_MAX:]


def _call(operation: Operation, number: int | None) -> dict[str, Any]:
    until = "open" if operation.end is None else f"until {moment(operation.end)}"
    more = "".join(f" · {name}: {value}" for name, value in operation.more.items())
    return {
        "process": str(operation.process),
        "number": number,
        "outcome": operation.outcome,
        "invoked": operation.invoked,
        "completed": operation.completed,
        "from": operation.start,
        "until": operation.end,
        "label": _label(operation),
        "told": told(operation),
        "where": f"from {moment(operation.start)} {until}{more}",
    }


def _label(operation: Operation) -> str:
    words = asked(operation)
    if operation.kind in _ANSWER_FIRST and operation.outcome is Outcome.OK:
        words += f" → {answered(operation).removeprefix('ok: ')}"
    elif operation.outcome is not Outcome.OK:
        words += f" · {answered(operation)}"
    return words if len(words) <= LABEL_SIGNS_MAX else words[: LABEL_SIGNS_MAX - 1] + "…"
