"""Tests of how a node groups its problems and dates them."""

from kvstore.cluster.model.problems import StoreProblem
from kvstore.server.problems.grouping import id_of, main_problems
from kvstore.server.problems.kinds import Kind, by_severity
from kvstore.server.problems.starts import CONTINUOUS_GAP_MS, EXACT_GAP_MS, Sightings, Start

FULL = Kind.QUOTA_FULL.problem("", prefix="a/")


def of(kind: Kind, member: str) -> StoreProblem:
    return kind.problem("", member=member)


def start_after(*lists: tuple[int, list[StoreProblem], str]) -> Start | None:
    """Record lists, each with its time and a letter for each reporting member, and return the start of FULL."""
    sightings = Sightings()
    for now_ms, problems, reporters in lists:
        sightings.record(problems, set(reporters), now_ms)
    return next(sightings.starts_of([id_of(FULL)]), None)


def test_start_is_exact_only_if_the_problem_was_certainly_absent_just_before() -> None:
    assert start_after((0, [], "ab"), (9, [FULL], "ab"), (99, [FULL], "ab")) == Start(9, is_exact=True)
    assert start_after((9, [FULL], "ab")) == Start(9, is_exact=False)
    assert start_after((0, [], "ab"), (EXACT_GAP_MS + 1, [FULL], "ab")) == Start(EXACT_GAP_MS + 1, is_exact=False)
    assert start_after((0, [], "a"), (9, [FULL], "ab")) == Start(9, is_exact=False)
    assert start_after((0, [Kind.LIST_INCOMPLETE.problem("")], "a"), (9, [FULL], "a")) == Start(9, is_exact=False)


def test_start_is_dropped_when_the_problem_ends_or_was_not_watched() -> None:
    late_ms = CONTINUOUS_GAP_MS + 1
    assert start_after((0, [FULL], "a"), (9, [], "a")) is None
    assert start_after((0, [FULL], "a"), (late_ms, [FULL], "a")) == Start(late_ms, is_exact=False)


def test_effects_belong_to_their_main_problem() -> None:
    absence = [of(Kind.MEMBER_DOWN, "n3"), of(Kind.PURGE_BLOCKED, "n1"), of(Kind.DISK_NEARLY_FULL, "n1"), FULL]
    assert main_problems(by_severity(absence)) == {"purge-blocked:n1": "member-down:n3"}

    hung = [of(kind, "n2") for kind in (Kind.MEMBER_NOT_READY, Kind.MEMBER_SLOW, Kind.MEMBER_SICK)]
    assert set(main_problems(hung).values()) == {"member-sick:n2"}
    assert set(main_problems(by_severity([*hung, of(Kind.WRITES_STUCK, "n2")])).values()) == {"writes-stuck:n2"}

    outage = [*absence, of(Kind.NO_QUORUM, "n1"), of(Kind.NO_QUORUM, "n2"), of(Kind.MEMBER_NOT_READY, "n2")]
    effects = ("member-down:n3", "purge-blocked:n1", "no-quorum:n2", "member-not-ready:n2")
    assert main_problems(by_severity(outage)) == dict.fromkeys(effects, "no-quorum:n1")
