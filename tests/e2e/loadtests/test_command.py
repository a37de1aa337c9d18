"""Tests of `python -m loadtests COMMAND`, and of the released ways to call the same programs."""

import re
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner

from loadtests import locust_run
from loadtests.__main__ import COMMANDS, main
from tests.support.repository import ROOT


@pytest.fixture(autouse=True)
def keep_signal_handlers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the commands that run in this process from replacing its handler of SIGTERM."""
    monkeypatch.setattr("signal.signal", lambda *_: None)


def python(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=True)


def test_help_lists_every_command_without_importing_any() -> None:
    process = python("-X", "importtime", "-m", "loadtests", "--help")
    assert re.findall(r"(?m)^  ([a-z-]+)  ", process.stdout.partition("Commands:")[2]) == list(COMMANDS)
    assert not re.search(r" (kvstore|loadtests\.)", process.stderr)


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_help(name: str) -> None:
    result = CliRunner().invoke(main, [name, "--help"], catch_exceptions=False)
    assert result.exit_code == 0
    assert f" {name} [OPTIONS]" in result.output


@pytest.mark.parametrize(
    ("arguments", "profile", "for_locust"),
    [
        ("", "steps", ()),
        ("--profile soak", "soak", ()),
        ("locust --profile soak", "soak", ()),
        ("-- --loglevel DEBUG", "steps", ("--loglevel", "DEBUG")),
        ("SomeUser", "steps", ("SomeUser",)),
    ],
)
def test_locust_is_the_default_command(
    monkeypatch: pytest.MonkeyPatch, arguments: str, profile: str, for_locust: tuple[str, ...]
) -> None:
    monkeypatch.setattr(locust_run.main, "callback", lambda **given: click.echo((given["profile"], given["locust"])))
    assert CliRunner().invoke(main, arguments).output == f"{(profile, for_locust)}\n"


def test_misspelled_command_does_not_start_a_load_test() -> None:
    result = CliRunner().invoke(main, "wathces")
    assert result.exit_code == 2
    assert "No such command 'wathces'" in result.output


def test_makefile_uses_only_commands_that_exist() -> None:
    used = re.findall(r"python -m loadtests(\S* \S+)", (ROOT / "Makefile").read_text())
    assert used
    assert {name.strip() for name in used} <= COMMANDS.keys()
