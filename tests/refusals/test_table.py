import subprocess
import sys
from pathlib import Path

import pytest

from kvstore import errors
from tests.refusals.coverage import omissions


@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.parametrize("marks", ["not extended", "extended"])
def test_every_row_meets_every_refusal(marks):
    """The table needs a process of its own, because virtual time replaces the clocks and sockets of all threads."""
    rows = sorted(Path(__file__).with_name("rows").glob("[a-z]*.py"))
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-m", marks, *rows]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_lint_reports_a_new_error(monkeypatch):
    monkeypatch.setitem(errors.ERROR_CLASS_BY_CODE, "frozen", errors.NotApplied)
    (message,) = omissions()
    assert "frozen has no column" in message
