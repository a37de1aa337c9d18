"""Tests of the parts of `kvstore lock` that need no store."""

import os

import click
import pytest
from click.core import ParameterSource

from kvstore.cli.commands.lock.command import release_command
from kvstore.cli.commands.lock.run import command_environment, grace_period_s
from kvstore.cli.common.global_options import CliOptions

DEFAULT = ParameterSource.DEFAULT
COMMAND_LINE = ParameterSource.COMMANDLINE
NODES = ("http://a", "http://b")


def test_child_environment_has_lock_fence_and_endpoints_but_no_lock_options() -> None:
    inherited = {
        "PATH": "/bin",
        "KVSTORE_TTL": "30s",  # would give the values of a nested `put` a TTL
        "KVSTORE_WAIT": "1m",
        "KVSTORE_OWNER": "me",
        "KVSTORE_PERMITS": "1",
        "KVSTORE_FENCE": "3",
        "KVSTORE_LOCK": "outer",
        "KVSTORE_FILE": "app.db",
        "KVSTORE_TIMEOUT": "2s",
    }
    assert command_environment(inherited, CliOptions(NODES, None), "report", 42) == {
        "PATH": "/bin",
        "KVSTORE_TIMEOUT": "2s",
        "KVSTORE_LOCK": "report",
        "KVSTORE_FENCE": "42",
        "KVSTORE_ENDPOINTS": "http://a,http://b",
    }


def test_child_environment_has_the_absolute_path_of_the_file() -> None:
    options = CliOptions(NODES, None, DEFAULT, "app.db", COMMAND_LINE)
    found = command_environment({"KVSTORE_ENDPOINTS": "x"}, options, "report", 42)
    assert found["KVSTORE_FILE"] == os.path.abspath("app.db")
    assert found["KVSTORE_ENDPOINTS"] == f"file:{os.path.abspath('app.db')}"


def test_semaphore_holder_gets_no_fencing_token() -> None:
    """The token of a later holder would fence off an earlier holder whose permit is still valid."""
    found = command_environment({"KVSTORE_FENCE": "3"}, CliOptions(NODES, None), "l", None)
    assert found["KVSTORE_LOCK"] == "l"
    assert "KVSTORE_FENCE" not in found


def test_semaphore_passes_on_the_token_of_an_outer_lock() -> None:
    outer = command_environment({}, CliOptions(NODES, None), "outer", 3)
    assert command_environment(outer, CliOptions(NODES, None), "slots", None)["KVSTORE_FENCE"] == "outer=3"


def test_grace_period_is_at_most_a_third_of_the_lease() -> None:
    assert grace_period_s(10.0) == 2.0
    assert grace_period_s(1.0) == pytest.approx(1 / 3)


@pytest.mark.parametrize(
    ("arguments", "name", "token"),
    [
        (["l", "plain"], "l", "plain"),
        (["l", "-"], "l", "-"),
        (["l", "-oyxTZEtERagKUcYToYZ_Xf3nEqCjNyi"], "l", "-oyxTZEtERagKUcYToYZ_Xf3nEqCjNyi"),
        (["l", "--yxTZEtERagKUcYToYZ_Xf3nEqCjNyi", "-o", "json"], "l", "--yxTZEtERagKUcYToYZ_Xf3nEqCjNyi"),
        (["--timeout", "2s", "l", "-syxTZEtERagKUcYToYZ_Xf3nEqCjNyi"], "l", "-syxTZEtERagKUcYToYZ_Xf3nEqCjNyi"),
        (["--", "-l", "-syxTZEtERagKUcYToYZ_Xf3nEqCjNyi"], "-l", "-syxTZEtERagKUcYToYZ_Xf3nEqCjNyi"),
        (["-syxTZEtERagKUcYToYZ_Xf3nEqCjNyi", "--", "l"], "-syxTZEtERagKUcYToYZ_Xf3nEqCjNyi", "l"),
    ],
)
def test_release_accepts_a_token_that_starts_with_a_dash(arguments: list[str], name: str, token: str) -> None:
    context = click.Context(release_command, obj=CliOptions(NODES, None))
    release_command.parse_args(context, arguments)
    assert (context.params["name"], context.params["token"]) == (name, token)


@pytest.mark.parametrize("arguments", [["l"], ["l", "--tiemout", "2s", "x"], ["l", "-x", "t"]])
def test_release_rejects_unknown_options_and_a_missing_token(arguments: list[str]) -> None:
    with pytest.raises(click.UsageError):
        release_command.parse_args(click.Context(release_command, obj=CliOptions(NODES, None)), arguments)
