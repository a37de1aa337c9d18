"""Fetches the list of problems from a node. If that fails, and for a file or etcd, it builds a partial list."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from kvstore.api.paths import CLUSTER, COPY_MARKS, POLICIES
from kvstore.cli.common.admin.client import DiscoveredNodes, NodeStatus
from kvstore.cli.common.admin.token_expiry import TIMEOUT_S, fetch_visible_tokens
from kvstore.cli.common.terminal.output import note
from kvstore.cluster.model.problems import StoreProblem
from kvstore.errors import KvstoreError, NotAllowed
from kvstore.server.problems.kinds import STORE_PROMOTED, Kind, as_text, by_severity
from kvstore.server.problems.members import cluster_problems, local_problems, mixed_authentication
from kvstore.server.problems.quotas import quota_problems, quotas_of
from kvstore.server.problems.tokens import expiry_problems

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes
    from kvstore.backends.store import Store

LIST_TIMEOUT_S = 5.0
"""A node waits up to two seconds for a hung member."""
LINES_PER_KIND_MAX = 20
"""Hundreds of quotas or tokens would push the other problems off the screen."""


class ProblemList(msgspec.Struct):
    problems: list[StoreProblem]
    promoted: bool | None = None
    reported_by: list[str] = []
    stored: dict[str, dict[str, int]] = {}
    """The number of `keys` and their `bytes`, by member name."""
    staged: list[str] | None = None


def print_problems(problems: Iterable[StoreProblem]) -> None:
    """Print each reason once, and name the other members that have it too."""
    counts: Counter[str] = Counter()
    similar: defaultdict[tuple[str, ...], list[StoreProblem]] = defaultdict(list)
    for problem in problems:
        similar[_reason_of(problem)].append(problem)
    for problem, *others in similar.values():
        counts[problem.title] += problem.prefix is not None or problem.token is not None
        if counts[problem.title] <= LINES_PER_KIND_MAX:
            names = ", ".join(str(other.member) for other in others)
            note(f"{as_text(problem)} The same applies to {names}." if others else as_text(problem))
    for title, count in counts.items():
        if count > LINES_PER_KIND_MAX:
            note(f"{title}: {count - LINES_PER_KIND_MAX} more. `kvstore status -o json` lists them all.")


def _reason_of(problem: StoreProblem) -> tuple[str, ...]:
    """Return the texts of a problem, without the first mention of its member."""
    cause = problem.cause.replace(problem.member, "", 1) if problem.member else problem.cause
    return problem.kind, cause, problem.action


async def fetch_problems(nodes: Nodes, discovered: DiscoveredNodes, members: Sequence[NodeStatus]) -> ProblemList:
    """Ask the best informed of `members` for the list, and then those members that did not report to it."""
    best = max(members, key=_preference)
    found = await _fetch_list(nodes, best) or await _build_list(nodes, best)
    others = [each for each in members if each is not best and each.overview.node not in found.reported_by]
    for status, own in zip(others, await asyncio.gather(*(_fetch_list(nodes, each) for each in others)), strict=True):
        known = {problem.cause for problem in found.problems}  # The list may have better advice for a new node.
        found.problems += [each for each in local_problems(status.overview.raw) if each.cause not in known]
        if own is not None:
            found.stored = own.stored | found.stored
            found.staged = own.staged if found.staged is None else found.staged
            # A cut-off member has an outdated view of everything that the members share.
            is_current = own.promoted is not None and not found.reported_by
            found.problems += [each for each in own.problems if is_current or _is_local(each, status.overview.node)]
    open_nodes = {status.overview.node for status in discovered.statuses if not status.overview.authentication}
    requires_token = any(status.overview.authentication for status in discovered.statuses)
    if open_nodes and (requires_token or any(failure.is_permission_denied for failure in discovered.failures)):
        found.problems.append(mixed_authentication(open_nodes))
    responding = {status.overview.node for status in members}
    found.problems = by_severity(_reword_if_running(each, responding) for each in found.problems)
    return found


def _reword_if_running(problem: StoreProblem, responding: Container[str]) -> StoreProblem:
    """Do not call a member down if it has responded to this client, because the table shows it as alive."""
    if problem.kind != Kind.MEMBER_DOWN.label or problem.member is None or problem.member not in responding:
        return problem
    return Kind.MEMBER_DOWN.problem(
        f"{problem.member} responds to this client, but its heartbeats do not reach at least one other member.",
        "Check the network between the peer ports, and look for `no connection to peer` in its log.",
        member=problem.member,
    )


def _is_local(problem: StoreProblem, node: str) -> bool:
    return problem.member == node or problem.kind == Kind.OLD_SECRET_IN_USE.label


def _preference(status: NodeStatus) -> tuple[int, ...]:
    overview = status.overview
    links = overview.raw.get("broken_links", ())
    protocol = next((member.protocol or 0 for member in overview.members if member.state == "self"), 0)
    return overview.epoch, status.not_ready_reason is None, overview.authentication, protocol, len(links)


async def _fetch_list(nodes: Nodes, status: NodeStatus) -> ProblemList | None:
    with suppress(KvstoreError, msgspec.ValidationError):
        body = await nodes.get_json(CLUSTER, {"problems": "true"}, only=status.address, timeout_s=LIST_TIMEOUT_S)
        return msgspec.convert(body, ProblemList)
    return None


async def _build_list(nodes: Nodes, status: NodeStatus) -> ProblemList:
    async def get(path: str, field: str) -> Any:
        with suppress(KvstoreError):  # A proxy blocks the route, or the token lacks the permission.
            return (await nodes.get_json(path, only=status.address, timeout_s=TIMEOUT_S)).get(field)

    problems = [*cluster_problems(status.overview.raw), *local_problems(status.overview.raw)]
    problems.append(Kind.LIST_INCOMPLETE.problem(f"{status.address} did not return its list of problems."))
    if status.not_ready_reason is not None:
        return ProblemList(problems)
    tokens, policies, promotion = await asyncio.gather(
        fetch_visible_tokens(nodes, status.address), get(POLICIES, "policies"), get(COPY_MARKS, "promotion")
    )
    is_promoted = promotion["is_promoted"] if promotion else None
    problems += [*expiry_problems(tokens), *quota_problems(quotas_of(policies or ()))]
    return ProblemList([*problems, STORE_PROMOTED] if is_promoted else problems, is_promoted)


async def read_store_problems(store: Store) -> list[StoreProblem]:
    """Return the problems of a file or an engine."""
    from kvstore.backends.optional_members import history_store_of  # noqa: PLC0415 - keeps `kvstore --help` fast

    promotion = (await store.copy_state("", TIMEOUT_S).lineage()).promotion
    problems = [STORE_PROMOTED] if promotion and promotion.is_promoted else []
    with suppress(NotAllowed):  # The user of an engine may be unable to read the policies, which have no quotas.
        policies = await history_store_of(store, TIMEOUT_S).policies()
        problems += quota_problems(quotas_of(msgspec.to_builtins(policies)))
    return by_severity(problems)
