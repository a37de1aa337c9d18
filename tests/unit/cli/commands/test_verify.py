"""Tests of `kvstore verify` without a cluster: its options, and its output and exit code for history files."""

import json
import random
import sys
import tempfile
from pathlib import Path

import pytest

from kvstore.cli import main as program
from kvstore.cli.commands.verify.command import WORKLOADS
from kvstore.cli.commands.verify.render import check_with_progress, print_result
from kvstore.cli.common.errors import ExitCode
from kvstore.tools.verify.history import History
from kvstore.tools.verify.plan import WORKLOADS as PLAN_WORKLOADS
from tests.support.cli_runner import Cli
from tests.support.histories import SimulatedRegister, history, operation, sequential, write_history
from tests.support.repository import ROOT

EXAMPLES = ROOT / "tests/unit/kvstore/tools/verify/examples"
STALE_READ_HISTORY = EXAMPLES / "jsonl-violated-stale-read.jsonl"


@pytest.fixture
def verify(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> object:
    def run(*arguments: object) -> int:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(sys, "argv", ["kvstore", "verify", *map(str, arguments)])
        return program.run()

    return run


@pytest.mark.parametrize(
    ("file", "file_format", "verdict", "code"),
    [
        ("jsonl-valid.jsonl", "jsonl", "valid", 0),
        ("etcd-valid.log", "etcd", "valid", 0),
        ("kv-valid.txt", "kv", "valid", 0),
        ("etcd-violated-back-in-time.log", "etcd", "violated", 9),
        ("kv-violated-lost-append.txt", "kv", "violated", 9),
        ("etcd-undecided-empty.log", "etcd", "undecided", 1),
    ],
)
def test_first_output_line_is_the_verdict(verify, capsys, tmp_path, file, file_format, verdict, code) -> None:  # type: ignore[no-untyped-def]
    assert verify("--history", EXAMPLES / file, "--format", file_format, "--timeline", tmp_path / "page.html") == code
    assert verify("--history", EXAMPLES / file, "--timeline", tmp_path / "page.html") == code  # format is detected

    assert capsys.readouterr().out.splitlines()[0] == verdict
    assert (tmp_path / "page.html").exists() is (verdict == "violated")


def test_violation_is_explained_with_a_table_of_operations(verify, capsys, tmp_path) -> None:  # type: ignore[no-untyped-def]
    verify("--history", STALE_READ_HISTORY, "--timeline", tmp_path / "page.html")

    output = capsys.readouterr()
    assert [line.split() for line in output.out.splitlines()[5:]] == [
        ["process", "operation", "result", "from", "until"],
        ["1", "put", "'a'", "ok", "0.1", "0.2"],
        ["2", "put", "'b'", "ok", "0.4", "0.5"],
        ["3", "read", "ok:", "'a'", "0.8", "0.9"],
    ]
    assert output.err == f"timeline: {tmp_path / 'page.html'}\n"


def test_timeline_is_written_to_a_temporary_directory_by_default(verify, capsys, monkeypatch, tmp_path) -> None:  # type: ignore[no-untyped-def]
    for directory in ("kept", "temporary"):
        (tmp_path / directory).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    history_file = tmp_path / "kept" / "run.jsonl"
    history_file.write_bytes(STALE_READ_HISTORY.read_bytes())

    assert verify("--history", history_file) == 9

    timeline = Path(capsys.readouterr().err.removeprefix("timeline: ").strip())
    assert timeline.read_text("utf-8").startswith("<!doctype html>")
    assert timeline.name == "run.jsonl.html"
    assert (tmp_path / "temporary") in timeline.parents
    assert [path.name for path in (tmp_path / "kept").iterdir()] == ["run.jsonl"]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["kept", "temporary"]


def test_unwritable_timeline_is_reported_and_does_not_change_the_exit_code(verify, capsys, tmp_path) -> None:  # type: ignore[no-untyped-def]
    assert verify("--history", STALE_READ_HISTORY, "--timeline", tmp_path / "no" / "page.html") == 9
    assert "Cannot write the timeline" in capsys.readouterr().err


def test_text_output_explains_five_violations_and_json_lists_all(verify, capsys, tmp_path) -> None:  # type: ignore[no-untyped-def]
    keys = [f"k{number}" for number in range(9)]
    calls = [operation(1, "put", key, value="a") + operation(2, "read", key, result_value="z") for key in keys]
    write_history(sequential(*calls, operation(1, "put", "fine", value="a")), tmp_path / "run.jsonl")

    assert verify("--history", tmp_path / "run.jsonl", "--timeline", tmp_path / "page.html") == 9
    lines = capsys.readouterr().out.splitlines()
    assert lines[1] == "linearizability: violated, 19 operations on 10 keys; 9 of the keys have violations"
    assert sum("no client had written that" in line for line in lines) == 5
    assert "4 more findings on 'k5', 'k6', 'k7', 'k8'; use -o json to see them all" in lines
    assert (tmp_path / "page.html").read_text("utf-8").count('"message": ') == 5

    assert verify("--history", tmp_path / "run.jsonl", "--timeline", tmp_path / "page.html", "-o", "json") == 9
    assert [finding["key"] for finding in json.loads(capsys.readouterr().out)["findings"]] == keys


def test_json_output_has_verdict_timeline_and_events(verify, capsys, tmp_path) -> None:  # type: ignore[no-untyped-def]
    assert verify("--history", STALE_READ_HISTORY, "--timeline", tmp_path / "page.html", "-o", "json") == 9

    output = json.loads(capsys.readouterr().out)
    (finding,) = output["findings"]
    assert output["verdict"] == "violated"
    assert output["timeline"] == str(tmp_path / "page.html")
    assert [event["type"] for event in finding["events"]] == ["invoke", "ok"] * 3
    assert finding["minimal"] is True


def test_invalid_history_is_reported_with_its_line_number(verify, capsys) -> None:  # type: ignore[no-untyped-def]
    assert verify("--history", EXAMPLES / "kv-valid.txt", "--format", "etcd") == 1
    assert "line 1: " in capsys.readouterr().err
    assert verify("--history", EXAMPLES / "not-there") == 2


def test_control_characters_in_a_history_are_escaped(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    checked = sequential(
        operation(1, "put", "k\x1b[2J", value="a\x1b"),
        operation("\x1b", "read", "k\x1b[2J", result_value="\x1bz\nvalid"),
    )

    print_result(check_with_progress(checked), checked, timeline=tmp_path / "page.html")

    assert "\x1b" not in capsys.readouterr().out


@pytest.mark.extended
@pytest.mark.timeout(120)
def test_thirty_thousand_operations_are_checked_within_the_time_limit(capsys: pytest.CaptureFixture[str]) -> None:
    """The check takes about 2 s on one core, and the limit is one minute."""
    rng = random.Random(1)
    events = []
    for key in range(300):
        key_events = SimulatedRegister(rng, processes=5, values=50, key=f"k{key}").run(100)
        events += [{**event, "process": f"{key}-{event['process']}"} for event in key_events]
    checked = history(*events)

    assert len(checked) == 30_000
    assert print_result(check_with_progress(checked, time_limit_s=60.0), checked) == 0
    assert "30,000 operations on 300 keys" in capsys.readouterr().out


def test_empty_history_is_undecided(capsys: pytest.CaptureFixture[str]) -> None:
    assert print_result(check_with_progress(History(())), History(())) == 1
    assert "there are no operations" in capsys.readouterr().out


def test_command_offers_exactly_the_implemented_workloads() -> None:
    assert tuple(PLAN_WORKLOADS) == WORKLOADS


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "specify what to verify"),
        (("--local", "--endpoints", "127.0.0.1:1"), "use only one of"),
        (("--local", "--faults", "fire"), "Unknown fault 'fire'"),
        (("--local", "--workload", "chess"), "Unknown workload 'chess'"),
        (("--local", "--nodes", "4"), "'4' is not one of"),
        (("--local", "--time", "soon"), "'soon' is not a duration"),
    ],
)
def test_invalid_options_are_a_usage_error(arguments: tuple[str, ...], message: str) -> None:
    result = Cli([])("verify", *arguments, KVSTORE_ENDPOINTS="")
    assert result.code == ExitCode.USAGE
    assert message in result.err
