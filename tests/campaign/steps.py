"""Lists the steps of the campaign. The simulator's seeds come last, so that a run soon covers all other parts."""

import argparse
from collections.abc import Iterator, Sequence

from tests.campaign.runner import Step
from tests.disk_faults.catalog import GROUPS
from tests.simulation.faults import BY_NAME
from tests.specification.mutants import FILES, load

SEEDS_PER_STEP = 100
"""These take about three minutes, which is the work that an interruption loses."""
MUTANTS_PER_STEP = 25
VIRTUAL_TIME_STORES = ("file", "node", "cluster", "large")
REAL_TIME_STORES = ("nodes", "etcd")
REAL_TIME_ROUNDS_MAX = 3
NAMESPACE_ROUNDS_MAX = 2


def all_steps(options: argparse.Namespace) -> Iterator[Step]:
    yield from _specification(VIRTUAL_TIME_STORES, options.rounds, runs_alone=False)
    yield from _mutants("specification mutants", "tests.specification.mutants", [each.name for each in load(FILES)])
    yield Step("soak", "virtual", "tests.soak.virtual")
    for store, scenario, _ in GROUPS:
        yield Step("disk faults", f"{store} {scenario}", f"tests.disk_faults {store}/{scenario}")
    yield Step("disk fault mutants", "all", "tests.disk_faults.mutants")
    yield Step("membership crashes", "all", "tests.simulation.crashes")
    yield from _seeds("protocol models", "tests.simulation.protocol.campaign {count} {first}", options.seeds // 20)
    yield from _mutants("simulator mutants", "tests.simulation.faults", list(BY_NAME))
    yield from _specification(REAL_TIME_STORES, min(options.rounds, REAL_TIME_ROUNDS_MAX), runs_alone=True)
    matrix = f"tests.e2e.verify.campaign --faults {options.faults} --time {options.seconds:g} --minutes inf"
    yield Step("real processes", f"{options.faults} {options.seconds:g}s", matrix, runs_alone=True)
    simulator = "tests.simulation.campaign --first {first} --seeds {count}"
    yield from _seeds("liveness seeds", f"{simulator} --liveness", options.seeds // 5)
    yield from _seeds("mirror seeds", f"{simulator} --mirrors", options.seeds // 5)
    yield from _seeds("group seeds", f"{simulator} --groups", options.seeds // 5)
    yield from _seeds("bounded seeds", f"{simulator} --bounded", options.seeds // 5)
    yield from _seeds("simulator seeds", simulator, options.seeds)


def _specification(stores: Sequence[str], rounds: int, *, runs_alone: bool) -> Iterator[Step]:
    for seed in range(1, rounds + 1):
        namespaced = [f"namespaced-{store}" for store in stores] if seed <= NAMESPACE_ROUNDS_MAX else []
        for store in (*stores, *namespaced):
            command = f"tests.specification {store} --seed {seed} --no-shrink"
            yield Step("specification", f"{store} {seed}", command, runs_alone=runs_alone)


def _mutants(part: str, module: str, names: Sequence[str]) -> Iterator[Step]:
    for first in range(0, len(names), MUTANTS_PER_STEP):
        chosen = names[first : first + MUTANTS_PER_STEP]
        yield Step(part, f"{first}-{first + len(chosen) - 1}", " ".join([module, *chosen]))


def _seeds(part: str, template: str, total: int) -> Iterator[Step]:
    for first in range(0, total, SEEDS_PER_STEP):
        count = min(SEEDS_PER_STEP, total - first)
        yield Step(part, f"{first}-{first + count - 1}", template.format(first=first, count=count))
