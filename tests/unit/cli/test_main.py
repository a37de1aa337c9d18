"""Tests of the command-line entry point without a cluster: help, imports, environment variables and exit codes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.shell_completion import BashComplete
from click.testing import CliRunner

from kvstore.cli import main as program
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.main import COMMANDS
from kvstore.cli.summaries import SUMMARIES
from kvstore.errors import NoNodeReachable, OutcomeUnknown
from tests.support.cli_runner import Cli
from tests.support.repository import ROOT
from tests.support.tiers import quick_first
from tests.unit.cli.all_commands import commands


def test_every_command_loads_and_has_help() -> None:
    assert {name for name in commands() if " " not in name} == set(COMMANDS)
    assert {"lock run", "elect leader"} <= set(commands())
    assert all(command.help for command in commands().values())


def test_every_option_has_an_environment_variable_except_the_listed_ones() -> None:
    """The top-level group reads the variables of `--endpoints` and `-o`, and `load_config` reads those of `serve`.

    `--file` has no variable because `lock run` sets KVSTORE_FILE to the lock database, which `get --file` must not
    overwrite. Options that can lose data have no variable, so that a forgotten one cannot enable them.
    """
    all_commands = {**commands(), "serve": click.Command("none"), "kvstore": program.kvstore}
    without_variable = {
        f"{name} {parameter.opts[0]}"
        for name, command in all_commands.items()
        for parameter in command.params
        if isinstance(parameter, click.Option) and parameter.envvar is None
    }
    credentials = {"--token", "--token-file", "--ca", "--cert", "--key"}  # the client library reads these
    destructive = ("cluster recover --accept-data-loss", "restore --accept-partial", "delete --prefix", "delete --all")
    for option in (*destructive, "copy --into-promoted"):
        without_variable.remove(option)
    without_variable -= {"backup --allow-incomplete", "restore --allow-incomplete"}  # they give up data
    without_variable -= {"restore --keep-tokens", "cluster recover --keep-tokens"}  # they can undo a revocation
    for command in ("policy set", "policy update", "policy remove", "copy", "restore"):
        without_variable.remove(f"{command} --accept-loss")  # a loss must be deliberate each time
    without_variable.remove("lock break --fence")  # `lock run` sets KVSTORE_FENCE for its command's reads and writes
    csv_flags = ("key-column", "value-column", "no-header", "delimiter")
    lenient_flags = ("skip-invalid", "allow-empty", "allow-repeated", "ignore-field")
    for flag in ("format", "encoding", "exclude", "dry-run", *lenient_flags, *csv_flags):
        without_variable.remove(f"import --{flag}")  # a forgotten variable must not change what an import stores
    without_variable.remove("export --format")
    without_variable -= {f"history --{flag}" for flag in ("prefix", "since", "erase", "all", "yes")}
    without_variable -= {f"rollback --{flag}" for flag in ("prefix", "to", "dry-run", "yes")}
    for flag in ("keep-versions", "keep-for", "value-bytes-max", "keys-max", "bytes-max", "unset"):
        without_variable -= {f"policy set --{flag}", f"policy update --{flag}"}
    for flag in ("--consistency", "-r", "-w", "--writes-need"):  # the defaults of requests must not become a policy
        without_variable -= {f"policy set {flag}", f"policy update {flag}"}
    without_variable.discard("trace --write")  # a variable must not turn a read into a write
    without_variable -= {f"{name} --consistency" for name in ("incr", "append", "patch")}  # no default may weaken them
    without_variable -= {"get --max-staleness", "exists --max-staleness"}  # a variable must not make reads stale
    for command in ("policy set", "policy update", "token create"):
        without_variable.remove(f"{command} --literal")  # a variable must not turn off the check of prefixes
    for flag in ("cluster", "without", "without-zone", "without-site", "ignore-policies"):
        without_variable.remove(f"health --{flag}")  # a variable must not change what a health check asks
    with_file_option = {option.split()[0] for option in without_variable if option.endswith(" --file")}
    assert with_file_option == {"put", "get"}
    flags = {option.rpartition(" ")[2] for option in without_variable}
    assert flags == {"--endpoints", "-o", "--version", "--file", *credentials}


def test_help_lists_each_command_once_under_a_heading() -> None:
    text = CliRunner().invoke(program.kvstore, ["--help"]).output.partition("Options:")[0]
    sections = re.findall(r"^(\w.*):\n((?:  .*\n)+)", text, re.MULTILINE)
    listed = {heading: re.findall(r"^  (\S+)", rows, re.MULTILINE) for heading, rows in sections}

    assert sorted(name for names in listed.values() for name in names) == sorted(set(COMMANDS))
    assert listed["Test a cluster"] == ["loadtest", "verify"]


def test_each_listed_summary_is_the_first_sentence_of_its_commands_help() -> None:
    loaded = commands()
    assert {name: loaded[name].get_short_help_str(limit=120) for name in COMMANDS} == SUMMARIES


@pytest.mark.parametrize(
    ("arguments", "variables", "printed"),
    [
        (["--help"], {}, SUMMARIES["get"]),
        (["stauts"], {}, "Did you mean `kvstore status`?"),
        ([], {"_KVSTORE_COMPLETE": "zsh_complete", "COMP_WORDS": "kvstore ", "COMP_CWORD": "1"}, SUMMARIES["get"]),
    ],
    ids=["help", "mistyped command", "shell completion"],
)
def test_listing_or_suggesting_commands_imports_none_of_them(
    arguments: list[str], variables: dict[str, str], printed: str
) -> None:
    script = """
import atexit, sys
from kvstore.cli.main import main
atexit.register(lambda: print([name for name in sys.modules if name.startswith("kvstore.cli.commands")]))
main()
"""
    command = [sys.executable, "-c", script, *arguments]
    result = subprocess.run(command, env=os.environ | variables, capture_output=True, check=False, text=True)
    assert printed in result.stdout + result.stderr
    assert result.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize(
    "arguments",
    quick_first(2, [["--help"], ["serve", "--help"], ["dev", "--help"], ["lock", "run", "--help"], ["demo", "--help"]]),
)
def test_help_does_not_import_slow_libraries(arguments: list[str]) -> None:
    script = f"""
import sys
from kvstore.cli.main import main
sys.argv = ["kvstore", *{arguments}]
code = main()
heavy = {{"rich", "aiohttp", "structlog"}}.intersection(sys.modules)
sys.exit(f"imported {{heavy}}" if heavy else code)
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False, text=True)
    assert (result.returncode, result.stderr) == (0, "")
    assert "Usage: kvstore" in result.stdout


def test_signal_handling_module_imports_nothing_slow() -> None:
    """Until the signal handlers are installed, Ctrl-C prints a Python traceback."""
    program = (
        "import sys; sys.path.insert(0, '.'); import kvstore.cli.common.signals; sys.exit('typing' in sys.modules)"
    )
    result = subprocess.run([sys.executable, "-S", "-c", program], cwd=ROOT, check=False)
    assert result.returncode == 0


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("kvstore loc", {"lock"}),
        ("kvstore --end", {"--endpoints"}),
        ("kvstore lock re", {"release", "renew"}),
        ("kvstore get k --consistency w", {"weak"}),
    ],
)
def test_shell_completion_offers_commands_and_choices(typed: str, offered: set[str]) -> None:
    *words, prefix = typed.split()
    completions = BashComplete(program.kvstore, {}, "kvstore", "_KVSTORE_COMPLETE").get_completions(words[1:], prefix)
    assert {completion.value for completion in completions} == offered


@pytest.mark.parametrize(
    ("raised", "code"),
    [
        (RuntimeError("boom"), ExitCode.UNEXPECTED),
        (CommandFailed("no", ExitCode.VIOLATION), ExitCode.VIOLATION),
        (KeyboardInterrupt(), ExitCode.INTERRUPTED),
        (NoNodeReachable("nobody"), ExitCode.UNREACHABLE),
        (OutcomeUnknown("maybe"), ExitCode.UNKNOWN),
        (click.UsageError("what?"), ExitCode.USAGE),
    ],
)
def test_exception_becomes_a_message_and_an_exit_code_without_a_traceback(
    raised: BaseException, code: ExitCode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(**_: object) -> None:
        raise raised

    monkeypatch.setattr(program.kvstore, "main", fail)
    monkeypatch.delenv("KVSTORE_DEBUG", raising=False)
    assert program.run() == code
    captured = capsys.readouterr()
    assert captured.out == ""
    assert "Traceback" not in captured.err
    assert str(raised) in captured.err


def test_debug_variable_enables_tracebacks(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    def fail(**_: object) -> None:
        raise RuntimeError("boom")

    monkeypatch.setattr(program.kvstore, "main", fail)
    monkeypatch.setenv("KVSTORE_DEBUG", "1")
    assert program.run() == ExitCode.UNEXPECTED
    assert "Traceback" in capsys.readouterr().err


def test_file_option_strips_quotes_and_warns_about_suspicious_characters(tmp_path: Path) -> None:
    assert Cli([])("vote", "x", "y", "--file", f'"{tmp_path}/app.db" ').code == ExitCode.DONE
    assert (tmp_path / "app.db").exists()

    for name, character in {"notes #1.db": "#", "a{1}.db": "{", "a$b.db": "$", "a\\b?c%20.db": "\\"}.items():
        result = Cli([])("vote", "x", "y", "--file", str(tmp_path / name))
        assert (result.code, (tmp_path / name).exists()) == (ExitCode.DONE, True)
        assert f"check that the {character!r} in the path is intended" in result.err
    assert Cli([])("vote", "x", "y", "--file", '""').code == ExitCode.USAGE


def test_file_address_in_the_endpoints_variable_applies_to_every_key_command(tmp_path: Path) -> None:
    cli = Cli([], {"KVSTORE_ENDPOINTS": f"file:{tmp_path}/app.db"})
    assert [cli(*words.split()).code for words in ("put k v", "get k", "exists k", "list")] == [0] * 4
    assert [cli(command, "k").code for command in ("delete", "get")] == [0, 3]


@pytest.mark.parametrize(
    ("typed", "hint"),
    [
        ("SET k v", "kvstore put KEY VALUE"),
        ("del k", "kvstore delete KEY"),
        ("keys *", "kvstore list PREFIX"),
        ("member list", "kvstore status"),
        ("snapshot save file", "kvstore backup FILE"),
        ("stauts", "kvstore status"),
        ("get --prefix app/", "kvstore list PREFIX --values"),
        ("watch app/ --prefix", "kvstore watch PREFIX"),
        ("lock list --prefix jobs/", "kvstore lock list PREFIX"),
        ("xyzzy", "No such command"),
    ],
)
def test_command_of_another_store_is_a_usage_error_that_names_the_equivalent(
    typed: str, hint: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["kvstore", *typed.split()])
    assert program.run() == ExitCode.USAGE
    assert hint in capsys.readouterr().err


def test_every_duration_option_except_the_backup_interval_takes_a_number_as_seconds() -> None:
    types = {option.type for command in commands().values() for option in command.params if option.name != "every"}
    durations = [kind for kind in types if kind.name == "duration"]
    assert {(kind.convert("30", None, None), kind.convert("1.5", None, None)) for kind in durations} == {(30, 1.5)}


def test_transaction_and_touch_take_a_number_as_seconds(tmp_path: Path) -> None:
    cli = Cli([], {"KVSTORE_ENDPOINTS": f"file:{tmp_path}/app.db"})
    (tmp_path / "txn").write_text('[{"op": "put", "key": "k", "value": "v"}, {"op": "touch", "key": "k", "ttl": 300}]')
    assert cli("txn", str(tmp_path / "txn")).json()["results"][1]["expires_in"] == 300
    assert cli("touch", "k", "--ttl", "600").json()["expires_in"] == 600
