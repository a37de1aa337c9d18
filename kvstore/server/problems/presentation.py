"""Adds to each listed problem what the console needs to show it: its start, its main problem and where to mend it.

The node that answers derives these fields, so they also cover the problems that members of older releases report.
"""

import re
from collections.abc import Callable
from typing import Any

from msgspec import to_builtins

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.cluster.model.problems import StoreProblem
from kvstore.server.auth.expiry import notice_ms_of
from kvstore.server.auth.keyring import ROOT, Caller
from kvstore.server.auth.visibility import permitted_ranges
from kvstore.server.problems.availability import Availability
from kvstore.server.problems.collector import ClusterFacts
from kvstore.server.problems.grouping import id_of, main_problems
from kvstore.server.problems.kinds import Kind, kind_of
from kvstore.server.problems.listing import BACKUP_AGE_MS_MAX, last_backup_ms, list_problems
from kvstore.server.problems.members import Overview
from kvstore.server.problems.quotas import ENCLOSING_QUOTA_FULL
from kvstore.server.problems.starts import Sightings, Start


class ProblemPresenter:
    def __init__(self, outage_start: Callable[[str], tuple[int, bool] | None]) -> None:
        """`outage_start` returns the fields of a Start for the name of a member that this node cannot reach."""
        self._outage_start = outage_start
        self._sightings = Sightings()
        self._recorded: ClusterFacts | None = None

    def present(
        self, overview: Overview, facts: ClusterFacts, availability: Availability | None, caller: Caller, now_ms: int
    ) -> list[dict[str, Any]]:
        """Return the field `problems` of GET /v1/cluster."""
        if facts is not self._recorded:  # All callers share the sightings, whatever their tokens cover.
            self._recorded = facts
            self._sightings.record(list_problems(overview, facts, availability, ROOT, now_ms), facts.reports, now_ms)
        problems = list_problems(overview, facts, availability, caller, now_ms)
        main_ids = main_problems(problems)
        described = []
        for problem in problems:
            start = self._known_start(problem, facts) or self._first_sighting(problem, facts, caller, now_ms)
            kind, start_ms = kind_of(problem), min(start.time_ms, now_ms)
            fields = {
                "id": id_of(problem),
                "part_of": main_ids.get(id_of(problem)),
                "detail": _detail(problem),
                "affects_replica": problem.member is not None and (kind is None or kind.affects_replica),
                "since": rfc3339(start_ms),
                "since_is_exact": start.is_exact,
                "lasted_s": (now_ms - start_ms) // 1000,
                "page": kind and kind.page,
                "manual": kind and kind.manual,
            }
            described.append(to_builtins(problem) | {name: each for name, each in fields.items() if each is not None})
        return described

    def _known_start(self, problem: StoreProblem, facts: ClusterFacts) -> Start | None:
        """Return the start of a problem if it is known even though nobody asked for the list at that time."""
        kind = kind_of(problem)
        if kind is Kind.MEMBER_DOWN and problem.member and (outage := self._outage_start(problem.member)):
            return Start(*outage)
        if kind is Kind.BACKUP_OVERDUE:
            return Start(last_backup_ms(facts) + BACKUP_AGE_MS_MAX, is_exact=True)
        if kind in (Kind.TOKEN_EXPIRED, Kind.TOKEN_EXPIRING):
            for token in (each.current for each in facts.tokens if each.current.name == problem.token):
                notice_ms = notice_ms_of(token) if kind is Kind.TOKEN_EXPIRING else 0
                return Start((token.expires_ms or 0) - notice_ms, is_exact=True)
        return None

    def _first_sighting(self, problem: StoreProblem, facts: ClusterFacts, caller: Caller, now_ms: int) -> Start:
        ids = [id_of(problem)]
        if problem == ENCLOSING_QUOTA_FULL:
            shared = (each.prefix for each in facts.quotas if permitted_ranges(caller.permissions, each.prefix))
            ids = [id_of(Kind.QUOTA_FULL.problem("", prefix=prefix)) for prefix in shared]
        return min(self._sightings.starts_of(ids), default=Start(now_ms, is_exact=False))


def _detail(problem: StoreProblem) -> str:
    """Return the cause as a sentence that follows a heading with the title and the member."""
    kind = kind_of(problem)
    opening = kind.opening.format(title=problem.title, member=problem.member) if kind else ""
    text = problem.cause.removeprefix(opening)
    names = tuple(f"{name} " for name in (problem.member, problem.token) if name)
    if text != problem.cause and not text.startswith(names):
        text = text[:1].upper() + text[1:]
    if problem.token:  # Other causes can quote a key that looks like a time.
        text = re.sub(r"(\d{4}-\d\d-\d\d)T(\d\d:\d\d:\d\d)Z", r"\1 \2 UTC", text)
    return f"{text.rstrip('.')}."
