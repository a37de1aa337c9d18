"""Many more seeds than the suite runs: `python -m tests.simulation.protocol.campaign [SEEDS] [FIRST]`.

Prints each violation with its preset and seed, and exits 1 if there was one.
"""

from __future__ import annotations

import sys
from functools import partial

from tests.simulation.protocol import test_fast_path_schedules as straight
from tests.simulation.protocol import test_rebalancing_schedules as moving
from tests.simulation.protocol import test_register_schedules as plain
from tests.simulation.protocol import test_request_log_schedules as logs
from tests.simulation.protocol import test_state_loss_schedules as forgetful
from tests.simulation.protocol import test_wrong_clock_schedules as wrong_clocks
from tests.simulation.protocol.register_model import Rules


def main(seeds: int = 20_000, first: int = 0) -> int:
    found = 0
    schedules = [
        (name, partial(plain.holds, options=options, rules=Rules())) for name, options in plain.PRESETS.items()
    ]
    schedules += [
        (f"{name}, {proposer.__name__.lower()}", partial(plain.holds, options=options, rules=Rules(proposer=proposer)))
        for proposer in (straight.Straight, straight.First)
        for name, options in plain.PRESETS.items()
    ]
    schedules += [
        (name, partial(forgetful.holds, options=options, rules=Rules())) for name, options in forgetful.PRESETS.items()
    ]
    schedules += [(name, partial(moving.holds, options=options)) for name, options in moving.PRESETS.items()]
    schedules += [(name, partial(logs.holds, options=options)) for name, options in logs.PRESETS.items()]
    schedules += [("a clock that is wrong", partial(wrong_clocks.holds, rules=Rules()))]
    for name, holds in schedules:
        bad = [seed for seed in range(first, first + seeds) if not holds(seed)]
        found += len(bad)
        print(f"{name}: {seeds} seeds from {first}, {len(bad)} violations {bad[:5] or ''}", flush=True)
    return int(found > 0)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
