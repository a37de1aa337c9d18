"""Tests of the progress lines that a command writes when stderr is not a terminal."""

import pytest

from kvstore.cli.common.terminal.progress import ProgressDisplay


def test_idle_command_does_not_repeat_its_progress_line(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressDisplay(every_s=0) as progress:
        for written in (0, 0, 0, 1, 1):
            progress.show(f"{written} written", 0, None)
    assert capsys.readouterr().err.splitlines() == ["0 written", "1 written"]
