"""The demo's verdict: nothing passes by default, and every claim has its check."""

from __future__ import annotations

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
from kvstore.tools.local import cluster

ALL = list(CLAIMS)


def story_with(*seen: str) -> Narrator:
    story = Narrator(io.StringIO())
    for claim in seen:
        story.record(claim, True, "by a test")
    return story


def told(story: Narrator) -> str:
    out = story._stream
    assert isinstance(out, io.StringIO)
    return out.getvalue()


def test_exit_code_0_needs_every_single_claim() -> None:
    assert story_with(*ALL).print_summary() == ExitCode.DONE
    assert story_with().print_summary() == ExitCode.VIOLATION
    for left_out in ALL:
        story = story_with(*(claim for claim in ALL if claim != left_out))
        assert story.print_summary() == ExitCode.VIOLATION
        assert story.unconfirmed == [left_out]


def test_what_was_not_seen_once_stays_so() -> None:
    story = story_with(*ALL)
    story.record("fenced", False, "it was taken")
    story.record("fenced", True, "but then it was not")
    assert told(story).endswith("FAILED  it was taken\n")
    assert story.print_summary() == ExitCode.VIOLATION


def test_only_what_was_claimed_can_be_seen() -> None:
    with pytest.raises(KeyError):
        story_with("something else")


def test_every_claim_has_a_check_and_no_check_is_a_constant() -> None:
    """`story.record("name", True, ...)` would be no check."""
    checks: dict[str, ast.expr] = {}
    for path in Path(str(kvstore.cli.commands.demo.__file__)).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "record":
                claim, check = node.args[:2]
                assert isinstance(claim, ast.Constant)
                assert claim.value not in checks, "a claim has one check"
                checks[claim.value] = check
    assert set(checks) == set(ALL)
    assert not [name for name, check in checks.items() if isinstance(check, ast.Constant)]


def test_plain_text_has_a_line_per_claim_and_names_what_is_missing() -> None:
    story = Narrator(io.StringIO())
    story.record("cluster", True, "")
    story.record("strong", False, "nobody answered")
    story.print_summary()
    lines = told(story).splitlines()
    assert sum(line.startswith("ok ") for line in lines) == 1
    assert sum(line.startswith("FAILED ") for line in lines) == 1
    assert sum(line.startswith("not reached ") for line in lines) == len(ALL) - 2
    assert lines[-1].startswith(f"{len(ALL) - 1} of {len(ALL)} claims were not confirmed: strong, weak, ")
    assert "\x1b" not in told(story)


def test_json_has_every_claim(capsys: pytest.CaptureFixture[str]) -> None:
    assert story_with(*ALL[:-1]).print_summary(as_json=True) == ExitCode.VIOLATION
    shown = json.loads(capsys.readouterr().out)
    assert (shown["all_seen"], round(shown["seconds"])) == (False, 0)
    assert [(claim["name"], claim["seen"], claim["reached"]) for claim in shown["claims"]] == [
        *((name, True, True) for name in ALL[:-1]),
        (ALL[-1], False, False),
    ]


def test_a_story_is_told_in_lines_of_bounded_length_without_control_characters() -> None:
    story = Narrator(io.StringIO())
    story.begin_step("A beginning")
    story.explain("word " * 60)
    story.record("cluster", True, "evil \x1b[31m " + "word " * 60)
    lines = told(story).splitlines()
    assert lines[1] == "1. A beginning"
    assert max(map(len, lines)) <= 100
    assert any(line.startswith("   ok  evil \\x1b[31m word") for line in lines)


async def test_waiting_ends_with_what_was_seen_or_names_what_was_not() -> None:
    left = [None, None, 7]

    async def look() -> int | None:
        return left.pop(0)

    async def never() -> None:
        return None

    assert await poll_until(look, "a number") == 7
    with pytest.raises(DemoAborted, match="waiting for a miracle"):
        await poll_until(never, "a miracle", timeout_s=0.0)


def test_ports_that_are_taken_or_claimed_are_passed_over(monkeypatch: pytest.MonkeyPatch) -> None:
    layout, claim = cluster.free_layout()
    monkeypatch.setattr(cluster, "BASE_PORTS", range(layout.base_port, layout.base_port + 1))
    with pytest.raises(cluster.ClusterFailed, match="no free ports"):
        cluster.free_layout()
    claim.close()
    with socket.create_server((cluster.HOST, layout.peer_port(2))), pytest.raises(cluster.ClusterFailed):
        cluster.free_layout()
    again, claim = cluster.free_layout()
    claim.close()
    assert again == layout


def test_nodes_take_no_settings_from_whoever_runs_the_demo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_CONSISTENCY", "weak")
    monkeypatch.setenv("PATH", "/bin")
    environment = cluster.plain_environment()
    assert environment["PATH"] == "/bin"
    assert not [name for name in environment if name.startswith("KVSTORE_")]


def test_ports_in_use_are_named_and_nothing_is_started() -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        with pytest.raises(CommandFailed, match=f"already in use.*port .*{port}.*Nothing was started.*--base-port"):
            DemoCluster(False, port - 1)
