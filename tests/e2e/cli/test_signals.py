"""Commands that get a signal, or whose standard streams are closed or full, report the outcome without a traceback."""

import select
import signal
import socket
import subprocess
from pathlib import Path

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import kvstore_command
from tests.support.tiers import extended


@pytest.mark.parametrize(
    ("arguments", "signum", "message"),
    [
        (("put", "k", "v"), signal.SIGINT, "interrupted by SIGINT; the outcome of the write of 'k' is unknown"),
        extended(("lock", "acquire", "l"), signal.SIGTERM, "the outcome of acquiring the lock 'l' for 10 s is unknown"),
        extended(("get", "k"), signal.SIGINT, ""),
        extended(("lock", "run", "l", "--", "true"), signal.SIGTERM, ""),
    ],
)
def test_interrupted_command_reports_an_unknown_outcome_only_for_writes(
    arguments: tuple[str, ...], signum: signal.Signals, message: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:  # a node that never responds
        silent.settimeout(60)
        process = Cli([f"127.0.0.1:{silent.getsockname()[1]}"]).started(*arguments)
        with silent.accept()[0] as connection:
            assert connection.recv(1)
            process.send_signal(signum)
            out, err = process.communicate(timeout=60)
    assert (process.returncode, out) == (128 + signum, b""), err
    assert message in err.decode()
    assert (b"retry only if applying it twice does no harm" in err) == bool(message)
    assert len(err.decode().split("\n")) <= 3, "stderr must not contain a traceback"
    assert message or not err.strip()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("export", "-"), b"The output is incomplete."),
        extended(("list", "--values"), b""),
        extended(("watch", "--initial", "--values"), b""),
    ],
)
def test_first_signal_stops_a_command_whose_reader_has_stalled(
    arguments: tuple[str, ...], message: bytes, tmp_path: Path
) -> None:
    with kvstore.open(tmp_path / "store.db") as db:
        db.put("larger-than-a-pipe", b"x" * 1_000_000)
    with Cli([f"file:{tmp_path / 'store.db'}"]).started(*arguments) as process:
        assert process.stderr is not None
        assert select.select([process.stdout], [], [], 60)[0], "the command must start to write"
        process.send_signal(signal.SIGINT)
        assert process.wait(timeout=60) == 128 + signal.SIGINT
        err = process.stderr.read()
    assert message in err
    assert b"Traceback" not in err


def shell(cli: Cli, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a shell script in which "$@" is the kvstore command with these arguments."""
    command = ["sh", "-c", script, "sh", *kvstore_command(*arguments)]
    return subprocess.run(command, capture_output=True, check=False, text=True, timeout=60, env=cli.environment())


@pytest.mark.extended
def test_command_works_with_closed_standard_streams(cli: Cli, tmp_path: Path) -> None:
    assert shell(cli, '"$@" >&-', "put", "closed", "v").returncode == 0
    assert cli("get", "closed").out == b"v"
    ran = tmp_path / "ran"
    run = ("lock", "run", "l", "--", "sh", "-c", f"cat; echo output; echo error >&2; : > '{ran}'")
    result = shell(cli, '"$@" <&- >&- 2>&-', *run)
    assert (result.returncode, ran.exists()) == (0, True)


def test_closed_stdin_is_an_error_and_not_an_empty_value(cli: Cli) -> None:
    result = shell(cli, '"$@" <&-', "put", "from-nowhere", "-")
    assert result.returncode == 2
    assert "Cannot read standard input: Bad file descriptor. Nothing was written." in result.stderr


@pytest.mark.extended
def test_full_stdout_error_reports_that_the_write_was_applied(cli: Cli) -> None:
    full = shell(cli, '"$@" >/dev/full', "put", "full", "v")
    assert full.returncode == 1
    assert "Cannot write to standard output: No space left on device; the write of 'full' is done" in full.stderr
    assert cli("get", "full").out == b"v"
    assert shell(cli, '"$@" >/dev/full', "get", "full").returncode == 1
    assert shell(cli, '"$@" 2>/dev/full', "get", "missing").returncode == 3
