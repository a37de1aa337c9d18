"""Runs a few random seeds and the seeds that once found a bug. campaign.py runs many more."""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from tests.simulation.options import (
    SimulationOptions,
    draw_bounded_options,
    draw_command_options,
    draw_mirror_options,
    draw_options,
    draw_quorum_options,
    draw_site_options,
)
from tests.simulation.runner import SeedReport, run_seed
from tests.support.tiers import quick_first

SEEDS = 24
CHUNK = 2
REGRESSIONS = tomllib.loads((Path(__file__).parent / "regressions.toml").read_text())["found"]


@pytest.mark.extended
@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_random_seeds_have_no_violation(first: int) -> None:
    reports: list[SeedReport] = [run_seed(seed) for seed in range(first, first + CHUNK)]
    assert sum(report.outcomes.get("ok", 0) for report in reports) > 100, "too few operations succeeded"


@pytest.mark.parametrize("seed", quick_first(1, range(SEEDS)))
def test_seed_with_mirrors_has_no_violation(seed: int) -> None:
    run_seed(seed, draw_mirror_options(seed))


@pytest.mark.parametrize("seed", quick_first(1, range(SEEDS // 2)))
def test_seed_with_quorum_clients_has_no_violation(seed: int) -> None:
    run_seed(seed, draw_quorum_options(seed))


@pytest.mark.parametrize("seed", quick_first(1, range(SEEDS)))
def test_seed_with_bounded_reads_has_no_violation(seed: int) -> None:
    run_seed(seed, draw_bounded_options(seed))


@pytest.mark.parametrize("seed", quick_first(1, range(SEEDS // 2)))
def test_seed_with_command_clients_has_no_violation(seed: int) -> None:
    run_seed(seed, draw_command_options(seed))


def _as_param(regression: dict[str, Any]) -> Any:
    marks = [pytest.mark.xfail(strict=True, reason=regression["known"])] if "known" in regression else []
    return pytest.param(regression, id=f"seed {regression['seed']}", marks=marks)


@pytest.mark.extended
@pytest.mark.parametrize("regression", [_as_param(regression) for regression in REGRESSIONS])
def test_regression_seed_has_no_violation(regression: dict[str, Any]) -> None:
    run_seed(regression["seed"], SimulationOptions(**regression["options"]))


def test_seeds_of_the_suite_cover_every_option() -> None:
    """Each seed turns most options off, but every option must be on in at least one seed."""
    draws = draw_options, draw_mirror_options, draw_bounded_options, draw_command_options, draw_site_options
    drawn = [draw(seed) for seed in range(SEEDS) for draw in draws]
    default = SimulationOptions()
    for name in SimulationOptions.__dataclass_fields__:
        if name not in ("value_bytes", "catches_up", "replicas", "sites", "liveness_shape", "distance_s"):
            assert any(getattr(options, name) != getattr(default, name) for options in drawn), name


@pytest.mark.extended
def test_node_that_joins_again_does_not_follow_its_earlier_policies() -> None:
    run_seed(14, draw_command_options(14))


@pytest.mark.parametrize("seed", quick_first(1, range(SEEDS // 2)))
def test_seed_with_sites_has_no_violation(seed: int) -> None:
    run_seed(seed, draw_site_options(seed))
