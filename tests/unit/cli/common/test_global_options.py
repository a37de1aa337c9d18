"""Tests of the choice between `--endpoints` and `--file`."""

import click
import pytest
from click.core import ParameterSource

from kvstore.cli.common.global_options import CliOptions

DEFAULT = ParameterSource.DEFAULT
ENVIRONMENT = ParameterSource.ENVIRONMENT
COMMAND_LINE = ParameterSource.COMMANDLINE
NODES = ("http://a", "http://b")


@pytest.mark.parametrize(
    ("endpoints_from", "file_from", "chosen"),
    [
        (DEFAULT, DEFAULT, None),
        (DEFAULT, ENVIRONMENT, "app.db"),
        (DEFAULT, COMMAND_LINE, "app.db"),
        (ENVIRONMENT, DEFAULT, None),
        (ENVIRONMENT, COMMAND_LINE, "app.db"),
        (COMMAND_LINE, DEFAULT, None),
        (COMMAND_LINE, ENVIRONMENT, None),
    ],
)
def test_command_line_overrides_environment_when_choosing_between_endpoints_and_file(
    endpoints_from: ParameterSource, file_from: ParameterSource, chosen: str | None
) -> None:
    file = None if file_from is DEFAULT else "app.db"
    assert CliOptions(NODES, None, endpoints_from, file, file_from).chosen_file() == chosen


@pytest.mark.parametrize(("source", "option_name"), [(ENVIRONMENT, "KVSTORE_FILE"), (COMMAND_LINE, "--file")])
def test_endpoints_and_file_from_the_same_source_are_a_usage_error(source: ParameterSource, option_name: str) -> None:
    with pytest.raises(click.UsageError, match=option_name):
        CliOptions(NODES, None, source, "app.db", source).chosen_file()
