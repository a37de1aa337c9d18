"""Checks that the mutants fit the source, and that their runner counts only a wrong result as a catch."""

import json
import subprocess
import sys
from pathlib import Path
from types import FunctionType

import pytest

from kvstore.client.mirrors import erasures
from tests.specification.mutants import Mutant, load
from tests.specification.quick_runs import EXAMPLES
from tests.support.repository import ROOT


def in_policy_change(code: str, run: str = "file quotas") -> Mutant:
    """Return a mutant that runs this statement whenever a policy changes."""
    old = "ended = self.ended\n"
    return Mutant("sample", "", "cluster/model/policies.py", old, f"{old}        {code}\n", run)


def at_import(code: str) -> Mutant:
    old = "# Each public name is imported on first use"
    return Mutant("sample", "", "kvstore/__init__.py", old, f"{code}\n{old}")


def run_mutants(directory: Path, mutants: list[Mutant], *options: str) -> subprocess.CompletedProcess[str]:
    lines = []
    for mutant in mutants:
        lines += ["[[mutant]]", *(f"{name} = {json.dumps(value)}" for name, value in mutant._asdict().items())]
    (file := directory / "mutants.toml").write_text("\n".join(lines))
    command = [sys.executable, "-m", "tests.specification.mutants", f"--file={file}", "--no-fallback", *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def assert_all_broken(directory: Path, by_reason: dict[str, Mutant], *options: str) -> None:
    mutants = [mutant._replace(name=f"sample-{number}") for number, mutant in enumerate(by_reason.values())]
    result = run_mutants(directory, mutants, *options)
    assert f"caught 0 of {len(mutants)} mutants (0 missed," in result.stdout, result.stdout + result.stderr
    assert result.returncode == 1
    for reason, report in zip(by_reason, result.stdout.split("BROKEN sample")[1:], strict=True):
        assert reason in report


def test_every_mutant_fits_the_source_and_names_an_existing_run() -> None:
    kept = load()
    assert len({mutant.name for mutant in kept}) == len(kept)
    for mutant in kept:
        mutant.mutated_source()
        store, area = mutant.run.split()
        assert area in EXAMPLES.get(store, ()), mutant.name


@pytest.mark.parametrize("code", ["renamed()", "[renamed for _ in ended]", "ended = lambda: renamed"])
def test_undefined_name_is_found_without_running_the_mutant(code: str) -> None:
    with pytest.raises(NameError, match="leaves renamed undefined"):
        in_policy_change(code).mutated_source()


def test_function_with_annotations_is_patched_after_its_import(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each mutant first passes all examples in a fork, and the campaign takes an hour longer."""
    old = "return min(max(PAUSE_FACTOR * poll_s, PAUSE_S_MIN), PAUSE_S_MAX)"
    mutant = Mutant("sample", "", "kvstore/client/mirrors/erasures.py", old, "return -1")
    function = FunctionType(erasures.pause_after_s.__code__, vars(erasures))
    by_line = {function.__code__.co_firstlineno: [function]}
    monkeypatch.setattr("tests.specification.mutants.loaded_functions", lambda: by_line)
    mutant.patch_function()
    assert function(0) == -1


@pytest.mark.extended
def test_mutant_that_cannot_start_is_broken(tmp_path: Path) -> None:
    by_reason = {
        "leaves renamed undefined": in_policy_change("renamed()"),
        "occurs 0 times": at_import("")._replace(old="code that was removed"),
        "ZeroDivisionError": at_import("1 / 0"),
        "exited without a result": at_import("import os; os._exit(0)"),
    }
    assert_all_broken(tmp_path, by_reason)


def test_mutant_that_times_out_is_broken(tmp_path: Path) -> None:
    assert_all_broken(tmp_path, {"Timeout": at_import("import signal; signal.pause()")}, "--timeout=0.1")


@pytest.mark.extended
def test_mutant_that_raises_in_a_client_a_node_or_a_command_is_broken(tmp_path: Path) -> None:
    by_reason = {
        "KeyError": in_policy_change("{}[prefix]"),
        "AttributeError": in_policy_change("self.renamed", "node quotas"),
        "TypeError": in_policy_change("self.encode(prefix)", "file commands"),
    }
    assert_all_broken(tmp_path, by_reason)


@pytest.mark.extended
@pytest.mark.parametrize(("code", "status", "exit_code"), [("by_prefix = {}", "caught", 0), ("pass", "MISSED", 1)])
def test_only_a_wrong_result_is_caught(tmp_path: Path, code: str, status: str, exit_code: int) -> None:
    result = run_mutants(tmp_path, [in_policy_change(code, "namespaced-file quotas")])
    assert (result.stdout.split()[0], result.returncode) == (status, exit_code), result.stdout + result.stderr
