"""deploy/choose_python.py picks the interpreter for the virtual environment. Tested with real and fake ones."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support.repository import ROOT

SCRIPT = ROOT / "deploy" / "choose_python.py"
NAME = f"python{sys.version_info.major}.{sys.version_info.minor}"
ABI = f"{sysconfig.get_config_var('SOABI')} {sys.platform}"


def choose_python(*directories: Path) -> tuple[str, str]:
    """Run the script with these directories as PATH, if any. Return the chosen interpreter and its stderr."""
    path = os.pathsep.join(map(str, directories)) or os.environ["PATH"]
    run = subprocess.run(
        [sys.executable, str(SCRIPT)], env={**os.environ, "PATH": path}, capture_output=True, text=True, check=True
    )
    return run.stdout.strip(), run.stderr


def fake_interpreter(directory: Path, script: str) -> Path:
    """Create a fake interpreter that runs the given shell command."""
    directory.mkdir()
    program = directory / NAME
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    return program


def test_chosen_interpreter_has_the_same_python_version() -> None:
    """The pinned packages and the other make targets depend on the requested version."""
    python, _ = choose_python()
    code = "import sysconfig; print(sysconfig.get_config_var('SOABI'))"
    run = subprocess.run([python, "-c", code], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == sysconfig.get_config_var("SOABI")


def test_clearly_faster_interpreter_is_chosen_and_reported(tmp_path: Path) -> None:
    fast = fake_interpreter(tmp_path / "fast", f"echo 0.0000001 {ABI}")
    python, stderr = choose_python(tmp_path / "fast")
    assert python == str(fast)
    assert f"{fast} is" in stderr
    assert sys.executable in stderr


@pytest.mark.parametrize(
    "script",
    ["exit 127", "echo nonsense", f"echo 1e9 {ABI}", "echo 0.0000001 cpython-313t-elsewhere linux", ":"],
    ids=["fails", "noise", "slow", "other kind", "silent"],
)
def test_slower_broken_or_incompatible_interpreter_is_skipped(tmp_path: Path, script: str) -> None:
    """Examples are the shims of version managers, and builds with another ABI."""
    bad = fake_interpreter(tmp_path / "bad", script)
    assert choose_python(tmp_path / "bad")[0] != str(bad)
