"""The table, the exit code and the time limit of `make campaign` (whole_campaign.py)."""

from __future__ import annotations

import time

import pytest

from kvstore.cli.common.errors import ExitCode
from tests.e2e.verify import whole_campaign
from tests.e2e.verify.campaign import Row
from tests.e2e.verify.whole_campaign import Deadline, ResultLine, exit_code, parse_arguments, run_mutants, run_seeds
from tests.simulation.faults import Caught


def fake_search(name: str) -> tuple[str, Caught | None]:
    """Stand in for the search for a mutant, and detect only the mutant named "seen". Runs in a worker process."""
    return name, Caught(3, 1.0, "it was seen") if name == "seen" else None


def endless_search(name: str) -> tuple[str, Caught | None]:
    """Stand in for a search that does not finish."""
    time.sleep(600)
    return name, None


@pytest.mark.extended
def test_undetected_mutant_fails_the_campaign() -> None:
    seen, unseen = run_mutants(["seen", "unseen"], 1, Deadline(1.0), fake_search)

    assert (seen.result, seen.code) == ("caught", ExitCode.DONE)
    assert unseen.result.startswith("NOT CAUGHT")
    assert exit_code([seen, unseen]) is ExitCode.UNEXPECTED


@pytest.mark.extended
def test_unfinished_work_is_stopped_at_the_time_limit() -> None:
    (line,) = run_mutants(["a"], 1, Deadline(0.02), endless_search)

    assert line.result == "INCOMPLETE: the time limit was reached"
    assert line.code is ExitCode.UNEXPECTED


def test_seeds_that_were_not_run_are_reported() -> None:
    line = run_seeds(parse_arguments(["--seeds", "5", "--jobs", "1"]), Deadline(0.0))

    assert line.result == "INCOMPLETE: the time limit was reached after 0 seeds"
    assert line.code is ExitCode.UNEXPECTED


@pytest.mark.parametrize(
    ("row", "result", "code"),
    [
        (Row("kill", {"set": "valid", "vote": "valid"}), "valid (2 workloads)", ExitCode.DONE),
        (Row("kill", {"set": "valid", "vote": "violated"}), "valid: set; violated: vote", ExitCode.VIOLATION),
        (Row("kill", {"set": "undecided"}), "undecided: set", ExitCode.UNEXPECTED),
        (Row("kill", {"set": "valid"}, liveness_failures=["a read"]), "valid (1 workloads)", ExitCode.VIOLATION),
        (Row("kill", is_complete=False), "nothing", ExitCode.UNEXPECTED),
    ],
)
def test_row_of_the_fault_matrix_becomes_a_result_line(row: Row, result: str, code: ExitCode) -> None:
    line = whole_campaign._matrix_line(row)

    assert (line.result, line.code) == (result, code)


def test_violation_outranks_an_inconclusive_result() -> None:
    lines = [ResultLine("a", "b", "c", "d", code) for code in (ExitCode.DONE, ExitCode.UNEXPECTED, ExitCode.VIOLATION)]

    assert exit_code(lines) is ExitCode.VIOLATION
    assert exit_code(lines[:2]) is ExitCode.UNEXPECTED
    assert exit_code(lines[:1]) is ExitCode.DONE
