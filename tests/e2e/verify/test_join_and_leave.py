"""`kvstore verify --local` runs all workloads during membership changes and finds no violation."""

from pathlib import Path

import pytest

from kvstore.cli.common.errors import ExitCode
from tests.support.cli_runner import Cli

SEED = "1"
"""A seed whose order of faults needs the fewest membership changes, which keeps the test short."""


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.alone  # Four nodes and all workloads need nearly two cores, or the join misses its deadline.
@pytest.mark.timeout(600)
def test_run_with_a_join_and_a_leave_is_valid(tmp_path: Path) -> None:
    result = Cli([])(
        *("verify", "--local", "--time", "1s", "--faults", "join,leave", "--seed", SEED, "--rate", "60"),
        *("--data", str(tmp_path), "-o", "json"),
    )
    assert result.code == ExitCode.DONE, f"{result.out.decode()}\n{result.err}"
    assert {fault["fault"] for fault in result.json()["faults"] if fault["acted"]} == {"join", "leave"}
