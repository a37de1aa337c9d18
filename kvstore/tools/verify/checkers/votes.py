"""Does each vote have one winner, whom somebody proposed, and for ever?"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from kvstore.tools.verify.history import History, Kind, Operation, Outcome, in_order
from kvstore.tools.verify.verdict import Finding, Judgement, judgement_of

NAME: Final = "vote"


def check(history: History) -> Judgement:
    """Judges every vote of the history."""
    votes = history.by_key(Kind.VOTE, Kind.RESULT)
    findings: list[Finding] = []
    told = 0
    for name, operations in votes.items():
        answers = [op for op in operations if op.outcome is Outcome.OK]
        told += len(answers)
        findings += _findings(name, operations, answers)
    notes = () if told or not votes else ("no vote was ever answered",)
    undecided = () if told else tuple(votes)
    return judgement_of(NAME, findings, votes.values(), undecided=undecided, notes=notes)


def _findings(name: str, operations: Sequence[Operation], answers: Sequence[Operation]) -> Iterable[Finding]:
    first: dict[Any, Operation] = {}
    for answer in sorted(answers, key=lambda op: op.completed or 0):
        if isinstance(answer.result, str | int):
            first.setdefault(answer.result, answer)
    if len(first) > 1:
        winners = " and ".join(map(repr, first))
        shown = in_order(first.values())
        yield Finding(NAME, name, f"Vote {name!r} has more than one winner: {winners}.", shown)
    for winner, answer in first.items():
        ended = answer.completed or 0
        proposals = [op for op in operations if op.kind == Kind.VOTE and op.argument == winner and op.invoked < ended]
        if not any(op.may_be_done for op in proposals):
            what = f"Vote {name!r} was won by {winner!r}, whom nobody had proposed"
            what += ", or whose proposal is proved to have failed." if proposals else "."
            yield Finding(NAME, name, what, (*proposals, answer))
    if first:
        decided = next(iter(first.values()))
        for answer in answers:
            if answer.result is None and answer.invoked > (decided.completed or 0):
                what = f"Vote {name!r} was decided, and later it was not."
                yield Finding(NAME, name, what, (decided, answer))
                break
