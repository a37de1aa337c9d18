"""Tests of how a node judges whether every key has a majority, and whether members may stop."""

from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.cluster.membership.topology import ChangePhase, Member, MembershipChange, Placement, Topology
from kvstore.cluster.model.consistency_policies import ConsistencyPolicies, Demand
from kvstore.cluster.model.policies import PolicyTable
from kvstore.cluster.model.problems import MemberReport, StoreProblem
from kvstore.server.member.cluster_view import MemberView, SicknessView
from kvstore.server.problems.availability import Availability, availability_problems, judge, zones_with_majority
from kvstore.server.problems.cluster_health import describe_health
from kvstore.server.problems.grouping import main_problems
from kvstore.server.problems.kinds import Kind, by_severity

NAMES = "abcdef"
NO_POLICIES = SimpleNamespace(consistency=ConsistencyPolicies(PolicyTable()))


def placement(sets: str) -> Placement:
    return tuple(tuple(map(NAMES.index, names)) for names in sets.split())


def topology(sets: str, other: str = "", phase: ChangePhase = ChangePhase.STREAMING, zones: str = "") -> Topology:
    """Each word of `sets` has a letter for each replica of a partition. `other` is the placement of a change."""
    names = sorted(set(sets + other) - {" "})
    members = tuple(Member(name, NAMES.index(name), name, 1, zones[NAMES.index(name) :][:1]) for name in names)
    change = MembershipChange(2, (), phase, placement=placement(other)) if other else None
    return Topology("id", 2, members, 3, len(sets.split()), placement(sets), change)


def seen(sets: str, down: str = "", **fields: Any) -> Availability:
    return Availability("a", topology(sets), set(down), **fields)


def kinds(availability: Availability) -> list[str]:
    return [f"{problem.kind} {problem.severity}" for problem in availability_problems(availability)]


def test_problems_follow_the_placement() -> None:
    assert kinds(seen("abc def")) == kinds(seen("a a")) == []
    assert kinds(seen("abc def", "bd")) == ["keys-under-replicated warning"]
    assert kinds(seen("abc def", "bc")) == ["keys-without-majority critical"]
    assert kinds(seen("abc def", "bcd")) == ["keys-without-majority critical", "keys-under-replicated warning"]


def test_unhealthy_member_is_missing_but_not_called_unreachable() -> None:
    availability = seen("abc", unhealthy=dict.fromkeys("bc", "disk full"))
    assert "b (disk full), c (disk full)" in next(availability_problems(availability)).cause
    assert describe_health(availability).summary == "Strong writes fail for all keys."
    assert "This is the view from a." in describe_health(seen("abc", "bc")).summary


def test_absent_members_and_their_effects_take_one_card() -> None:
    down = [Kind.MEMBER_DOWN.problem("", member=name) for name in "bcd"]
    outage = by_severity([*down, *availability_problems(seen("abc def", "bcd"))])
    assert list(main_problems(outage).values()) == ["keys-without-majority"] * 4
    degraded = [down[0], *availability_problems(seen("abc", "b"))]
    assert main_problems(degraded) == {"keys-under-replicated": "member-down:b"}


@pytest.mark.parametrize(
    ("sets", "down", "expected"),
    [
        ("abc def", "", (1, "")),
        ("abc def", "a", (0, "bc")),
        ("abc def", "ad", (0, "bcef")),
        ("abc def", "ab", (-1, "")),
        ("abcde", "e", (1, "")),
        ("a", "", (0, "a")),
    ],
)
def test_failure_tolerance_follows_the_placement(sets: str, down: str, expected: tuple[int, str]) -> None:
    spare, needed = seen(sets, down).tolerance()
    assert (spare, "".join(needed)) == expected


def test_doubtful_member_serves_but_does_not_let_another_stop() -> None:
    availability = seen("abc", doubtful={"b": "sick member"})
    assert describe_health(availability).summary == "The cluster still serves all keys. No more nodes may fail."
    assert [describe_health(availability, name).serves_all_keys for name in "abc"] == [False, True, False]


def test_relay_of_a_broken_link_may_not_stop_but_either_end_may() -> None:
    availability = seen("abc", missing_links=[("b", "c"), ("c", "b")])
    assert [availability.at_risk(name) for name in "abc"] == [1, 0, 0]


@pytest.mark.parametrize("phase", sorted(set(ChangePhase) - {ChangePhase.DONE, ChangePhase.ABORTED}))
def test_member_may_stop_only_if_both_replica_sets_keep_a_majority(phase: ChangePhase) -> None:
    changing = topology("abc", "acd", phase)
    assert Availability("a", changing, {"d"}).at_risk("c") == Availability("a", changing, {"b"}).at_risk("c") == 1
    assert Availability("a", changing, {"b"}).at_risk("d") == 0
    is_joint = phase in (ChangePhase.JOINT, ChangePhase.STREAMING)
    assert Availability("a", changing, {"d"}, {"a": "full"}).without_majority() == is_joint


def test_zone_with_a_majority_is_a_problem_only_among_several_zones() -> None:
    assert zones_with_majority(topology("abc acd abd", zones="xxyy")) == {"x": 2, "y": 1}
    assert [zones_with_majority(topology("abc", zones=zones)) for zones in ("", "xxx", "xyz")] == [{}] * 3
    assert kinds(Availability("a", topology("abc", zones="xxy"))) == ["zone-holds-majority warning"]


def test_member_is_reliable_only_if_it_has_just_reported_a_sound_replica() -> None:
    def doubts(*reported: StoreProblem | None, **fields: Any) -> tuple[bool, bool]:
        """Return whether b, whose heartbeats arrive, is missing, and whether it is unreliable."""
        member = MemberView("b", 1, None, "", "", "alive", None, **fields)
        view: Any = SimpleNamespace(
            policies=NO_POLICIES, node_name="a", topology=topology("abc"), members=[member], missing_links=[]
        )
        reports = {} if None in reported else {"b": MemberReport(list(filter(None, reported)))}
        facts: Any = SimpleNamespace(reports=reports)
        return "b" in judge(view, facts).missing, "b" in judge(view, facts).unreliable()

    assert doubts() == doubts(Kind.FILES_SET_ASIDE.problem("", member="b")) == (False, False)
    assert doubts(Kind.MEMBER_SICK.problem("", member="c")) == (False, False)
    assert doubts(None) == doubts(unfit=("slow",), sickness=SicknessView("starved", "slow")) == (False, True)
    for kind in (Kind.MEMBER_NOT_READY, Kind.MEMBER_SICK, Kind.DATA_LOST, Kind.CORRUPT_RECORDS, Kind.DISK_READS_FAIL):
        assert doubts(kind.problem("", member="b")) == (False, True)
    assert doubts(unfit=("recovering",)) == (True, True)


@pytest.mark.parametrize(
    ("sets", "down", "stopped", "value", "is_blocked"),
    [
        ("abc", "", "", "all", False),
        ("abc", "", "b", "all", True),
        ("abc", "b", "", "all", True),
        ("abc", "b", "", 2, False),
        ("abc", "b", "", 7, True),
        ("abcde", "", "b", 4, False),
        ("abcde", "c", "b", 4, True),
        ("abcde", "bc", "", 4, True),
    ],
)
def test_policy_that_demands_more_than_a_majority_fails_the_check(sets, down, stopped, value, is_blocked) -> None:
    health = describe_health(seen(sets, down, demands=[Demand("p/", "w", value)]), set(stopped))
    assert (health.serves_all_keys, health.fails_only_for_policies) == (not is_blocked, is_blocked)
    assert health.blocked_prefixes == ["p/"] * is_blocked


def test_failure_tolerance_excepts_a_prefix_that_needs_all_replicas() -> None:
    availability = seen("abc", demands=[Demand("p/", "writes_need", "all")])
    assert describe_health(availability).summary.endswith("outage, except for the prefix 'p/' (writes_need=all).")
    assert not describe_health(availability, "bc").fails_only_for_policies
