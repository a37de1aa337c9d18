"""Declares what a test needs besides the Python packages. Without it, the test fails in CI and is skipped elsewhere."""

import os
import shutil
from typing import NoReturn

import pytest

from tests.support.repository import ROOT

COMPAT_PROGRAMS = ROOT / ".compat" / "bin"
"""The directory into which `make compat` installs programs."""


def cannot_run(reason: str) -> NoReturn:
    """Skip the test, or fail it if the environment has CI=true."""
    if os.environ.get("CI") == "true":
        pytest.fail(f"This test must run in CI, but {reason}", pytrace=False)
    pytest.skip(reason)


def require_program(name: str, *other_names: str) -> str:
    """Return the path of a program in .compat/bin, on PATH or in /usr/sbin. Call cannot_run() if it is missing."""
    directories = os.pathsep.join([str(COMPAT_PROGRAMS), os.environ["PATH"], "/usr/sbin"])
    for candidate in (name, *other_names):
        if path := shutil.which(candidate, path=directories):
            return path
    cannot_run(f"{name} is not installed")
