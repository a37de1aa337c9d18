"""Tests of the linearizability checker, including a comparison with a brute-force search on random histories."""

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.tools.verify.checkers import registers
from kvstore.tools.verify.checkers.linearizability.translation import KINDS, Translation
from kvstore.tools.verify.checkers.registers import SearchBudget
from kvstore.tools.verify.explain.minimal import explain_register, suffix_since
from kvstore.tools.verify.history import History, OperationKind
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import SimulatedRegister, begin, end, history, operation, sequential
from tests.support.tiers import extended
from tests.unit.kvstore.tools.verify.brute_force import has_order

APPEND_KINDS = (OperationKind.READ, OperationKind.PUT, OperationKind.APPEND, OperationKind.APPEND)


def is_linearizable(checked: History) -> bool:
    result = Translation(checked.operations).search().run(1_000_000)
    assert result is not None
    return result


@st.composite
def small_histories(draw: st.DrawFn) -> History:
    """Generate a short history with few distinct values, in which some responses may be wrong."""
    rng = random.Random(draw(st.integers(0, 2**32)))
    versions = draw(st.booleans())
    kinds = draw(
        st.sampled_from(
            (
                tuple(SimulatedRegister(rng)._kinds),
                APPEND_KINDS,
                (OperationKind.READ, OperationKind.WEAK_PUT, OperationKind.CAS, OperationKind.PUT),
            )
        )
    )
    versions = versions and kinds != APPEND_KINDS
    register = SimulatedRegister(
        rng, processes=draw(st.integers(1, 4)), values=2, kinds=kinds, unknown=0.3, versions=versions
    )
    events = register.run(draw(st.integers(1, 7)))
    for _ in range(draw(st.integers(0, 3))):
        mutate(events, rng)
    return history(*events)


def mutate(events: list[dict[str, Any]], rng: random.Random) -> None:
    """Change the value, version or outcome of one random response."""
    event = rng.choice(events)
    if event["type"] != "invoke" and "version" in event and rng.random() < 0.5:
        event["version"] = rng.choice((None, 1, 2, 3, 4))
        if event["version"] is None or event.get("value", 1) is None:
            event.pop("value", None)
    elif event["type"] != "invoke" and event.get("value") is not None:
        event["value"] = rng.choice(("0", "1", "01", "10"))
    elif event["type"] == "conflict":
        event["type"] = "ok"
        event.pop("value", None)
        event.pop("version", None)
    elif event["type"] == "ok" and "value" not in event and "version" not in event:
        event["type"] = rng.choice(("fail", "ok"))


@settings(max_examples=500)
@given(small_histories())
def test_search_agrees_with_brute_force(checked: History) -> None:
    assert is_linearizable(checked) is has_order(checked.operations)


STRONG_KINDS = (OperationKind.READ, OperationKind.PUT, OperationKind.CAS, OperationKind.DELETE)


@st.composite
def concurrent_histories(draw: st.DrawFn) -> History:
    """Generate a history in which nearly all operations overlap, often with one wrong response."""
    rng = random.Random(draw(st.integers(0, 2**32)))
    versions = draw(st.booleans())
    values = draw(st.sampled_from((2, 4, 1000)))
    unknown = draw(st.sampled_from((0.0, 0.2)))
    register = SimulatedRegister(
        rng, processes=6, values=values, kinds=STRONG_KINDS, unknown=unknown, versions=versions
    )
    events = register.run(8)
    responses = [event for event in events if event["type"] == "ok" and event.get("value") is not None]
    if responses and draw(st.booleans()):
        written = [event["value"] for event in events if event["type"] == "invoke" and "value" in event]
        rng.choice(responses)["value"] = rng.choice(written)
    elif draw(st.booleans()):
        mutate(events, rng)
    return history(*events)


@pytest.mark.extended
@settings(max_examples=400)
@given(concurrent_histories())
def test_search_agrees_with_brute_force_on_highly_concurrent_histories(checked: History) -> None:
    assert is_linearizable(checked) is has_order(checked.operations)


@pytest.mark.extended
@pytest.mark.parametrize("unknown", [0.0, 0.05])
@pytest.mark.parametrize(("values", "versions"), [(3, True), (1000, False), (1000, True)])
def test_large_concurrent_history_is_checked_within_the_step_budget(
    values: int, versions: bool, unknown: float
) -> None:
    """The limit is in steps instead of seconds, so that the test does not depend on the speed of the machine."""
    rng = random.Random(1)
    register = SimulatedRegister(
        rng, processes=50, values=values, kinds=STRONG_KINDS, unknown=unknown, versions=versions, key="k"
    )
    checked = history(*register.run(3000))

    assert registers.check(checked, budget=SearchBudget(steps_per_key=50_000)).verdict is Verdict.VALID


@pytest.mark.extended
@pytest.mark.parametrize("versions", [extended(False), True])
def test_one_stale_read_among_thousands_of_concurrent_operations_is_found(versions: bool) -> None:
    register = SimulatedRegister(
        random.Random(1), processes=50, values=20_000, kinds=STRONG_KINDS, unknown=0.02, versions=versions
    )
    events = register.run(3000)
    reads = [number for number, event in enumerate(events) if event["type"] == "ok" and event.get("value") is not None]
    old = events[reads[len(reads) // 8]]
    late = events[reads[-len(reads) // 8]]
    late.update({name: old[name] for name in ("value", "version") if name in old})

    check_result = registers.check(
        history(*events), budget=SearchBudget(steps_per_key=50_000), explain=explain_register
    )

    assert check_result.verdict is Verdict.VIOLATED
    assert len(check_result.findings[0].operations) <= 4


@settings(max_examples=100)
@given(st.integers(0, 2**32), st.booleans(), st.sampled_from((1, 3, 8)), st.integers(1, 150))
def test_history_of_a_correct_register_is_never_a_violation(
    seed: int, versions: bool, processes: int, operations: int
) -> None:
    register = SimulatedRegister(random.Random(seed), processes=processes, values=5, versions=versions)

    assert registers.check(history(*register.run(operations))).verdict is not Verdict.VIOLATED


@settings(max_examples=100)
@given(st.integers(0, 2**32))
def test_history_of_correct_appends_is_never_a_violation(seed: int) -> None:
    register = SimulatedRegister(random.Random(seed), processes=5, kinds=APPEND_KINDS, unknown=0.02)

    assert registers.check(history(*register.run(60))).verdict is not Verdict.VIOLATED


@settings(max_examples=500)
@given(small_histories())
@pytest.mark.extended
def test_explanation_is_a_minimal_violating_history(checked: History) -> None:
    search = Translation(checked.operations).search()
    if search.run(1_000_000):
        return

    finding = explain_register(checked.operations, None, search.stuck_at)

    assert finding.operations
    assert finding.is_minimal
    if not finding.details["any_beginning"]:
        assert not has_order(finding.operations)


def test_explanation_of_a_long_history_is_short() -> None:
    strong = (OperationKind.READ, OperationKind.PUT, OperationKind.CAS)
    events = SimulatedRegister(random.Random(1), processes=5, values=1000, kinds=strong, unknown=0.0).run(200)
    old = next(event["value"] for event in events if event["type"] == "ok" and event.get("value"))
    events += [*operation("w", "put", value="new"), *operation("r", "read", result_value=old)]
    checked = history(*events)

    (finding,) = registers.check(checked, explain=explain_register).findings

    assert len(finding.operations) <= 3


def test_stale_read_is_explained_by_three_operations() -> None:
    checked = sequential(
        operation(1, "put", value="a"),
        operation(3, "read", result_value="a"),
        operation(2, "put", value="b"),
        operation(3, "read", result_value="b"),
        operation(3, "read", result_value="a"),
        operation(1, "put", value="c"),
    )

    (finding,) = registers.check(checked, explain=explain_register).findings

    assert [(op.kind, op.argument, op.invoked) for op in finding.operations] == [
        ("put", "a", 0),
        ("put", "b", 4),
        ("read", None, 8),
    ]


def test_read_of_a_value_that_was_never_written_is_explained_by_that_read_alone() -> None:
    checked = sequential(operation(1, "put", value="a"), operation(2, "read", result_value="z"))

    (finding,) = registers.check(checked, explain=explain_register).findings

    assert len(finding.operations) == 1
    assert "no client had written that" in finding.message


@pytest.mark.parametrize("outcome", ["ok", "unknown"])
def test_weak_write_may_apply_late_or_never_but_not_twice(outcome: str) -> None:
    late = sequential(
        operation(1, "weak-put", "k", outcome, value="w"),
        operation(2, "put", value="s"),
        operation(3, "read", result_value="s"),
        operation(3, "read", result_value="w"),
    )
    never = sequential(operation(1, "weak-put", "k", outcome, value="w"), operation(3, "read", result_value=None))
    twice = sequential(
        operation(1, "weak-put", "k", outcome, value="w"),
        operation(3, "read", result_value="w"),
        operation(2, "put", value="s"),
        operation(3, "read", result_value="s"),
        operation(3, "read", result_value="w"),
    )

    assert registers.check(late).verdict is Verdict.VALID
    assert registers.check(never).verdict is Verdict.VALID
    assert registers.check(twice).verdict is Verdict.VIOLATED


def test_history_suffix_keeps_earlier_weak_writes() -> None:
    """A weak write can take effect at any later time, so it may explain a read in the suffix."""
    checked = sequential(
        operation(1, "weak-put", value="w"), operation(2, "put", value="s"), operation(3, "read", result_value="w")
    )

    assert [op.kind for op in suffix_since(checked.operations, 4)] == ["weak-put", "read"]


def test_read_of_a_failed_write_is_a_violation() -> None:
    checked = sequential(operation(1, "put", "k", "fail", value="x"), operation(2, "read", result_value="x"))

    assert registers.check(checked).verdict is Verdict.VIOLATED


def test_conflict_response_is_checked_like_a_read() -> None:
    seen = sequential(
        operation(1, "put", value="a"),
        operation(2, "cas", "k", "conflict", value="c", expected="b", result_value="a"),
    )
    absent = sequential(
        operation(1, "put", value="a"),
        operation(2, "cas", "k", "conflict", value="c", expected="b", result_version=None),
    )
    false_conflict = sequential(
        operation(1, "put", value="a"), operation(2, "cas", "k", "conflict", value="c", expected="a")
    )

    assert registers.check(seen).verdict is Verdict.VALID
    assert registers.check(absent).verdict is Verdict.VIOLATED
    assert registers.check(false_conflict).verdict is Verdict.VIOLATED


def test_versions_distinguish_writes_of_the_same_value() -> None:
    calls = [
        operation(1, "put", value="a", result_version=1),
        operation(1, "put", value="a", result_version=2),
        operation(2, "cas", value="b", expected_version=1, result_version=3),
    ]
    by_value = [
        operation(1, "put", value="a"),
        operation(1, "put", value="a"),
        operation(2, "cas", value="b", expected="a"),
    ]

    assert registers.check(sequential(*calls)).verdict is Verdict.VIOLATED
    assert registers.check(sequential(*by_value)).verdict is Verdict.VALID


def test_values_of_different_types_differ() -> None:
    assert (
        registers.check(sequential(operation(1, "put", value=1), operation(2, "read", result_value=True))).verdict
        is Verdict.VIOLATED
    )
    assert (
        registers.check(sequential(operation(1, "put", value=1), operation(2, "read", result_value="1"))).verdict
        is Verdict.VIOLATED
    )
    same = sequential(operation(1, "put", value={"a": 1, "b": 2}), operation(2, "read", result_value={"b": 2, "a": 1}))
    assert registers.check(same).verdict is Verdict.VALID


def expensive_history(key: str, writers: int = 22) -> list[dict[str, Any]]:
    """Return events that are expensive to check: many concurrent appends, and a read that matches no order of them."""
    texts = ["0" * (n + 1) for n in range(writers)]
    events = [begin(f"{key}{n}", "append", key, value=text) for n, text in enumerate(texts)]
    events += [end(f"{key}{n}") for n in range(writers)]
    return [*events, *operation(f"{key}r", "read", key, result_value="".join(texts)[:-1] + "x")]


def test_violation_is_found_even_if_other_keys_exhaust_the_budget() -> None:
    checked = history(
        *expensive_history("a"),
        *expensive_history("b"),
        *operation(1, "put", "z", value="a"),
        *operation(2, "read", "z", result_value="b"),
    )

    check_result = registers.check(checked, budget=SearchBudget(steps_per_key=5_000))

    assert check_result.verdict is Verdict.VIOLATED
    assert [finding.key for finding in check_result.findings] == ["z"]
    assert check_result.undecided == ("a", "b")


@pytest.mark.extended
def test_every_key_is_checked_and_the_first_few_violations_are_explained() -> None:
    violating_keys = [f"k{number}" for number in range(registers.EXPLAINED_MAX + 3)]
    calls = [
        [*operation(1, "put", key, value="a"), *operation(2, "read", key, result_value="b")] for key in violating_keys
    ]
    checked = sequential(*calls, operation(1, "put", "right", value="a"), expensive_history("a"))

    check_result = registers.check(checked, explain=explain_register)

    assert [finding.key for finding in check_result.findings] == violating_keys
    assert [bool(finding.operations) for finding in check_result.findings] == [True] * registers.EXPLAINED_MAX + [
        False
    ] * 3
    assert check_result.undecided == ("a",)


@pytest.mark.extended
def test_remaining_keys_share_a_smaller_budget_after_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of the expensive keys could otherwise use the whole budget."""
    monkeypatch.setattr(registers, "TOTAL_STEPS_AFTER_VIOLATION", 10_000)
    events = [event for number in range(10) for event in expensive_history(f"h{number}")]
    checked = history(*events, *operation(1, "put", "z", value="a"), *operation(2, "read", "z", result_value="b"))

    stuck, undecided = registers.search_all(checked.by_key(*KINDS), None, SearchBudget(), lambda done, of: None)

    assert list(stuck) == ["z"]
    assert len(undecided) == 10
    assert sum(search.steps for search in undecided.values() if search is not None) <= (
        10 * registers.FIRST_ROUND_STEPS + registers.TOTAL_STEPS_AFTER_VIOLATION
    )


@settings(max_examples=150)
@given(st.integers(0, 2**32), st.booleans(), st.sampled_from((2, 3, 1000)), st.integers(20, 120))
@pytest.mark.extended
def test_no_segment_of_a_correct_history_is_a_violation(
    seed: int, versions: bool, values: int, operations: int
) -> None:
    register = SimulatedRegister(random.Random(seed), processes=6, values=values, versions=versions, unknown=0.3)
    checked = history(*register.run(operations))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(registers, "SEGMENT_SIZES", (2, 3, 8))
        assert registers.find_violating_segment(checked.operations) is None


@pytest.mark.parametrize("versions", [False, True])
def test_stale_read_after_many_weak_and_unknown_writes_is_found(versions: bool) -> None:
    """A plain search would try every combination of the hundreds of writes that may have been applied."""
    events = SimulatedRegister(random.Random(5), processes=5, values=4, versions=versions, unknown=0.05).run(1500)
    version_fields = [{"result_version": 10**6 + number} if versions else {} for number in range(2)]
    events += [
        *operation("w", "put", value="new", **version_fields[0]),
        *operation("r", "read", result_value="new", **version_fields[0]),
    ]
    events += [
        *operation("w", "put", value="newer", **version_fields[1]),
        *operation("r", "read", result_value="new", **version_fields[0]),
    ]

    check_result = registers.check(history(*events), explain=explain_register)

    assert check_result.verdict is Verdict.VIOLATED
    assert [op.kind for op in check_result.findings[0].operations] == ["put", "put", "read"]


@pytest.mark.extended
def test_lost_update_after_thousands_of_operations_is_found() -> None:
    """A plain search would try every combination of the writes with an unknown outcome."""
    events = SimulatedRegister(random.Random(0), processes=12, values=4, kinds=STRONG_KINDS, unknown=0.02).run(6000)
    events += [*operation("w", "put", value="new"), *operation("w", "cas", value="one", expected="new")]
    events += operation("r", "cas", value="other", expected="new")

    assert registers.check(history(*events)).verdict is Verdict.VIOLATED


def test_search_that_exhausts_its_budget_is_undecided() -> None:
    check_result = registers.check(history(*expensive_history("a")), budget=SearchBudget(steps_per_key=5_000))

    assert check_result.verdict is Verdict.UNDECIDED
    assert check_result.undecided == ("a",)


def test_empty_history_is_undecided() -> None:
    check_result = registers.check(History(()))

    assert check_result.verdict is Verdict.UNDECIDED
    assert "no operations" in check_result.notes[0]
