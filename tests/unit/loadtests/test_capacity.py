"""The search for the capacity, and the figures of a step."""

import random
from collections.abc import Collection
from itertools import combinations

import msgspec
import pytest

from kvstore.loadtest.capacity import STEPS_PLANNED, capacity_of, check_seconds, next_rate
from kvstore.loadtest.profiles import rate_periods
from kvstore.loadtest.samples import Sample, step_of
from kvstore.loadtest.steps import Step, generator_problem
from kvstore.loadtest.verdict import LoadTestVerdict


def search(
    limit: float, spoiled: Collection[int] = (), *, slow_rates: Collection[int] = (), is_generator: bool = False
) -> list[Step]:
    """Search a store that holds every rate up to the limit, except in the spoiled steps and at the slow rates."""
    steps: list[Step] = []
    while (rate := next_rate(steps)) and len(steps) < STEPS_PLANNED - 1:
        holds = rate <= limit and len(steps) not in spoiled and rate not in slow_rates
        figures = {"seconds": 4, "requests": 4 * rate, "failures": 0, "p50_ms": 1, "p99_ms": 1, "max_ms": 1}
        kept_up, missed = holds or not is_generator, [] if holds else ["p99_ms"]
        steps.append(Step(offered_rate=rate, achieved_rate=rate, generator_kept_up=kept_up, missed=missed, **figures))
    return steps


@pytest.mark.parametrize("limit", [15, 99, 100, 777, 1601, 3199, 40_000])
def test_search_ends_just_below_the_limit(limit: int) -> None:
    capacity = capacity_of(search(limit), 20)
    assert limit / 1.07 <= capacity.rate <= limit
    assert capacity.limited_by == "store"


@pytest.mark.parametrize("limit", [777, 1601, 3199])
def test_two_pauses_of_the_machine_do_not_spoil_the_search(limit: int) -> None:
    for spoiled in combinations(range(STEPS_PLANNED), 2):
        assert limit / 1.25 <= capacity_of(search(limit, spoiled), 20).rate <= limit, spoiled


@pytest.mark.parametrize("lowest", [100, 200, 400])
def test_slow_requests_in_every_small_step_do_not_end_the_search(lowest: int) -> None:
    steps = search(2100, slow_rates=range(lowest, 500))
    assert 2100 / 1.07 <= capacity_of(steps, 20).rate <= 2100
    assert [step.offered_rate for step in steps[:5]] == [100, 200, 400, 800, 1600]


def test_search_does_not_double_a_rate_that_the_store_did_not_achieve() -> None:
    assert next_rate([msgspec.structs.replace(search(0)[0], missed=["p99_ms", "rate"])]) == 100


@pytest.mark.parametrize(("total_s", "check_s"), [(9, 3), (120, 15), (3600, 15)])
def test_check_takes_a_short_part_of_the_time(total_s: float, check_s: float) -> None:
    assert check_seconds(total_s) == check_s


def test_result_is_a_lower_bound_if_the_generator_or_the_time_gave_out() -> None:
    text = capacity_of(search(900, is_generator=True), 20).describe()
    assert "lower bound" in text
    assert "--processes" in text
    assert "lower bound: the time ran out" in capacity_of(search(900)[:3], 20).describe()


def test_search_fails_if_no_rate_holds() -> None:
    verdict = LoadTestVerdict("capacity", [], [], capacity=capacity_of(search(0), 20))
    assert verdict.exit_code == 1
    assert verdict.summary().startswith("Failed: no rate held")


def test_percentiles_of_several_processes_match_the_exact_ones() -> None:
    rng = random.Random(1)
    latencies = [rng.lognormvariate(0.5, 1.2) for _ in range(10_000)]
    samples = [Sample(20, responses=500, seconds=2) for _ in range(3)]
    for number, ms in enumerate(latencies):
        samples[number % 3].add(f"GET {number % 2}", ms, has_failed=number < 7)
    step = step_of(samples, 800, None)
    latencies.sort()
    assert (step.p50_ms, step.p99_ms, step.max_ms) == pytest.approx(
        (latencies[4999], latencies[9899], latencies[-1]), rel=0.005
    )
    assert (step.requests, step.failures, step.achieved_rate) == (10_000, 7, 750)


@pytest.mark.parametrize(
    ("processor_s", "late_s", "slow", "kept_up"),
    [(9.5, 0, 0, False), (3, 0.2, 2, False), (3, 0.2, 60, True), (3, 0.2, 0, True), (3, 0, 2, True)],
)
def test_generator_is_blamed_only_for_its_own_delays(processor_s, late_s, slow, kept_up) -> None:
    latencies = {"GET": {1.0: 100 - slow, 90.0: slow}}
    assert Sample(20, latencies, seconds=10, processor_s=processor_s, late_s=late_s).kept_up == kept_up


@pytest.mark.parametrize(
    ("delay_ms", "responses", "has_missed_limit", "is_inconclusive"),
    [(700, 86, False, True), (700, 100, True, True), (700, 100, False, False), (100, 86, True, False)],
)
def test_late_sends_make_a_fixed_rate_inconclusive(delay_ms, responses, has_missed_limit, is_inconclusive) -> None:
    sample = Sample(50, responses=responses, seconds=1, processor_s=0.6)  # The nodes have the rest of the core.
    for _ in range(100):
        sample.add("GET", 760, has_failed=False)
        sample.add_send_delay(delay_ms, 760)
    problem = generator_problem([step_of([sample], 100, None)], has_missed_limit=has_missed_limit)
    assert (problem is not None) == is_inconclusive
    if problem:
        assert "--processes" in problem
        assert LoadTestVerdict("soak", [], [], [problem]).summary().startswith("Inconclusive: the load generator fell")


@pytest.mark.parametrize(("profile", "mean"), [("steps", 0.6), ("spike", 0.36), ("soak", 1), ("chaos", 1)])
def test_periods_of_a_rate_fill_the_time(profile: str, mean: float) -> None:
    periods = rate_periods(profile)
    assert sum(share for _, share in periods) == pytest.approx(1)
    assert sum(load * share for load, share in periods) == pytest.approx(mean)
