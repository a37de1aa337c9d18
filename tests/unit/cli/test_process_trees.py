"""Finding a command's descendants with `ps`, as `lock run` and `watch` do at a terminal on macOS."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from kvstore.cli.common.process_trees import running_trees


@pytest.mark.skipif(not Path("/bin/ps").exists(), reason="ps is not installed")
def test_descendants_are_found_while_they_run() -> None:
    script = "sh -c 'echo $$; read line'; true"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        child = int(shell.stdout.readline())
        assert running_trees([shell.pid]) == [shell.pid, child]
    assert running_trees([shell.pid, child]) == []
