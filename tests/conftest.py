"""Pytest settings that apply to all tests."""

from __future__ import annotations

import os
import signal
import sys

import pytest
from hypothesis import HealthCheck, settings

# No test may fail because the machine is slow.
settings.register_profile(
    "untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture]
)
settings.load_profile("untimed")

# The tests start hundreds of processes, and without cached bytecode each would compile the project again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

for ignored in (signal.SIGINT, signal.SIGHUP):
    # Under nohup or as a background job, pytest starts with these signals ignored. Child processes would inherit that,
    # and a test of Ctrl-C would wait forever.
    if signal.getsignal(ignored) == signal.SIG_IGN:
        signal.signal(ignored, signal.default_int_handler if ignored == signal.SIGINT else signal.SIG_DFL)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--store", metavar="ADDRESS", help="run tests/contracts/stores against this empty store")
