"""`kvstore verify --local` while members change, all workloads at once. It must end valid."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.cli.common.errors import ExitCode
from tests.support.cli_runner import Cli

SEED = "1"
"""It draws the order that takes the fewest changes."""


@pytest.mark.cluster
@pytest.mark.timeout(600)
def test_a_join_and_a_leave_end_valid(tmp_path: Path) -> None:
    ended = Cli([])(
        *("verify", "--local", "--time", "1s", "--faults", "join,leave", "--seed", SEED, "--rate", "60"),
        *("--data", str(tmp_path), "-o", "json"),
    )
    assert ended.code == ExitCode.DONE, f"{ended.out.decode()}\n{ended.err}"
    assert {fault["fault"] for fault in ended.json()["faults"] if fault["acted"]} == {"join", "leave"}
