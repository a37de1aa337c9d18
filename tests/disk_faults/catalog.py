"""Lists the cases. A case is named STORE/SCENARIO/KIND/FILE/POSITION, such as `node/write/killed/kvstore.db/sync-2`.

Runs are deterministic, so one run of a workload without a fault tells which calls can fail.
"""

import inspect
import traceback
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from functools import cache, partial
from typing import Any, NamedTuple

from kvstore.storage.sqlite.data_directory import DATABASE_NAME
from tests.disk_faults import file_cases, node_cases, node_workloads
from tests.disk_faults.damage import damage_to
from tests.disk_faults.faults import faults_in, swaps_in
from tests.disk_faults.forks import result_of
from tests.disk_faults.model import Model
from tests.disk_faults.outcomes import Outcome
from tests.disk_faults.patches import patch_product
from tests.disk_faults.world import Snapshot, Violation, World

NODE_STORES = {"cluster": (3, False), "lagging": (3, True), "node": (1, False)}
"""The number of nodes, and whether the only peer that is up after the fault has missed the latest writes."""
ENDINGS = ("stopped", "crashed", "checkpointed", "updated")


class Case(NamedTuple):
    name: str
    snapshot: Snapshot
    function: Callable[..., Any]
    arguments: tuple

    def __call__(self) -> tuple[Outcome, str]:
        try:
            return _run(self.snapshot, self.function, *self.arguments), ""
        except Violation as violation:
            return Outcome.FAILED, str(violation)
        except Exception:
            return Outcome.BROKEN, traceback.format_exc()


def _run(snapshot: Snapshot, function: Callable[..., Any], *arguments: object) -> Any:
    world = World(snapshot)
    try:
        result = function(world, *arguments)
        return world.environment.run(result) if inspect.iscoroutine(result) else result
    finally:
        world.environment.close()
        if world.bugs:
            raise world.bugs[0]


def _prepare(snapshot: Snapshot, function: Callable[..., Any], *arguments: object) -> Any:
    return result_of(partial(_run, snapshot, function, *arguments))


def _empty(disks: int) -> Snapshot:
    return Snapshot([{}] * disks, Model(), {}, 0.0)


@cache
def _founded(size: int) -> Snapshot:
    return _prepare(_empty(size), node_workloads.found_cluster)


@cache
def _written(store: str, ending: str) -> Snapshot:
    size, lags = NODE_STORES[store]
    return _prepare(_founded(size), node_workloads.write_latest, ending, lags)


def _running_nodes(store: str, scenario: str) -> Iterator[Case]:
    size, lags = NODE_STORES[store]
    workload = getattr(node_workloads, scenario)
    snapshot = (
        _founded(size) if scenario == "write" else _written(store, "crashed" if scenario == "restart" else "stopped")
    )
    calls = _prepare(snapshot, node_cases.count_calls, workload, lags)
    swaps = swaps_in(calls, list(_written(store, "crashed").images[0])) if scenario == "write" else ()
    for fault in (*faults_in(calls, has_peers=size > 1), *swaps):
        yield Case(str(fault), snapshot, node_cases.run_with_fault, (workload, lags, fault))


def _stopped_nodes(store: str, ending: str) -> Iterator[Case]:
    size, lags = NODE_STORES[store]
    for damage in damage_to(snapshot := _written(store, ending)):
        if ending == "updated" and damage.kind != "stale":
            continue
        if size == 1:
            yield Case(str(damage), snapshot, node_cases.start_single_node_with_damage, (damage, True))
            if damage.file == DATABASE_NAME:
                yield Case(f"{damage}-large", snapshot, node_cases.start_single_node_with_damage, (damage, False))
            continue
        if not lags or damage.file == DATABASE_NAME:
            yield Case(str(damage), snapshot, node_cases.start_cluster_with_damage, (lags, damage, True))
        if lags:  # In a large database, requests reach the damage before the scrub does.
            yield Case(f"{damage}-large", snapshot, node_cases.start_cluster_with_damage, (lags, damage, False))


def _local_file(store: str, scenario: str) -> Iterator[Case]:
    snapshot = _empty(1) if scenario == "create" else _prepare(_empty(1), file_cases.fill)
    if scenario == "stopped":
        yield from (Case(str(each), snapshot, file_cases.open_with_damage, (each,)) for each in damage_to(snapshot))
        return
    calls = _prepare(snapshot, file_cases.count_calls)
    for fault in (*faults_in(calls, has_peers=False), *swaps_in(calls, list(snapshot.images[0]))):
        yield Case(str(fault), snapshot, file_cases.run_with_fault, (fault,))


GROUPS = [
    *(("file", scenario, _local_file) for scenario in ("create", "write", "stopped")),
    *((store, ending, _stopped_nodes) for store in NODE_STORES for ending in ENDINGS),
    *((store, scenario, _running_nodes) for store in NODE_STORES for scenario in ("restart", "write")),
    *((store, "recover", _running_nodes) for store in ("cluster", "lagging")),
]


def select(patterns: Sequence[str]) -> list[Case]:
    """Return the cases that match any pattern. A pattern gives the first parts of a name, with shell wildcards."""

    def matches(name: str) -> bool:
        return any(all(map(fnmatchcase, name.split("/"), pattern.split("/"), strict=False)) for pattern in patterns)

    patch_product()
    return [
        case._replace(name=name)
        for store, scenario, cases in GROUPS
        if matches(f"{store}/{scenario}")
        for case in cases(store, scenario)
        if matches(name := f"{store}/{scenario}/{case.name}")
    ]
