"""Compares the stores with the model, and checks the specification itself. `make campaign` runs more examples."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from tests.specification.quick_runs import EXAMPLES, QUICK_AREAS
from tests.support.repository import ROOT

PARTS = {"file": 2, "node": 3}
"""The areas of these stores are divided among several tests, which can run side by side."""
RUNS = [(store, part) for store in EXAMPLES for part in range(PARTS.get(store, 1))]


def run_in_process(*arguments: str) -> None:
    """Virtual time replaces the clocks of the whole process."""
    run = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, f"{run.stdout}{run.stderr}"


@pytest.mark.timeout(900)
@pytest.mark.parametrize("store", QUICK_AREAS)
def test_first_examples_agree_with_the_model(store: str) -> None:
    areas = (f"--area={area}" for area in QUICK_AREAS[store])
    run_in_process("-m", "tests.specification", store, *areas, "--limit=1", "--no-shrink")


def test_make_test_runs_every_area() -> None:
    assert set().union(*QUICK_AREAS.values()) == set().union(*EXAMPLES.values())


@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("store", "part"), RUNS)
def test_store_agrees_with_the_model(store: str, part: int) -> None:
    areas = [*EXAMPLES[store]][part :: PARTS.get(store, 1)]
    run_in_process("-m", "tests.specification", store, *(f"--area={area}" for area in areas), "--quick", "--no-shrink")


@pytest.mark.extended
def test_example_ends_although_renewals_leave_no_quiet_period() -> None:
    run_in_process("-m", "tests.specification", "cluster", "--area=locks", "--example=62001", "--no-shrink")


@pytest.mark.extended
def test_audit_leaves_an_expired_value_in_the_store() -> None:
    run_in_process("-m", "tests.specification.audit_check")


def test_model_imports_nothing_from_the_product() -> None:
    imported = set()
    for path in Path(__file__).with_name("model").glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                imported |= {node.module} if isinstance(node, ast.ImportFrom) else {name.name for name in node.names}
    others = {name.partition(".")[0] for name in imported if not name.startswith("tests.specification.model.")}
    assert others
    assert others <= sys.stdlib_module_names
