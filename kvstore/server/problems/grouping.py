"""Identifies problems, and decides which of them are only the effects of another."""

from collections.abc import Sequence

from kvstore.cluster.model.problems import StoreProblem
from kvstore.server.problems.kinds import Kind, kind_of

_SYMPTOMS = (Kind.MEMBER_SICK, Kind.MEMBER_NOT_READY, Kind.MEMBER_SLOW, Kind.LIST_INCOMPLETE)
"""The ways in which a fault of a member shows, beginning with the one that says most about it."""
_EFFECTS_OF_ABSENCE = (Kind.PURGE_BLOCKED, Kind.UNREPLICATED_WRITES, Kind.KEYS_UNDER_REPLICATED)
_OUTAGES = (Kind.NO_QUORUM, Kind.KEYS_WITHOUT_MAJORITY)
"""The kinds that can be the main problem of an outage, beginning with the one that says most about it."""
_EFFECTS_OF_NO_QUORUM = (*_EFFECTS_OF_ABSENCE, *_OUTAGES, Kind.MEMBER_DOWN, Kind.REQUESTS_FAIL, Kind.OUTBOX_FULL)
_NAMED_BY_CAUSE = (Kind.LINK_BROKEN, Kind.WAITING_TO_JOIN, Kind.STOPPABLE_NODE)
"""These kinds can occur several times, and only their cause says which nodes they concern."""


def id_of(problem: StoreProblem) -> str:
    """Return a text that stays the same while the problem lasts, although the figures in its cause change."""
    if kind_of(problem) in _NAMED_BY_CAUSE:
        return f"{problem.kind}:{problem.cause}"
    subjects = (each for each in (problem.member, problem.prefix, problem.token) if each is not None)
    return ":".join((problem.kind, *subjects))


def main_problems(problems: Sequence[StoreProblem]) -> dict[str, str]:
    """Map the id of each effect to the id of its main problem, which is not itself an effect.

    `problems` must be ordered by severity.
    """
    no_quorum = next((each for kind in _OUTAGES for each in problems if kind_of(each) is kind), None)
    down = next((each for each in problems if kind_of(each) is Kind.MEMBER_DOWN), None)
    faults: dict[str | None, StoreProblem] = {}
    for problem in sorted(problems, key=_symptom_rank):
        kind = kind_of(problem)
        if problem.member and kind and (kind.affects_replica or kind in _SYMPTOMS):
            faults.setdefault(problem.member, problem)

    def main_of(problem: StoreProblem) -> StoreProblem:
        kind = kind_of(problem)
        if kind in _SYMPTOMS and (fault := faults.get(problem.member, problem)) is not problem:
            return main_of(fault)
        lacks_majority = kind is Kind.LIST_INCOMPLETE and problem.member is None
        if no_quorum and (kind in _EFFECTS_OF_NO_QUORUM or lacks_majority):
            return no_quorum
        return down if down and (kind in _EFFECTS_OF_ABSENCE or lacks_majority) else problem

    pairs = ((id_of(problem), id_of(main_of(problem))) for problem in problems)
    return {effect: main for effect, main in pairs if effect != main}


def _symptom_rank(problem: StoreProblem) -> int:
    kind = kind_of(problem)
    return _SYMPTOMS.index(kind) if kind in _SYMPTOMS else -1
