"""Runs the protocol models with many seeds: `python -m tests.simulation.protocol.campaign [SEEDS] [FIRST]`.

The command prints the failing seeds of each preset, and exits with 1 if there were any.
"""

import sys
from functools import partial

from tests.simulation.protocol import (
    later_write_model,
    overlap_model,
    policy_lease_model,
    rebalancing_model,
    recovery_clock_model,
    register_presets,
    request_log_model,
    state_loss_model,
    token_lease_model,
    wrong_clock_model,
)
from tests.simulation.protocol.fast_path_proposers import FastPathProposer, PlainPromiseProposer
from tests.simulation.protocol.forgetting_model import ForgettingModel
from tests.simulation.protocol.group_model import GroupModel
from tests.simulation.protocol.listing_model import ListingModel
from tests.simulation.protocol.lost_page_model import LostPageModel
from tests.simulation.protocol.register_model import Rules


def main(seeds: int = 20_000, first: int = 0) -> int:
    """Run `seeds` schedules of every preset, and return the exit code."""
    found = 0
    schedules = [
        (name, partial(register_presets.is_correct, options=options, rules=Rules()))
        for name, options in register_presets.PRESETS.items()
    ]
    schedules += [
        (
            f"{name}, {proposer.__name__}",
            partial(register_presets.is_correct, options=options, rules=Rules(proposer=proposer)),
        )
        for proposer in (FastPathProposer, PlainPromiseProposer)
        for name, options in register_presets.PRESETS.items()
    ]
    schedules += [
        (name, partial(state_loss_model.is_correct, options=options, rules=Rules()))
        for name, options in state_loss_model.PRESETS.items()
    ]
    for model in (rebalancing_model, request_log_model):
        schedules += [(name, partial(model.is_correct, options=options)) for name, options in model.PRESETS.items()]
    schedules += [("one clock far ahead", partial(wrong_clock_model.is_correct, rules=Rules()))]
    schedules += [("overlapping quorums", overlap_model.is_correct)]
    schedules += [("groups of transactions", lambda seed: GroupModel(seed).is_serializable())]
    schedules += [("snapshot listings", lambda seed: ListingModel(seed).is_serializable())]
    schedules += [("prepared ballots and hidden weak writes", later_write_model.is_correct)]
    schedules += [("the clock in a recovery", recovery_clock_model.is_correct)]
    schedules += [("policy leases", policy_lease_model.is_correct)]
    schedules += [("token leases", token_lease_model.is_correct)]
    schedules += [("forgotten locks and tokens", lambda seed: ForgettingModel(seed).is_correct())]
    schedules += [("a lost page", lambda seed: LostPageModel(seed).is_correct())]
    for name, is_correct in schedules:
        bad = [seed for seed in range(first, first + seeds) if not is_correct(seed)]
        found += len(bad)
        print(f"{name}: {seeds} seeds from {first}, {len(bad)} violations {bad[:5] or ''}", flush=True)
    return int(found > 0)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
