"""The vote checker, which tests that each vote has one winner, that a client proposed it, and that it never changes."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from kvstore.tools.verify.history import History, Operation, OperationKind, sort_by_invocation
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "vote"


def check(history: History) -> CheckResult:
    """Check the proposals and results of every vote in the history."""
    votes = history.by_key(OperationKind.VOTE, OperationKind.RESULT)
    findings = [finding for name, operations in votes.items() for finding in _findings(name, operations)]
    has_response = any(op.is_ok for operations in votes.values() for op in operations)
    notes = () if has_response or not votes else ("no vote request succeeded",)
    undecided = () if has_response else tuple(votes)
    return make_result(NAME, findings, votes.values(), undecided=undecided, notes=notes)


def _findings(name: str, operations: Sequence[Operation]) -> Iterable[Finding]:
    responses = [op for op in operations if op.is_ok]
    first: dict[Any, Operation] = {}
    for response in sorted(responses, key=lambda op: op.completed or 0):
        if isinstance(response.result, str | int):
            first.setdefault(response.result, response)
    if len(first) > 1:
        winners = " and ".join(map(repr, first))
        shown = sort_by_invocation(first.values())
        yield Finding(NAME, name, f"Vote {name!r} has more than one winner: {winners}.", shown)
    for winner, response in first.items():
        ended = response.completed or 0
        proposals = [
            op for op in operations if op.kind == OperationKind.VOTE and op.argument == winner and op.invoked < ended
        ]
        if not any(op.may_have_applied for op in proposals):
            message = f"Vote {name!r} was won by {winner!r}, "
            message += "whose proposal was reported as failed." if proposals else "which no client had proposed."
            yield Finding(NAME, name, message, (*proposals, response))
    if first:
        decided = next(iter(first.values()))
        for response in responses:
            if response.result is None and response.invoked > (decided.completed or 0):
                message = f"Vote {name!r} had a winner, but a later read reported no winner."
                yield Finding(NAME, name, message, (decided, response))
                break
