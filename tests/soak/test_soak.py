"""Each soak has a process of its own, because it also measures the product's global variables."""

import subprocess
import sys

import pytest

from tests.soak.mutants import LEAKS
from tests.soak.verdict import EXIT_GROWTH, grows
from tests.specification.mutants import ROOT


def run(module: str, *arguments: str, code: int = 0) -> str:
    command = [sys.executable, "-m", f"tests.soak.{module}", *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout


@pytest.mark.extended
def test_nothing_grows_quickly() -> None:
    run("virtual", "--rounds=10", "--uses=1", "--slack=40")


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_everything_levels_off_within_a_year() -> None:
    run("virtual")


@pytest.mark.extended
def test_soak_finds_a_leak_on_disk_and_one_in_memory() -> None:
    output = run("mutants", "--rounds=10", "--uses=1", code=EXIT_GROWTH)
    assert [name for name in LEAKS if f"Keeps growing: {name}:" not in output] == []


def test_mutants_fit_the_source() -> None:
    assert all(mutant.new in mutant.mutated_source() for mutant in LEAKS.values())


@pytest.mark.parametrize(
    ("size_at", "is_leak"),
    [
        pytest.param(lambda week: week // 3, True, id="slow leak"),
        pytest.param(lambda week: week + week % 2 * 5, True, id="noisy leak"),
        pytest.param(lambda week: 10 * max(week - 28, 0), True, id="late leak"),
        pytest.param(lambda week: 10 * min(week, 22), False, id="cache that fills"),
        pytest.param(lambda week: 10 * (week % 11), False, id="sawtooth"),
        pytest.param(lambda week: 100 * (week > 28), False, id="single step"),
    ],
)
def test_verdict_tells_leaks_from_bounded_patterns(size_at, is_leak: bool) -> None:
    assert grows([size_at(week) for week in range(40)], slack=2) == is_leak
