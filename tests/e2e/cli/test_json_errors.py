"""With `-o json`, the error of a command is one line of JSON on stderr, and has the same exit code as without it."""

import json
import socket
from pathlib import Path

import pytest

from kvstore.cli.summaries import SUMMARIES
from tests.support.cli_runner import Cli
from tests.support.tiers import extended


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    cli = Cli([f"file:{tmp_path / 'store.db'}"])
    assert cli("put", "word", "text").code == 0
    return cli


@pytest.mark.parametrize(
    ("command", "code", "exit_code"),
    [
        ("get missing", "not-found", 3),
        ("incr word", "not-a-number", 4),
        ("get", "usage", 2),
        ("nonsense", "usage", 2),
        extended("status", "usage", 2),
        extended("serve --log-level nonsense", "usage", 2),
        extended("lock run job -- /no/such/program", "cannot-start", 127),
    ],
)
def test_only_the_format_of_an_error_changes(cli: Cli, command: str, code: str, exit_code: int) -> None:
    as_text, as_json = cli(*command.split()), cli("-o", "json", *command.split())
    error = json.loads(as_json.err)
    assert (error["code"], error["exit_code"]) == (code, exit_code)
    assert as_text.code == as_json.code == exit_code
    assert as_text.out == as_json.out == b""
    assert as_text.err.startswith(("kvstore: ", "Usage: "))
    assert error["detail"] in as_text.err


@pytest.mark.parametrize(
    ("options", "variable", "is_json"),
    [
        ("-o json", "", True),
        ("-ojson", "", True),
        ("--output=json", "table", True),
        ("", "'json'", True),
        ("--output table", "json", False),
        ("-- -o json", "", False),
    ],
)
def test_the_format_may_follow_a_usage_error(cli: Cli, options: str, variable: str, is_json: bool) -> None:
    result = cli("get", "--nonsense", *options.split(), KVSTORE_OUTPUT=variable)
    assert (result.code, result.err.startswith("{")) == (2, is_json)


@pytest.mark.parametrize("options", [(), ("--cluster",)])
def test_failed_health_check_is_one_json_error(options: tuple[str, ...]) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{refusing.getsockname()[1]}"
        result = Cli([endpoint])("health", *options, "-o", "json")
    error = json.loads(result.err)
    assert (result.code, result.out, error["exit_code"]) == (5, b"", 5)
    assert endpoint in error["detail"]


@pytest.mark.extended
def test_every_command_reports_an_unknown_option_as_json(cli: Cli) -> None:
    for name in SUMMARIES:
        result = cli(name, "--nonsense", "-o", "json")
        assert (result.code, result.out, json.loads(result.err)["code"]) == (2, b"", "usage"), name
