"""What a checker says: valid, violated or undecided, with what a person needs to see it for themselves, in words."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from typing import Any, Final

import msgspec
from msgspec import UNSET

from kvstore.tools.verify.history import Kind, Operation, Outcome


class Verdict(StrEnum):
    """Three answers. Undecided is no pass: the search ran out of its budget, or there was nothing to judge by."""

    VALID = "valid"
    VIOLATED = "violated"
    UNDECIDED = "undecided"


class Finding(msgspec.Struct, frozen=True):
    """One broken promise."""

    check: str
    """The checker that found it: linearizability, set, counter, lock, fence, bank, and so on."""
    key: str
    what: str
    """One or two sentences: what was promised, and what was seen instead."""
    operations: tuple[Operation, ...] = ()
    """The operations that show it, in order of time: as few as possible."""
    is_minimal: bool = True
    """Whether each of `operations` is needed: False where time ran out while they were made fewer."""
    details: dict[str, Any] = {}
    """Numbers and names for programs: lost elements, bounds, fences."""


class Judgement(msgspec.Struct, frozen=True):
    """What one checker says of a history, or several of them together."""

    check: str
    verdict: Verdict
    findings: tuple[Finding, ...] = ()
    undecided: tuple[str, ...] = ()
    """Keys that were not decided."""
    notes: tuple[str, ...] = ()
    """What a reader should know although nothing is broken: never-read elements, no successful reads."""
    operations: int = 0
    """How many operations were judged."""
    keys: int = 0
    parts: tuple[Judgement, ...] = ()
    """The judgements that this one sums up."""


def judgement_of(
    check: str,
    findings: Iterable[Finding],
    judged: Collection[Sequence[Operation]],
    *,
    keys: int | None = None,
    undecided: Iterable[str] = (),
    notes: Iterable[str] = (),
) -> Judgement:
    """What one checker says: violated if it found anything, undecided where keys are left or there was none.

    judged: the operations of each key. keys: how many are told, if not all of these.
    """
    found = tuple(findings)
    left = tuple(undecided)
    verdict = Verdict.VIOLATED if found else Verdict.UNDECIDED if left or not judged else Verdict.VALID
    return Judgement(check, verdict, found, left, tuple(notes), sum(map(len, judged)), keys or len(judged))


VALUE_SIGNS_MAX: Final = 60
COLUMNS: Final = ("process", "operation", "answer", "from", "until")


def value_of(value: Any) -> str:
    """A value as one reads it: texts in quotes, nothing for an absent key, the middle of a long one left out."""
    if value is None:
        return "nothing"
    text = f"{value!r}" if isinstance(value, str) else str(value)
    if len(text) <= VALUE_SIGNS_MAX:
        return text
    half = VALUE_SIGNS_MAX // 2 - 2
    return f"{text[:half]} … {text[-half:]}"


def asked(operation: Operation) -> str:
    """What the client asked for: `cas 'a' → 'b'`."""
    parts = [operation.kind]
    if operation.kind == Kind.CAS:
        if operation.expected_version is not UNSET:
            expected = operation.expected_version
            parts.append("absent" if expected is None else f"version {expected}")
        else:
            parts.append(value_of(None if operation.expected is UNSET else operation.expected))
        parts.append(f"→ {value_of(operation.argument)}")
    elif operation.argument is not None:
        parts.append(value_of(operation.argument))
    asks = ("ttl",) if operation.kind == Kind.ACQUIRE else ("lock", "fence", "ttl", "amount", "from", "to")
    parts += [f"{name} {operation.more[name]}" for name in asks if name in operation.more]
    return " ".join(parts)


def answered(operation: Operation) -> str:
    """What it was told: `ok: 'a', version 6c1f`."""
    said = [] if operation.result is UNSET else [value_of(operation.result)]
    if operation.version is not UNSET:
        said.append("no version" if operation.version is None else f"version {operation.version}")
    if operation.kind == Kind.ACQUIRE and operation.outcome is Outcome.OK and "fence" in operation.more:
        said.append(f"fence {operation.more['fence']}")
    if "sum" in operation.more:
        said.append(f"sum {operation.more['sum']}")
    if operation.outcome is Outcome.UNKNOWN and "error" in operation.more:
        said.append(str(operation.more["error"]))
    return f"{operation.outcome}: {', '.join(said)}" if said else str(operation.outcome)


def told(operation: Operation) -> str:
    """Both, as one sentence without its full stop."""
    return f"Process {operation.process} asked for {asked(operation)} and was told {answered(operation)}"


def rows_of(finding: Finding) -> list[tuple[str, ...]]:
    """The operations of a finding as rows of COLUMNS, in order of time."""
    not_needed = set(finding.details.get("answer_not_needed", ()))
    return [
        (
            str(operation.process),
            asked(operation),
            answered(operation) + (" (not needed here)" if operation.invoked in not_needed else ""),
            moment(operation.start),
            "open" if operation.end is None else moment(operation.end),
        )
        for operation in finding.operations
    ]


def moment(seconds: float) -> str:
    """Seconds since the history began; line numbers, where there are no times, without decimals."""
    return f"{seconds:.0f}" if seconds == int(seconds) else f"{seconds:.6f}".rstrip("0")
