"""Builds the list of problems for one caller, without the keys, prefixes and tokens that its token does not cover."""

from collections.abc import Iterator

from msgspec.structs import replace

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.cluster.model.problems import StoreProblem
from kvstore.server.auth.expiry import needs_renewal
from kvstore.server.auth.keyring import Caller
from kvstore.server.auth.permissions import PermissionSet
from kvstore.server.auth.visibility import KEY_PERMISSIONS, may_see_prefix, may_see_token, permitted_ranges
from kvstore.server.problems import members
from kvstore.server.problems.availability import Availability, availability_problems
from kvstore.server.problems.blocked_prefixes import blocked_prefix_problems
from kvstore.server.problems.collector import ClusterFacts
from kvstore.server.problems.kinds import STORE_PROMOTED, Kind, by_severity
from kvstore.server.problems.quotas import ENCLOSING_QUOTA_FULL, quota_problems
from kvstore.server.problems.tokens import expiry_problems, old_secret_problem

HOUR_MS = 3_600_000
BACKUP_AGE_MS_MAX = 26 * HOUR_MS
"""The threshold of the alert KvstoreBackupIsOld."""
ERROR_SHARE_MAX = 0.01
"""The threshold of the alert KvstoreRequestsFail."""
ERRORS_MIN = 10
"""The statistics cover only ten seconds, in which a few errors show no lasting problem."""
NAMED_KEYS_MAX = 3
"""More keys would make the description too long to read."""
SPLIT_ADVICE = "A member that runs in the other cluster counts as down, so first keep only one of the two."
_CAUSED_BY_SPLIT = (Kind.MEMBER_DOWN.label, Kind.NO_QUORUM.label, Kind.KEYS_WITHOUT_MAJORITY.label)
_CAUSED_BY_START = (Kind.MEMBER_DOWN.label, Kind.MEMBER_NOT_READY.label, Kind.LIST_INCOMPLETE.label)


def list_problems(
    overview: members.Overview, facts: ClusterFacts, availability: Availability | None, caller: Caller, now_ms: int
) -> list[StoreProblem]:
    """`availability` is None on a node that is not a member."""
    if overview.get("removed"):  # The members no longer talk to this node, so all else that it knows is out of date.
        return [members.node_removed(overview["node"])]
    problems = by_severity(
        (
            *members.cluster_problems(overview, facts.reports),
            *_member_problems(overview, facts),
            *(availability_problems(availability) if availability else ()),
            *(blocked_prefix_problems(availability, caller.permissions) if availability else ()),
            *_performance_problems(overview, facts),
            *_quota_problems(facts, caller.permissions),
            *_dropped_changes(facts, caller.permissions),
            *_expiring_tokens(facts, caller, now_ms),
            *_old_secrets(facts, caller, now_ms),
            *_store_problems(facts, now_ms),
        )
    )
    starting = overview.get("just_admitted", ())
    problems = [each for each in problems if not (each.member in starting and each.kind in _CAUSED_BY_START)]
    if any(problem.kind == Kind.TWO_CLUSTERS.label for problem in problems):
        return [replace(each, action=SPLIT_ADVICE) if each.kind in _CAUSED_BY_SPLIT else each for each in problems]
    return problems


def _member_problems(overview: members.Overview, facts: ClusterFacts) -> Iterator[StoreProblem]:
    reported = [problem for report in facts.reports.values() for problem in report.problems]
    splits = [problem for problem in reported if problem.kind == Kind.TWO_CLUSTERS.label]
    yield from splits[:1]  # Every member reports the same split.
    # This node's advice for a new node wins, because only `overview` has the staged steps.
    waiting = {each.cause: each for each in (*reported, *members.local_problems(overview)) if _is_admission(each)}
    yield from waiting.values()
    yield from (problem for problem in reported if problem not in splits and not _is_admission(problem))
    if (node := overview["node"]) not in facts.reports:
        yield from members.local_problems(overview)
        yield from (members.not_ready(node, reason) for reason in overview["convergence"]["unfit"])
    open_nodes = [name for name, report in facts.reports.items() if not report.requires_token]
    if 0 < len(open_nodes) < len(facts.reports):
        yield members.mixed_authentication(open_nodes)
    alive = {member["name"] for member in overview["members"] if member["state"] == "alive"}
    for member in facts.stats.members:
        if member.name in alive and member.state in ("down", "changing"):
            yield Kind.LIST_INCOMPLETE.problem(f"{member.name} did not report its problems.", member=member.name)


def _is_admission(problem: StoreProblem) -> bool:
    return problem.kind in (Kind.WAITING_TO_JOIN.label, Kind.STOPPABLE_NODE.label)


def _performance_problems(overview: members.Overview, facts: ClusterFacts) -> Iterator[StoreProblem]:
    unheard = {member["name"] for member in overview["members"] if member["state"] in ("down", "suspect")}
    for slow in facts.stats.slow:
        if slow.member not in unheard:
            yield Kind.MEMBER_SLOW.problem(slow.detail, slow.advice, member=slow.member)
    for member in facts.stats.members:
        if (sample := member.figures) and sample.total.errors >= max(ERRORS_MIN, ERROR_SHARE_MAX * sample.total.count):
            yield Kind.REQUESTS_FAIL.problem(
                f"Requests fail: {member.name} answered {sample.total.errors:,} of {sample.total.count:,} with a "
                f"status of 500 or higher in the last {sample.window_s:.0f} s.",
                member=member.name,
            )


def _quota_problems(facts: ClusterFacts, permissions: PermissionSet) -> Iterator[StoreProblem]:
    covered = []
    for quota in facts.quotas:
        if may_see_prefix(permissions, quota.prefix):
            covered.append(quota)
        elif quota.is_full and permitted_ranges(permissions, quota.prefix):
            yield ENCLOSING_QUOTA_FULL
    yield from quota_problems(covered)


def _dropped_changes(facts: ClusterFacts, permissions: PermissionSet) -> Iterator[StoreProblem]:
    for name, report in facts.reports.items():
        visible = [drop for drop in report.dropped if any(permissions.allows(p, drop.key) for p in KEY_PERMISSIONS)]
        if visible:
            keys = ", ".join(f"{drop.key.decode()!r} ({drop.reason})" for drop in visible[-NAMED_KEYS_MAX:])
            yield Kind.CHANGES_DROPPED.problem(
                f"Weak changes dropped: {name} did not apply at least {sum(drop.requests for drop in visible):,} of "
                f"the changes that it had acknowledged, most recently for {keys}.",
                f'Correct the values if needed. For details, search the log of {name} for "Dropped a weak increment".',
                member=name,
            )


def _expiring_tokens(facts: ClusterFacts, caller: Caller, now_ms: int) -> Iterator[StoreProblem]:
    tokens = facts.tokens if facts.are_tokens_current else ()  # A cut-off node may have missed a renewal.
    due = (token.current for token in tokens if needs_renewal(token.current, now_ms) and may_see_token(caller, token))
    return expiry_problems(
        {"name": row.name, "needs_renewal": True, "expired": row.is_expired(now_ms), "expires_at": rfc3339(ends_ms)}
        for row in due
        if (ends_ms := row.expires_ms)
    )


def _old_secrets(facts: ClusterFacts, caller: Caller, now_ms: int) -> Iterator[StoreProblem]:
    ages = {member: report.old_secret_ages_s for member, report in facts.reports.items()}
    for token in facts.tokens:
        name, ends_ms = token.current.name, max((row.expires_ms or 0 for row in token.old), default=0)
        uses = [(ages[member][name], member) for member in ages if name in ages[member]] if ends_ms > now_ms else []
        if uses and may_see_token(caller, token):
            age_s, member = min(uses)
            yield old_secret_problem(name, member, age_s, rfc3339(ends_ms))


def last_backup_ms(facts: ClusterFacts) -> int:
    return max((report.last_backup_ms for report in facts.reports.values()), default=0)


def _store_problems(facts: ClusterFacts, now_ms: int) -> Iterator[StoreProblem]:
    backup_ms = last_backup_ms(facts)
    if 0 < backup_ms < now_ms - BACKUP_AGE_MS_MAX:
        yield Kind.BACKUP_OVERDUE.problem(
            f"Backup overdue: the last one is {(now_ms - backup_ms) // HOUR_MS} hours old."
        )
    if facts.is_promoted:
        yield STORE_PROMOTED
    if facts.is_promoted is None or not facts.are_tokens_current:
        yield Kind.LIST_INCOMPLETE.problem(
            f"{facts.stats.node} could not reach a majority, so what it knows of tokens, quotas and standby "
            "copies may be out of date."
        )
