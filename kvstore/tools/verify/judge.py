"""Every checker that a history gives work to, and what they say together."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from kvstore.tools.verify.checkers import (
    bank,
    convergence,
    counters,
    idempotency,
    locks,
    registers,
    sessions,
    sets,
    votes,
    watches,
)
from kvstore.tools.verify.checkers.registers import Budget
from kvstore.tools.verify.explain.minimal import explain_register
from kvstore.tools.verify.history import History, Kind, Operation
from kvstore.tools.verify.verdict import Judgement, Verdict


def _claims_a_session(operation: Operation) -> bool:
    return "claims" in operation.more


def _of(*kinds: Kind) -> Callable[[Operation], bool]:
    return lambda operation: operation.kind in kinds


CHECKS: Final[Sequence[tuple[Callable[[Operation], bool], Callable[[History], Judgement]]]] = (
    (_of(Kind.ADD, Kind.READ_ALL), sets.check),
    (_of(Kind.INCREMENT, Kind.COUNT), counters.check),
    (_of(Kind.ACQUIRE, Kind.RENEW, Kind.RELEASE, Kind.FENCED_PUT), locks.check),
    (_of(Kind.VOTE, Kind.RESULT), votes.check),
    (_of(Kind.INSPECT), convergence.check),
    (_claims_a_session, sessions.check),
    (_of(Kind.TRANSFER, Kind.AUDIT), bank.check),
    (_of(Kind.REPEAT), idempotency.check),
    (watches.is_of_a_watcher, watches.check),
)
"""The quick checks: (what gives it work, the check). Registers, which take a search, are apart."""


def judge(
    history: History,
    *,
    initial: Any = None,
    budget: Budget | None = None,
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> Judgement:
    """What all checkers say that this history gives work to.

    initial: what keys hold at the beginning; None: they are absent. progress(keys done, keys) is called during the
    search for the order of registers, which may be long; `budget` bounds it.
    """
    parts = []
    if registers.needs_search(history):
        parts += [registers.check(history, initial=initial, budget=budget, progress=progress, explain=explain_register)]
    parts += [check(history) for gives_work, check in CHECKS if any(map(gives_work, history))]
    if not parts:
        reason = "there are no operations" if not len(history) else "there are no operations that promise anything"
        return Judgement("nothing", Verdict.UNDECIDED, notes=(*history.notes, f"{reason}: nothing was judged"))
    verdicts = [part.verdict for part in parts]
    return Judgement(
        check=" + ".join(part.check for part in parts),
        verdict=next((bad for bad in (Verdict.VIOLATED, Verdict.UNDECIDED) if bad in verdicts), Verdict.VALID),
        findings=tuple(finding for part in parts for finding in part.findings),
        undecided=tuple(key for part in parts for key in part.undecided),
        notes=(*history.notes, *(note for part in parts for note in part.notes)),
        operations=sum(part.operations for part in parts),
        keys=sum(part.keys for part in parts),
        parts=tuple(parts),
    )
