"""Tests of the check that a command exists before its lock is acquired."""

import pytest

from kvstore.cli.common.processes.child_process import CannotStart, require_command_exists


def test_missing_command_fails_with_exit_code_127() -> None:
    require_command_exists("sh")
    require_command_exists("/")  # the path exists, and only exec can tell that it is not executable
    with pytest.raises(CannotStart) as caught:
        require_command_exists("no-such-command-anywhere")
    assert caught.value.exit_code == 127
