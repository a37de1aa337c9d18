"""Tests of how `kvstore demo` checks its claims and reports the result."""

import ast
import io
import json
import socket
from pathlib import Path

import pytest

import kvstore.cli.commands.demo
from kvstore.cli.commands.demo.cluster import DemoCluster
from kvstore.cli.commands.demo.narrator import CLAIMS, DemoAborted, Narrator, poll_until
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.tools.local.cluster import free_layout

ALL_CLAIMS = list(CLAIMS)


def narrator_with(*confirmed: str) -> Narrator:
    """Return a narrator that has confirmed the given claims."""
    narrator = Narrator(io.StringIO())
    for claim in confirmed:
        narrator.record(claim, True, "by a test")
    return narrator


def output_of(narrator: Narrator) -> str:
    out = narrator._stream
    assert isinstance(out, io.StringIO)
    return out.getvalue()


def test_exit_code_is_0_only_if_every_claim_is_confirmed() -> None:
    assert narrator_with(*ALL_CLAIMS).print_summary() == ExitCode.DONE
    assert narrator_with().print_summary() == ExitCode.VIOLATION
    for omitted in ALL_CLAIMS:
        narrator = narrator_with(*(claim for claim in ALL_CLAIMS if claim != omitted))
        assert narrator.print_summary() == ExitCode.VIOLATION
        assert narrator.unconfirmed == [omitted]


def test_failed_claim_stays_failed_after_a_later_success() -> None:
    narrator = narrator_with(*ALL_CLAIMS)
    narrator.record("fenced", False, "the stale write was accepted")
    narrator.record("fenced", True, "the stale write was rejected")
    assert output_of(narrator).endswith("FAILED  the stale write was accepted\n")
    assert narrator.print_summary() == ExitCode.VIOLATION


def test_recording_an_unknown_claim_raises() -> None:
    with pytest.raises(KeyError):
        narrator_with("something else")


def test_every_claim_has_one_check_that_is_not_a_constant() -> None:
    """A call such as `narrator.record("name", True, ...)` would confirm a claim without checking anything."""
    checks: dict[str, ast.expr] = {}
    for path in Path(str(kvstore.cli.commands.demo.__file__)).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "record":
                claim, check = node.args[:2]
                assert isinstance(claim, ast.Constant)
                assert claim.value not in checks, "each claim must be checked in only one place"
                checks[claim.value] = check
    assert set(checks) == set(ALL_CLAIMS)
    assert not [name for name, check in checks.items() if isinstance(check, ast.Constant)]


def test_text_summary_has_one_line_per_claim_and_lists_unconfirmed_claims() -> None:
    narrator = Narrator(io.StringIO())
    narrator.record("cluster", True, "")
    narrator.record("strong", False, "no node responded")
    narrator.print_summary()
    lines = output_of(narrator).splitlines()
    assert sum(line.startswith("ok ") for line in lines) == 1
    assert sum(line.startswith("FAILED ") for line in lines) == 1
    assert sum(line.startswith("not reached ") for line in lines) == len(ALL_CLAIMS) - 2
    assert lines[-1].startswith(f"{len(ALL_CLAIMS) - 1} of {len(ALL_CLAIMS)} claims were not confirmed: strong, weak, ")
    assert "\x1b" not in output_of(narrator)


def test_json_summary_contains_every_claim(capsys: pytest.CaptureFixture[str]) -> None:
    assert narrator_with(*ALL_CLAIMS[:-1]).print_summary(as_json=True) == ExitCode.VIOLATION
    summary = json.loads(capsys.readouterr().out)
    assert (summary["all_seen"], round(summary["seconds"])) == (False, 0)
    assert [(claim["name"], claim["seen"], claim["reached"]) for claim in summary["claims"]] == [
        *((name, True, True) for name in ALL_CLAIMS[:-1]),
        (ALL_CLAIMS[-1], False, False),
    ]


def test_narration_is_wrapped_and_escapes_control_characters() -> None:
    narrator = Narrator(io.StringIO())
    narrator.begin_step("A beginning")
    narrator.explain("word " * 60)
    narrator.record("cluster", True, "evil \x1b[31m " + "word " * 60)
    lines = output_of(narrator).splitlines()
    assert lines[1] == "1. A beginning"
    assert max(map(len, lines)) <= 100
    assert any(line.startswith("   ok  evil \\x1b[31m word") for line in lines)


async def test_poll_until_returns_the_first_result_or_times_out_with_a_description() -> None:
    results = [None, None, 7]

    async def poll() -> int | None:
        return results.pop(0)

    async def never() -> None:
        return None

    assert await poll_until(poll, "a number") == 7
    with pytest.raises(DemoAborted, match="waiting for a miracle"):
        await poll_until(never, "a miracle", timeout_s=0.0)


async def test_nodes_keep_the_chosen_base_port_and_listen_behind_proxies_on_other_ports() -> None:
    layout, reservation = free_layout()
    reservation.close()
    async with DemoCluster(False, layout.base_port) as cluster:
        commands = [node.plan.command for node in cluster.processes.values()]
    ports = {
        flag: [int(command[command.index(flag) + 1].rpartition(":")[2]) for command in commands]
        for flag in ("--http", "--peer", "--peer-listen")
    }
    assert ports["--http"] + ports["--peer"] == layout.ports()
    assert len(set(ports["--peer-listen"]) - set(layout.ports())) == 3


def test_demo_reports_a_port_in_use_and_starts_nothing() -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        with pytest.raises(CommandFailed, match=f"already in use.*port .*{port}.*Nothing was started.*--base-port"):
            DemoCluster(False, port - 1)
