"""The command line without a cluster: help, options, exit codes, and what it does not import."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.shell_completion import BashComplete
from click.testing import CliRunner

from kvstore.backends.cluster.encoding.responses import error_of_fields
from kvstore.cli import main as program
from kvstore.cli.common.errors import CommandFailed, ExitCode, advice_for, exit_code_of
from kvstore.cli.common.local_ports import BASE_PORT_MAX, NODES_MAX
from kvstore.cli.common.options import DURATION, option
from kvstore.cli.main import COMMANDS
from kvstore.errors import NoNodeReachable, OutcomeUnknown
from kvstore.server.config.settings import SETTINGS
from kvstore.server.http.responses.problems import CODES
from kvstore.tools.local.cluster import Layout
from tests.support.cli_runner import Cli
from tests.support.repository import ROOT


def commands() -> dict[str, click.Command]:
    """All commands, those of groups too, as `lock run`."""
    context = click.Context(program.kvstore)
    found = {name: program.kvstore.get_command(context, name) for name in COMMANDS}
    there = {name: command for name, command in found.items() if command is not None}
    groups = {name: command for name, command in there.items() if isinstance(command, click.Group)}
    return there | {
        f"{name} {below}": group.commands[below] for name, group in groups.items() for below in group.commands
    }


def test_every_command_is_there_and_has_help() -> None:
    assert {name for name in commands() if " " not in name} == set(COMMANDS)
    assert {"lock run", "elect leader"} <= set(commands())
    assert all(command.help for command in commands().values())


def test_every_option_is_an_environment_variable_too() -> None:
    """The group reads `--endpoints` and `-o`, load_config the settings of serve: each in one place only.

    KVSTORE_FILE names the file that keeps locks, and is set under `lock run`: `get --file` must not write over it.
    And no variable that was left lying about may accept a loss of data.
    """
    everything = {**commands(), "serve": click.Command("none"), "kvstore": program.kvstore}
    mute = {
        f"{name} {parameter.opts[0]}"
        for name, command in everything.items()
        for parameter in command.params
        if isinstance(parameter, click.Option) and parameter.envvar is None
    }
    credentials = {"--token", "--token-file", "--ca", "--cert", "--key"}  # the client reads their variables
    for loss in ("cluster recover --accept-data-loss", "restore --accept-partial", "delete --prefix", "delete --all"):
        mute.remove(loss)
    assert {option.split()[0] for option in mute if option.endswith(" --file")} == {"kvstore", "put", "get", "list"}
    mute = [option for option in mute if not option.endswith("trace --write")]  # no variable makes a look a write
    assert {option.rpartition(" ")[2] for option in mute} == {"--endpoints", "-o", "--version", "--file", *credentials}


def test_help_names_every_command_option_that_has_no_variable() -> None:
    read_elsewhere = {"--endpoints", "-o", "--token", "--token-file", "--ca", "--cert", "--key"}
    without_variable = {
        f"{name} {parameter.opts[0]}"
        for name, command in commands().items()
        for parameter in command.params
        if name != "serve" and isinstance(parameter, click.Option) and parameter.envvar is None
        if parameter.opts[0] not in read_elsewhere
    }
    listed = str(program.kvstore.help).split("\b")[1].partition("\n\n")[0]
    assert set(re.split(r",\s+|\n\s*", listed.strip())) == without_variable | {"--help", "--version"}


def test_serve_has_an_option_for_every_setting() -> None:
    flags = {flag for parameter in commands()["serve"].params for flag in parameter.opts}
    assert {setting.flag for setting in SETTINGS} <= flags


@pytest.mark.parametrize(
    "arguments", [["--help"], ["serve", "--help"], ["dev", "--help"], ["lock", "run", "--help"], ["demo", "--help"]]
)
def test_help_imports_neither_tables_nor_clients(arguments: list[str]) -> None:
    script = f"""
import sys
from kvstore.cli.main import main
sys.argv = ["kvstore", *{arguments}]
code = main()
heavy = {{"rich", "aiohttp", "structlog"}}.intersection(sys.modules)
sys.exit(f"imported {{heavy}}" if heavy else code)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert "Usage: kvstore" in done.stdout


def test_signals_are_heeded_before_anything_slow_is_imported() -> None:
    """Until then Ctrl-C is a traceback of Python's own."""
    program = (
        "import sys; sys.path.insert(0, '.'); import kvstore.cli.common.signals; sys.exit('typing' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-S", "-c", program], cwd=ROOT, check=False)
    assert done.returncode == 0


@pytest.mark.parametrize(
    ("typed", "offered"),
    [("kvstore lo", {"lock"}), ("kvstore lock re", {"release", "renew"}), ("kvstore get k --consistency w", {"weak"})],
)
def test_shells_complete_commands_and_choices(typed: str, offered: set[str]) -> None:
    *words, begun = typed.split()
    completions = BashComplete(program.kvstore, {}, "kvstore", "_KVSTORE_COMPLETE").get_completions(words[1:], begun)
    assert {completion.value for completion in completions} == offered


def test_all_faults_of_a_configuration_are_told_at_once_with_exit_code_2() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "kvstore", "serve", "--name", "no name", "--http", "0.0.0.0:x"],
        capture_output=True,
        check=False,
        text=True,
    )
    assert done.returncode == ExitCode.USAGE
    assert all(flag in done.stderr for flag in ("--name", "--http", "--peer is missing", "--members is missing"))
    assert "Traceback" not in done.stderr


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
def test_what_is_raised_becomes_one_line_and_a_code(
    raised: BaseException, code: ExitCode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fails(**_: object) -> None:
        raise raised

    monkeypatch.setattr(program.kvstore, "main", fails)
    monkeypatch.delenv("KVSTORE_DEBUG", raising=False)
    assert program.run() == code
    said = capsys.readouterr()
    assert said.out == ""
    assert "Traceback" not in said.err
    assert str(raised) in said.err


def test_debugging_shows_where(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    def fails(**_: object) -> None:
        raise RuntimeError("boom")

    monkeypatch.setattr(program.kvstore, "main", fails)
    monkeypatch.setenv("KVSTORE_DEBUG", "1")
    assert program.run() == ExitCode.UNEXPECTED
    assert "Traceback" in capsys.readouterr().err


def test_every_refusal_of_a_node_has_its_exit_code() -> None:
    refused = {code: error_of_fields(status, {"code": code}, {}, False) for code, (status, _) in CODES.items()}
    exits = {code: int(exit_code_of(error)) for code, error in refused.items() if error.status != 500}
    by_status = {400: 2, 401: 7, 403: 7, 408: 5, 409: 4, 410: 4, 412: 4, 429: 7, 503: 5, 504: 6, 505: 6, 507: 5}
    by_code = {"not-found": 3, "no-value": 4, "version-lost": 5}
    assert exits == {code: by_status.get(refused[code].status or 0, 2) for code in exits} | by_code


def test_an_unknown_path_is_not_reported_as_a_missing_key() -> None:
    """Every released node sends this text, and it is all that distinguishes the two cases."""
    problem = {"code": "not-found", "detail": "Nothing is served under this path; see /openapi.json."}
    error = error_of_fields(404, problem, {}, True)
    assert exit_code_of(error) == ExitCode.USAGE
    assert "upgrade all nodes" in advice_for(error)


def test_advice_to_start_nodes_depends_on_the_cause_and_not_on_the_message() -> None:
    assert "kvstore dev" in advice_for(NoNodeReachable("http://TLS-certificate-host: Connection refused"))
    assert advice_for(NoNodeReachable("rejected", connection_problem="certificate")) == ""


@pytest.mark.parametrize(
    ("text", "seconds"), [("250ms", 0.25), ("2s", 2.0), ("1.5m", 90.0), ("1h", 3600.0), ("7d", 604800.0)]
)
def test_durations(text: str, seconds: float) -> None:
    assert DURATION.convert(text, None, None) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "2", "s", "-1s", "1 s", "1w", "1e3s", "٣s", "inf"])
def test_what_is_no_duration(text: str) -> None:
    with pytest.raises(click.BadParameter):
        DURATION.convert(text, None, None)


def test_the_variable_follows_from_the_longest_flag() -> None:
    @click.command()
    @option("-x", "--much-longer", default="no")
    def command(much_longer: str) -> None: ...

    assert command.params[0].envvar == "KVSTORE_MUCH_LONGER"


def test_a_variable_is_understood_as_env_files_hand_it_on() -> None:
    @click.command()
    @option("--wait", type=DURATION)
    @option("--count", type=int)
    @option("--is-on", is_flag=True)
    @option("--text")
    def command(**values: object) -> None:
        click.echo(repr(list(values.values())))

    variables = {"WAIT": '"2s"\r', "COUNT": "'3' ", "IS_ON": '"TRUE"\r', "TEXT": '"n1"\r'}
    told = CliRunner().invoke(command, env={f"KVSTORE_{name}": value for name, value in variables.items()})
    assert told.output == "[2.0, 3, True, '\"n1\"']\n"


def test_ports_of_the_largest_cluster_fit() -> None:
    layout = Layout(nodes=NODES_MAX, base_port=BASE_PORT_MAX)
    assert len(set(layout.ports())) == 2 * NODES_MAX
    assert max(layout.ports()) <= 65_535


def test_a_file_is_made_under_the_name_that_is_meant(tmp_path: Path) -> None:
    assert Cli([])("vote", "x", "y", "--file", f'"{tmp_path}/app.db" ').code == ExitCode.DONE
    assert (tmp_path / "app.db").exists()

    for name, sign in {"notes #1.db": "#", "a{1}.db": "{", "a$b.db": "$", "a\\b?c%20.db": "\\"}.items():
        made = Cli([])("vote", "x", "y", "--file", str(tmp_path / name))
        assert (made.code, (tmp_path / name).exists()) == (ExitCode.DONE, True)
        assert f"check that the {sign!r} in the path is intended" in made.err
    assert Cli([])("vote", "x", "y", "--file", '""').code == ExitCode.USAGE


def test_a_variable_that_is_no_setting_is_named_by_the_node() -> None:
    refused = Cli([])("serve", KVSTORE_DATA_DIR="./data")
    assert refused.code == ExitCode.USAGE
    assert "ignoring environment variables that are not node settings: KVSTORE_DATA_DIR\n" in refused.err
    assert "--data is missing" in refused.err


def test_the_variable_that_help_recommends_sends_every_key_command_to_the_file(tmp_path: Path) -> None:
    cli = Cli([], {"KVSTORE_ENDPOINTS": f"file:{tmp_path}/app.db"})
    assert b"KVSTORE_ENDPOINTS=file:PATH" in cli("--help").out
    assert [cli(*words.split()).code for words in ("put k v", "get k", "exists k", "list")] == [0] * 4
    assert [cli(command, "k").code for command in ("delete", "get")] == [0, 3]
