"""Runs a sample of the disk fault sweep."""

import subprocess
import sys

import pytest

from tests.disk_faults.mutants import MUTANTS
from tests.support.repository import ROOT
from tests.support.requirements import cannot_run, require_program


def run_module(*arguments):
    if sys.platform != "linux":
        cannot_run("the sweep needs Linux")
    require_program("cc")
    result = subprocess.run([sys.executable, "-m", *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.extended
@pytest.mark.parametrize("cases", [15, 60])
def test_stores_survive_a_sample_of_disk_faults(cases):
    run_module("tests.disk_faults", f"--sample={cases}")


def test_every_mutant_applies():
    for mutant in MUTANTS:
        compile(mutant.mutated_source(), mutant.file, "exec")


@pytest.mark.extended
@pytest.mark.parametrize("name", [mutant.name for mutant in MUTANTS])
def test_sweep_catches_the_mutant(name):
    run_module("tests.disk_faults.mutants", name)
