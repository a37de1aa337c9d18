"""Runs one seed: builds its world, patches the product for simulation, and checks the result."""

import gc
import logging
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from time import process_time
from typing import Any
from unittest.mock import patch

import structlog

from kvstore.cluster.transactions import priority_lock
from tests.simulation.checks import check_run
from tests.simulation.history import Violation
from tests.simulation.loop import SimulationLoop
from tests.simulation.options import MODES, SimulationOptions, draw_options
from tests.simulation.trace import Trace
from tests.simulation.world import Script, SimulatedWorld


@dataclass
class SeedReport:
    """The statistics of a run that passed."""

    seed: int
    options: SimulationOptions
    digest: str
    simulated_s: float
    cpu_s: float
    """The CPU time of the run, which does not depend on other load on the machine."""
    operations: int
    frames: int
    events: int
    event_counts: dict[str, int]
    outcomes: dict[str, int]
    healed_s: float
    """The time that the cluster took to converge after the faults were healed."""
    history_outcomes: Counter[str]
    """The number of the history clients' operations with each outcome."""


def run_seed(
    seed: int, options: SimulationOptions | None = None, *, verbose: bool = False, script: Script | None = None
) -> SeedReport:
    """Simulate one seed and check the run.

    Args:
        seed: Determines every random choice of the run.
        options: The workload and the faults. By default they are drawn from the seed.
        verbose: Print every event.
        script: A scenario that runs beside the load.

    Raises:
        Violation: A guarantee was broken. The exception's notes say how to replay the run.
    """
    was_collecting = gc.isenabled()
    gc.disable()  # The garbage collector would finalize abandoned coroutines at unpredictable moments.
    try:
        return _simulate(seed, options or draw_options(seed), verbose, script)
    finally:
        gc.collect(0)  # All objects of the run are in the youngest generation, so the rest need not be scanned.
        if was_collecting:
            gc.enable()


def _simulate(seed: int, options: SimulationOptions, verbose: bool, script: Script | None) -> SeedReport:
    began_s = process_time()
    loop = SimulationLoop()
    trace = Trace(verbose=verbose)
    world = SimulatedWorld(seed, options, loop, trace, script=script)
    with ExitStack() as stack:
        stack.callback(structlog.reset_defaults)
        structlog.configure(processors=[world.on_log_event], cache_logger_on_first_use=False)
        for product_patch in _product_patches(world):
            stack.enter_context(product_patch)
        try:
            try:
                loop.run(world.run())
                world.raise_if_failed()
                check_run(world)
            finally:
                digest = trace.digest
        except Violation as violation:
            violation.add_note(_reproduction_hint(seed, options, trace))
            if loop.errors:  # An internal error may be the cause of the violation.
                violation.add_note(f"first internal error: {loop.errors[0]}")
            raise
    outcomes: dict[str, int] = {}
    for operation in world.history.operations:
        outcomes[operation.outcome] = outcomes.get(operation.outcome, 0) + 1
    return SeedReport(
        seed,
        options,
        digest,
        loop.time(),
        process_time() - began_s,
        len(world.history.operations),
        world.network.frames,
        trace.events,
        world.injector.event_counts | world.epochs.event_counts,
        outcomes,
        world.healed_s,
        Counter(operation.outcome for operation in world.history_calls.history()),
    )


def _product_patches(world: SimulatedWorld) -> list[Any]:
    """Return the patches that connect the product to the simulated network and scale its constants down."""
    options = world.options
    patches = [
        patch("kvstore.cluster.identity.joining.fetch_topology", world.network.fetch_topology),
        patch("kvstore.server.member.identity_settings._peer_addresses_over_http", _no_http_peers),
        patch.object(logging.getLogger("kvstore.client"), "disabled", True),
        # With small steps, even a few keys take many steps to stream.
        patch("kvstore.cluster.rebalancing.throttle.STEP_ROWS", 2),
        patch("kvstore.cluster.rebalancing.stream.LISTED_PER_STEP", 1),
        patch("kvstore.cluster.coordination.writing.primary.BULK_WRITES_MIN", 2),
        patch("kvstore.cluster.transactions.abandoned.SWEEP_EVERY_S", options.sweep_every_s),
        patch.object(priority_lock, "IN_ORDER_KEYS_MAX", options.in_order_keys_max),
    ]
    if options.aggressive_gc:
        patches += [
            patch("kvstore.cluster.repair.tombstone_gc.collector.PASS_INTERVAL_S", 1.0),
            patch("kvstore.cluster.repair.tombstone_gc.collector.FULL_PASS_EVERY", 3),
            patch("kvstore.cluster.repair.tombstone_gc.collector.shortest_purge_after_s", lambda _: 0.0),
        ]
    if options.refills_filters:
        patches.append(patch.multiple("kvstore.cluster.replica.filters.key_filter", REFILL_KEYS_MIN=1, KEYS_PER_STEP=2))
    if options.marker_retention_s:
        patches += [
            patch("kvstore.cluster.outbox.sweeper.RETENTION_MS", int(1000 * options.marker_retention_s)),
            patch.multiple("kvstore.cluster.runtime.sweeps", SWEEP_EVERY_MS=0, PAUSE_S=options.marker_retention_s),
        ]
    if options.retention_s:
        modules = ("model.locks.forgetting", "replica.fenced_rows", "coordination.fencing.fence_guard")
        patches += [patch(f"kvstore.cluster.{each}.RETENTION_MS", int(1000 * options.retention_s)) for each in modules]
    return patches


async def _no_http_peers(*_: object, **__: object) -> list[Any]:
    return []


def _reproduction_hint(seed: int, options: SimulationOptions, trace: Trace) -> str:
    """Return the seed's options, the command that replays it, and the hash of its trace."""
    flags = (f" --{name}" for name, (draw, _) in MODES.items() if draw(seed) == options != draw_options(seed))
    mode = " --liveness" if options.liveness_shape else next(flags, "")
    replay = f"to replay with all events: python -m tests.simulation {seed}{mode}"
    return f"seed {seed}: {options.describe()}\n{replay}\ntrace {trace.digest}"
