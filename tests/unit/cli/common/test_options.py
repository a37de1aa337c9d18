"""Tests of duration options and of the environment variables of options."""

import click
import pytest
from click.testing import CliRunner

from kvstore.cli.common.options import DURATION, option


@pytest.mark.parametrize(
    ("text", "seconds"), [("250ms", 0.25), ("2s", 2.0), ("1.5m", 90.0), ("1h", 3600.0), ("7d", 604800.0)]
)
def test_duration_is_converted_to_seconds(text: str, seconds: float) -> None:
    assert DURATION.convert(text, None, None) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "-2", "1e3", "٣", "1m30", "s", "-1s", "1 s", "1w", "1e3s", "٣s", "inf"])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(click.BadParameter):
        DURATION.convert(text, None, None)


def test_variable_name_is_derived_from_the_longest_flag() -> None:
    @click.command()
    @option("-x", "--much-longer", default="no")
    def command(much_longer: str) -> None: ...

    assert command.params[0].envvar == "KVSTORE_MUCH_LONGER"


def test_quotes_and_trailing_whitespace_from_env_files_are_stripped_from_typed_variables() -> None:
    @click.command()
    @option("--wait", type=DURATION)
    @option("--count", type=int)
    @option("--is-on", is_flag=True)
    @option("--text")
    def command(**values: object) -> None:
        click.echo(repr(list(values.values())))

    variables = {"WAIT": '"2s"\r', "COUNT": "'3' ", "IS_ON": '"TRUE"\r', "TEXT": '"n1"\r'}
    result = CliRunner().invoke(command, env={f"KVSTORE_{name}": value for name, value in variables.items()})
    assert result.output == "[2.0, 3, True, '\"n1\"']\n"
