"""Tests of the options of `kvstore serve` and of how it reports an invalid configuration."""

import subprocess
import sys

from kvstore.cli.common.errors import ExitCode
from kvstore.server.config.settings import SETTINGS
from tests.support.cli_runner import Cli
from tests.unit.cli.all_commands import commands


def test_serve_has_an_option_for_every_setting() -> None:
    flags = {flag for parameter in commands()["serve"].params for flag in parameter.opts}
    assert {setting.flag for setting in SETTINGS} <= flags


def test_serve_reports_all_configuration_errors_at_once_with_exit_code_2() -> None:
    result = subprocess.run(
        [sys.executable, "-m", "kvstore", "serve", "--name", "no name", "--http", "0.0.0.0:x"],
        capture_output=True,
        check=False,
        text=True,
    )
    assert result.returncode == ExitCode.USAGE
    assert all(flag in result.stderr for flag in ("--name", "--http", "--peer is missing", "--members is missing"))
    assert "Traceback" not in result.stderr


def test_serve_warns_about_a_variable_that_is_not_a_setting() -> None:
    result = Cli([])("serve", KVSTORE_DATA_DIR="./data")
    assert result.code == ExitCode.USAGE
    assert "ignoring environment variables that are not node settings: KVSTORE_DATA_DIR\n" in result.err
    assert "--data is missing" in result.err
