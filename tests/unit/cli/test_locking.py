"""The parts of `lock`, `vote` and `elect` that need no store, and the exit codes of what applications are told."""

from __future__ import annotations

import io
import os
import signal
import subprocess
import sys

import click
import pytest
from click.core import ParameterSource

from kvstore import errors
from kvstore.cli.commands.lock.command import release_command
from kvstore.cli.commands.lock.run import command_environment, grace_period_s
from kvstore.cli.commands.vote import parse_proposal
from kvstore.cli.common.child_process import CannotStart, require_command_exists
from kvstore.cli.common.connect import with_store
from kvstore.cli.common.errors import ExitCode, exit_code_of
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.key_options import parse_fence, read_can_carry_fence
from kvstore.cli.common.lock_options import OWNER_BYTES_MAX, default_owner, read_token
from kvstore.cli.common.lock_requests import LEADERSHIP, LOCK, lock_held_error
from kvstore.cli.common.process_trees import descendants
from kvstore.values import Fence

DEFAULT = ParameterSource.DEFAULT
ENVIRONMENT = ParameterSource.ENVIRONMENT
LINE = ParameterSource.COMMANDLINE
NODES = ("http://a", "http://b")


def leaves(kind: type[errors.KvstoreError] = errors.KvstoreError) -> set[type[errors.KvstoreError]]:
    below = [one for one in kind.__subclasses__() if one.__module__ == errors.__name__]
    return set().union(*map(leaves, below)) if below else {kind}


def test_every_error_that_applications_are_told_has_its_exit_code() -> None:
    codes = {kind.__name__: int(exit_code_of(kind("so"))) for kind in leaves()}
    assert codes == {
        "NoNodeReachable": 8,
        "NeedsStrong": 2,
        "BadFence": 2,
        "TooLarge": 2,
        "Unsupported": 2,
        "NotAllowed": 7,
        "VersionLost": 5,
        "Overloaded": 5,
        "DiskFull": 5,
        "VersionMismatch": 4,
        "Exists": 4,
        "ValueMismatch": 4,
        "NotFound": 4,
        "NotANumber": 4,
        "OutOfRange": 4,
        "Fenced": 4,
        "LockHeld": 4,
        "LockLost": 4,
        "OutcomeUnknown": 6,
        "ReadTimedOut": 6,
    }


# -- nodes or a file ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("endpoints_from", "file_from", "chosen"),
    [
        (DEFAULT, DEFAULT, None),
        (DEFAULT, ENVIRONMENT, "app.db"),
        (DEFAULT, LINE, "app.db"),
        (ENVIRONMENT, DEFAULT, None),
        (ENVIRONMENT, LINE, "app.db"),
        (LINE, DEFAULT, None),
        (LINE, ENVIRONMENT, None),
    ],
)
def test_what_is_said_nearer_to_the_command_wins(
    endpoints_from: ParameterSource, file_from: ParameterSource, chosen: str | None
) -> None:
    file = None if file_from is DEFAULT else "app.db"
    assert CliOptions(NODES, None, endpoints_from, file, file_from).chosen_file() == chosen


@pytest.mark.parametrize(("source", "named"), [(ENVIRONMENT, "KVSTORE_FILE"), (LINE, "--file")])
def test_nodes_and_a_file_in_the_same_place_are_refused(source: ParameterSource, named: str) -> None:
    with pytest.raises(click.UsageError, match=named):
        CliOptions(NODES, None, source, "app.db", source).chosen_file()


def test_a_bad_address_is_a_usage_error() -> None:
    async def never(_: object) -> None:
        raise AssertionError("there is no store")

    with pytest.raises(click.UsageError, match="--endpoints"):
        with_store(CliOptions(("ftp://x",), None), never)


# -- fences in the environment --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fence", "environment", "lock"),
    [
        ("report=7", {}, "report"),
        ("a=b/ü=7", {}, "a=b/ü"),
        ("report=7", {"KVSTORE_LOCK": "other"}, "report"),
        ("7", {"KVSTORE_LOCK": "nightly/backup"}, "nightly/backup"),
        ("7", {"KVSTORE_LOCK": "a=b"}, "a=b"),
        ("report=7", {"KVSTORE_FILE": "app.db"}, "report"),
    ],
)
def test_a_bare_number_is_a_fence_of_the_lock_that_runs_the_command(
    fence: str, environment: dict[str, str], lock: str
) -> None:
    assert parse_fence(fence, environment) == Fence(lock, 7)


@pytest.mark.parametrize(
    ("fence", "environment"),
    [
        ("7", {}),
        ("7", {"KVSTORE_LOCK": ""}),
        ("seven", {"KVSTORE_LOCK": "report"}),
        ("-7", {"KVSTORE_LOCK": "report"}),
        ("٧", {"KVSTORE_LOCK": "report"}),
        ("", {"KVSTORE_LOCK": "report"}),
        ("=7", {"KVSTORE_LOCK": "report"}),
        ("report=", {}),
        ("7", {"KVSTORE_LOCK": "report", "KVSTORE_FILE": "app.db"}),
    ],
)
def test_what_is_no_fence_is_refused(fence: str, environment: dict[str, str]) -> None:
    with pytest.raises(click.UsageError):
        parse_fence(fence, environment)


@pytest.mark.parametrize(
    ("consistency", "environment", "expected"),
    [
        (None, {"KVSTORE_LOCK": "report"}, True),
        ("strong", {}, True),
        ("weak", {}, False),
        ("eventual", {}, False),
        (None, {"KVSTORE_FILE": "app.db"}, False),
    ],
)
def test_a_read_goes_without_the_fence_of_the_environment_where_it_can_bear_none(
    consistency: str | None, environment: dict[str, str], expected: bool
) -> None:
    assert read_can_carry_fence(consistency, environment) is expected


def test_the_command_finds_lock_fence_and_nodes_and_none_of_our_own_options() -> None:
    ours = {
        "PATH": "/bin",
        "KVSTORE_TTL": "30s",  # `put` would have its value expire
        "KVSTORE_WAIT": "1m",
        "KVSTORE_OWNER": "me",
        "KVSTORE_PERMITS": "1",
        "KVSTORE_FENCE": "3",
        "KVSTORE_LOCK": "outer",
        "KVSTORE_FILE": "app.db",
        "KVSTORE_TIMEOUT": "2s",
    }
    assert command_environment(ours, CliOptions(NODES, None), "report", 42) == {
        "PATH": "/bin",
        "KVSTORE_TIMEOUT": "2s",
        "KVSTORE_LOCK": "report",
        "KVSTORE_FENCE": "42",
        "KVSTORE_ENDPOINTS": "http://a,http://b",
    }


def test_the_command_finds_the_file_wherever_it_goes() -> None:
    choices = CliOptions(NODES, None, DEFAULT, "app.db", LINE)
    found = command_environment({"KVSTORE_ENDPOINTS": "x"}, choices, "report", 42)
    assert found["KVSTORE_FILE"] == os.path.abspath("app.db")
    assert "KVSTORE_ENDPOINTS" not in found


def test_several_holders_have_no_fence() -> None:
    """The fence of the later one would shut out the earlier, who holds the lock as rightly."""
    found = command_environment({"KVSTORE_FENCE": "3"}, CliOptions(NODES, None), "l", None)
    assert found["KVSTORE_LOCK"] == "l"
    assert "KVSTORE_FENCE" not in found


# -- small things ---------------------------------------------------------------------------------------------------


def test_the_grace_leaves_a_short_lease_time_to_be_renewed() -> None:
    assert grace_period_s(10.0) == 2.0
    assert grace_period_s(1.0) == pytest.approx(1 / 3)


def test_a_token_is_a_line_of_stdin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("secret\nmore\n"))
    assert read_token("-") == "secret"
    assert read_token("plain") == "plain"
    monkeypatch.setattr(sys, "stdin", io.StringIO("\n"))
    with pytest.raises(click.UsageError):
        read_token("-")


def test_an_owner_fits_and_names_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    assert default_owner(42).endswith(":42")
    monkeypatch.setattr("socket.gethostname", lambda: "ü" * 500)
    owner = default_owner(42)
    assert owner.endswith("ü:42")
    assert OWNER_BYTES_MAX - 2 <= len(owner.encode()) <= OWNER_BYTES_MAX


def test_a_refusal_names_the_holder_when_to_try_and_what_to_do() -> None:
    error = errors.LockHeld("so", holder="worker\x1b7", retry_after=8.0)
    assert str(lock_held_error("report", LOCK, error, 0.0)) == (
        r"The lock 'report' is held by worker\x1b7; unless the lease is renewed, it may be free in 8 s "
        "(to wait for it, add --wait 30s)"
    )
    assert str(lock_held_error("report", LEADERSHIP, errors.LockHeld("so"), 30.0)) == (
        "The leadership of 'report' is held by another client (gave up after waiting 30 s)"
    )
    assert lock_held_error("report", LOCK, error, 0.0).code == ExitCode.CONDITION_FAILED


@pytest.mark.parametrize(("text", "value"), [(None, None), ("null", None), ('{"a": [1]}', {"a": [1]}), ('"x"', "x")])
def test_a_proposal_is_json(text: str | None, value: object) -> None:
    assert parse_proposal(text) == value


@pytest.mark.parametrize("text", ["x", "", "{", "NaN", "[Infinity]", "'x'"])
def test_what_is_no_json_is_refused(text: str) -> None:
    with pytest.raises(click.UsageError, match="Invalid JSON"):
        parse_proposal(text)


def test_a_command_that_is_nowhere_is_told_before_anybody_stands_in_line() -> None:
    require_command_exists("sh")
    require_command_exists("/")  # it is there; that it can't be started is the system's to say
    with pytest.raises(CannotStart) as caught:
        require_command_exists("no-such-command-anywhere")
    assert caught.value.exit_code == 127


@pytest.mark.skipif(sys.platform != "linux", reason="by /proc")
def test_descendants_are_all_that_run_below() -> None:
    with subprocess.Popen(["sh", "-c", "sleep 60 & echo; wait"], stdout=subprocess.PIPE) as shell:
        assert shell.stdout is not None
        shell.stdout.readline()
        found = descendants(os.getpid())
        assert found.index(shell.pid) < len(found) - 1
        assert descendants(shell.pid) == found[-1:]
        for pid in reversed(found[found.index(shell.pid) :]):
            os.kill(pid, signal.SIGKILL)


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
def test_a_token_may_begin_with_a_dash(arguments: list[str], name: str, token: str) -> None:
    context = click.Context(release_command, obj=CliOptions(NODES, None))
    release_command.parse_args(context, arguments)
    assert (context.params["name"], context.params["token"]) == (name, token)


@pytest.mark.parametrize("arguments", [["l"], ["l", "--tiemout", "2s", "x"], ["l", "-x", "t"]])
def test_a_wrong_option_is_still_told(arguments: list[str]) -> None:
    with pytest.raises(click.UsageError):
        release_command.parse_args(click.Context(release_command, obj=CliOptions(NODES, None)), arguments)
