"""The rules of the profile `levels` that a run on healthy nodes does not reach."""

import pytest

from kvstore.loadtest.levels.choices import Choice, choices_for, requested_choices, session_and_bounded_choices
from kvstore.loadtest.levels.members import Members
from kvstore.loadtest.levels.recommendation import recommend
from kvstore.loadtest.levels.result import Staleness, summarize
from kvstore.loadtest.levels.samples import Samples, breaks_bound, is_violation
from kvstore.loadtest.levels.settings import Settings
from kvstore.loadtest.levels.table import percent
from kvstore.values import Receipt, Value, Written

OVERLAPPING = Choice("weak", 2, 2, 3)
STRONG = Choice("strong", 2, 2, 3)


@pytest.mark.parametrize(
    ("choice", "receipt", "read_version", "expected"),
    [
        (OVERLAPPING, Receipt(), "1", True),
        (OVERLAPPING, Receipt(), None, True),
        (OVERLAPPING, Receipt(hinted=True, deferred=True), "1", True),
        (OVERLAPPING, Receipt(), "3", False),
        (OVERLAPPING, Receipt(n=5), "1", False),
        (OVERLAPPING, Receipt(epoch=1), "1", False),
        (STRONG, Receipt(), "3", True),
        (Choice("weak", 2, 1, 3), Receipt(), None, False),
        (Choice("weak", 1, 1, 3, in_session=True), Receipt(), "1", True),
        (Choice("eventual", 1, 1, 1), Receipt(), None, True),
        (Choice("eventual", 1, 1, 1), Receipt(unreplicated=True), None, False),
    ],
)
def test_stale_read_is_a_violation_unless_an_exception_applies(choice, receipt, read_version, expected):
    stale = read_version and Value("key", b"old", read_version, "text/plain", receipt=Receipt(epoch=2))
    assert is_violation(choice, Written("key", "2", choice.level, choice.w, choice.n, receipt), stale) is expected


@pytest.mark.parametrize(("cpu_seconds", "late_ms", "warns"), [(1, 1, False), (9, 1, True), (0.6, 20, False)])
def test_busy_load_generator_gets_a_warning(cpu_seconds, late_ms, warns):
    members = Members(2, ("n1", "n2"), {"n1": "", "n2": ""}, ())
    result = summarize(
        Samples(seconds=10, cpu_seconds=cpu_seconds, late_ms=[late_ms]), members, Settings(10, 1, None, ())
    )
    assert any("bottleneck" in warning for warning in result.warnings) is warns
    assert any("20.0 ms late" in warning for warning in result.warnings) is (late_ms == 20)


@pytest.mark.parametrize(("stale", "text"), [(0, "0%"), (1, "0.1%"), (5000, "50%"), (9999, "99.9%"), (10_000, "100%")])
def test_share_is_never_rounded_to_none_or_all(stale, text):
    assert percent(Staleness(0, 10_000, stale, stale / 10_000)) == text


@pytest.mark.parametrize(
    ("missed_s", "age", "expected"),
    [(0.5, 0.6, False), (0.5, 0.2, True), (1.1, 1.2, True), (0.9, None, False), (1.1, None, True)],
)
def test_bounded_read_may_be_as_old_as_its_bound_and_its_receipt(missed_s, age, expected):
    stale = age and Value("key", b"old", "1", "text/plain", receipt=Receipt(age=age))
    assert breaks_bound(1, missed_s, stale) is expected


@pytest.mark.parametrize(
    ("reads", "latency_ms", "options", "cost"),
    [
        (95, 6.95, "weak -r one -w all", "Writes fail while any replica of their key is down"),
        (5, 6.95, "weak -r all -w one", "An acknowledged write is lost if one disk fails"),
        (50, 60, "strong -r quorum -w quorum", "Writes work with 1 of 3 replicas down"),
    ],
)
def test_recommendation_is_the_fastest_choice_with_a_guarantee(reads, latency_ms, options, cost):
    by_replicas = {1: 1, 2: 60, 3: 120}
    choices = [*choices_for(3), *session_and_bounded_choices(3, 1)]
    medians = {choice: (1 if choice.bound_s else by_replicas[choice.r], by_replicas[choice.w]) for choice in choices}
    found = recommend(medians, reads, ["my app/"])
    assert (found.latency_ms, found.strong_latency_ms) == (latency_ms, 60)
    assert found.command == f"kvstore policy update --consistency {options} 'my app/'"
    assert cost in found.cost


def test_requested_quorums_become_weak_choices_if_they_fit():
    assert [choice.name for choice in requested_choices(5, [("quorum", 2), (4, "all")])] == [
        "weak w=3 r=2",
        "weak w=4 r=5",
    ]
    with pytest.raises(ValueError, match="r or w is 4, but each key has 3 replicas"):
        requested_choices(3, [(1, 4)])
