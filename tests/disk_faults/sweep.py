"""Runs cases and prints their outcomes."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import partial
from itertools import chain, zip_longest
from random import Random

from tests.disk_faults.catalog import Case
from tests.disk_faults.forks import Crash, run_forked
from tests.disk_faults.outcomes import Outcome

CASES_PER_FORK = 16
"""The first case in a fork is slow, because it copies shared memory. Each one leaks the memory of its nodes."""


def _store_and_kind(case: Case) -> str:
    store, _, kind, *_ = case.name.split("/")
    return f"{store} {kind}"


def sample(cases: list[Case], count: int) -> list[Case]:
    """Choose the same cases every time, taking turns among the stores and the kinds of fault."""
    groups = defaultdict(list)
    for case in sorted(cases, key=lambda case: Random(case.name).random()):
        groups[_store_and_kind(case)].append(case)
    return list(filter(None, chain.from_iterable(zip_longest(*groups.values()))))[:count]


def outcomes_of(cases: list[Case], jobs: int) -> Iterator[tuple[Case, Outcome, str]]:
    batches = (partial(_run_batch, cases[at : at + CASES_PER_FORK]) for at in range(0, len(cases), CASES_PER_FORK))
    for batch, results in run_forked(batches, jobs):
        for index, case in enumerate(*batch.args):
            yield (case, Outcome.BROKEN, results.reason) if isinstance(results, Crash) else (case, *results[index])


def _run_batch(cases: list[Case]) -> list[tuple[Outcome, str]]:
    return [case() for case in cases]


def run(cases: list[Case], jobs: int) -> bool:
    """Print each case that does not pass and a table of all outcomes. Return True if the sweep is clean."""
    rows, total = defaultdict(Counter), Counter()
    for case, outcome, reason in outcomes_of(cases, jobs):
        rows[_store_and_kind(case)][outcome] += 1
        total[outcome] += 1
        if outcome is not Outcome.PASSED:
            print(f"{outcome.name} {case.name} {reason}", flush=True)
    print(" " * 24 + "".join(f"{outcome.value:>12}" for outcome in Outcome))
    for name, counts in (*sorted(rows.items()), ("total", total)):
        print(f"{name:24}" + "".join(f"{counts[outcome]:12}" for outcome in Outcome))
    return not (total[Outcome.FAILED] or total[Outcome.BROKEN])
