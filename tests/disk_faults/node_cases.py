"""The course of a case on a cluster or a single node. Each function raises Violation, or returns the outcome."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from kvstore.storage.sqlite.data_directory import DATABASE_NAME, LOG_NAME
from tests.disk_faults import rules
from tests.disk_faults.damage import Damage
from tests.disk_faults.disk import Call, Image
from tests.disk_faults.faults import ERRORS, NO_FAULT, SWAPS, Fault, Injector
from tests.disk_faults.model import KEYS
from tests.disk_faults.node_workloads import all_but, recover, restart
from tests.disk_faults.nodes import LAGGARD, SURVIVOR, VICTIM, Nodes
from tests.disk_faults.outcomes import Outcome
from tests.disk_faults.world import Violation, World

_passed: set[tuple] = set()
"""Cases that need no run of their own: if a failed call is never repeated, failing for good equals failing once."""


def _kill(nodes: Nodes, number: int, image: Image | None) -> None:
    if number in nodes.processes:
        nodes.processes[number].kill(image)


async def count_calls(world: World, workload: Callable, lags: bool) -> Counter[Call]:
    nodes = Nodes(world)
    await workload(nodes, injector := Injector(world, NO_FAULT, partial(_kill, nodes)), lags)
    assert len(nodes.all) > 1 or not world.reports, f"These would pass for the report of a fault: {world.reports}"
    await rules.replicas_become_right(nodes, may_restart=False)
    return injector.calls


async def run_with_fault(world: World, workload: Callable, lags: bool, fault: Fault) -> Outcome:
    nodes = Nodes(world)
    is_single = len(nodes.all) == 1
    if (is_single, workload, lags, fault) in _passed:
        return Outcome.PASSED
    await workload(nodes, injector := Injector(world, fault, partial(_kill, nodes)), lags)
    assert injector.has_struck, "The workload did not reach the fault."
    rules.no_wrong_result(nodes.wrong_results)
    if workload is restart:
        rules.no_recovery_has_started(nodes)
    has_lost_file = fault.swapped_file in (DATABASE_NAME, LOG_NAME)
    if is_single and (injector.has_given_error or has_lost_file):
        rules.fault_is_reported(world)
    if is_single and has_lost_file:
        if world.model.values != injector.values_at_fault:
            raise Violation(f"Lost write: the node acknowledged a write after {fault.swapped_file} was {fault.kind}.")
        return Outcome.PASSED
    if lags:
        await nodes.kill(SURVIVOR)
        await nodes.start(VICTIM, LAGGARD)
        await nodes.read_all()
    await rules.replicas_become_right(nodes, may_restart=fault.kind in ERRORS + SWAPS)
    if workload is not recover and not has_lost_file:
        rules.nothing_is_set_aside(world)
    if fault.kind == "fails-once" and injector.calls[fault.call] == fault.number:
        _passed.add((is_single, workload, lags, replace(fault, kind="fails-for-good")))
    return Outcome.PASSED


async def start_cluster_with_damage(world: World, lags: bool, damage: Damage, scrubs_first: bool) -> Outcome:
    world.disks[VICTIM].restore(damage.applied_to(world.start), is_synced=True)
    nodes = Nodes(world)
    if not scrubs_first:
        nodes.may_scrub.clear()
    await nodes.start(*all_but(nodes, SURVIVOR, lags))
    if not scrubs_first:
        await nodes.read_all()
        await nodes.create(KEYS[-2])
    await nodes.scrub()
    if lags:
        await nodes.create(KEYS[-1])
        await nodes.read_all()
    rules.no_wrong_result(nodes.wrong_results)
    await rules.replicas_become_right(nodes, may_restart=True)
    return Outcome.PASSED


async def start_single_node_with_damage(world: World, damage: Damage, scrubs_first: bool) -> Outcome:
    """Check that a node without peers returns no wrong result, reports a loss, and does not add to it."""
    world.disks[VICTIM].restore(damaged := damage.applied_to(world.start), is_synced=True)
    nodes = Nodes(world)
    if not scrubs_first:
        nodes.may_scrub.clear()
    await nodes.start(VICTIM)
    if not scrubs_first:
        await nodes.read_all()
    await nodes.scrub()
    has_served = await nodes.read_all()
    await nodes.stop(VICTIM)
    rules.no_wrong_result(nodes.wrong_results)
    if not has_served:
        rules.fault_is_reported(world)
    rules.no_value_is_discarded(world, damaged)
    return Outcome.PASSED
