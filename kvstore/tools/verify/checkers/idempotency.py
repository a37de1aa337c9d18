"""Is a request that comes again, under the same idempotency key, told what it was told first?

That it changes nothing more is for the checker of what it changes: all tries of it are one call there.
"""

from __future__ import annotations

from typing import Final

from kvstore.tools.verify.history import History, Kind, Operation, Outcome
from kvstore.tools.verify.verdict import Finding, Judgement, answered, judgement_of

NAME: Final = "repeat"


def check(history: History) -> Judgement:
    """Judges the tries of every request."""
    keys = history.by_key(Kind.REPEAT)
    findings: list[Finding] = []
    for key, tries in keys.items():
        firsts: dict[str, Operation] = {}
        for one in (op for op in tries if op.outcome in (Outcome.OK, Outcome.CONFLICT)):
            first = firsts.setdefault(one.argument, one)
            if (one.outcome, one.result, one.version) != (first.outcome, first.result, first.version):
                what = f"Request {one.argument!r} got two answers: {answered(first)}, and {answered(one)}."
                findings.append(Finding(NAME, key, what, (first, one)))
    return judgement_of(NAME, findings, keys.values())
