"""Tests that a run fails when the product catches and logs an unexpected exception."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from kvstore.cluster.repair.tombstone_gc.collector import TombstoneCollector
from kvstore.cluster.runtime.tasks import call_safely
from tests.simulation.coordinator_failures import QUIET
from tests.simulation.faults import Mutant, catch
from tests.simulation.history import Violation
from tests.simulation.runner import run_seed


def raise_bug():
    raise ZeroDivisionError


async def raise_bug_in_task(*_):
    raise_bug()


async def fail_callback(world):
    world.loop.call_soon(call_safely, raise_bug, context=world.machines[0].process.lifetime.context)


async def fail_background_task(world):
    process = world.machines[0].process
    world.loop.call_soon(process.tasks.spawn, raise_bug_in_task(), "bug", context=process.lifetime.context)


async def fail_tombstone_gc(world):
    with patch.object(TombstoneCollector, "run_pass", raise_bug_in_task):
        await asyncio.sleep(2.0)  # In virtual time, this covers at least one pass.


@pytest.mark.parametrize("script", [fail_callback, fail_background_task, fail_tombstone_gc])
def test_exception_logged_by_the_product_fails_the_run(script) -> None:
    with pytest.raises(Violation, match=r"Internal error: .*ZeroDivisionError"):
        run_seed(0, replace(QUIET, aggressive_gc=True), script=script)


def test_outdated_mutant_does_not_count_as_caught_when_its_error_causes_another_violation() -> None:
    async def script(world):
        call_safely(raise_bug, "an argument that the function does not take")
        raise Violation("Missed deadline")

    with pytest.raises(TypeError, match="no longer fits the product"):
        catch(Mutant("outdated", "", "", list, QUIET, script), 1)
