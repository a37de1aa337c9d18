"""Commands that are told to end, and standard streams that are closed or full: what it means is said, and no more."""

from __future__ import annotations

import signal
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, kvstore_command


@pytest.mark.parametrize(
    ("arguments", "number", "said"),
    [
        (("put", "k", "v"), signal.SIGINT, "interrupted by SIGINT; the outcome of the write of 'k' is unknown"),
        (("lock", "acquire", "l"), signal.SIGTERM, "the outcome of acquiring the lock 'l' for 10 s is unknown"),
        (("get", "k"), signal.SIGINT, ""),
        (("lock", "run", "l", "--", "true"), signal.SIGTERM, ""),
    ],
)
def test_who_is_ended_meanwhile_says_what_is_known(
    arguments: tuple[str, ...], number: signal.Signals, said: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:  # a node that takes requests and never answers
        silent.settimeout(60)
        process = Cli([f"127.0.0.1:{silent.getsockname()[1]}"]).started(*arguments)
        with silent.accept()[0] as connection:
            assert connection.recv(1)
            process.send_signal(number)
            out, err = process.communicate(timeout=60)
    assert (process.returncode, out) == (128 + number, b""), err
    assert said in err.decode()
    assert len(err.decode().split("\n")) <= 3, "no traceback"
    assert said or not err.strip()


@pytest.fixture(scope="module")
def cli(cluster3: ClusterHarness) -> Cli:
    return Cli(cluster3.endpoints)


def shell(cli: Cli, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """`kvstore ARGUMENTS`, as "$@" of a script."""
    command = ["sh", "-c", script, "sh", *kvstore_command(*arguments)]
    return subprocess.run(command, capture_output=True, check=False, text=True, timeout=60, env=cli.environment())


def test_a_closed_stream_stops_no_command(cli: Cli, tmp_path: Path) -> None:
    assert shell(cli, '"$@" >&-', "put", "closed", "v").returncode == 0
    assert cli("get", "closed").out == b"v"
    ran = tmp_path / "ran"
    run = ("lock", "run", "l", "--", "sh", "-c", f"cat; echo said; echo told >&2; : > '{ran}'")
    done = shell(cli, '"$@" <&- >&- 2>&-', *run)
    assert (done.returncode, ran.exists()) == (0, True)


def test_a_closed_stdin_is_no_empty_value(cli: Cli) -> None:
    done = shell(cli, '"$@" <&-', "put", "from-nowhere", "-")
    assert done.returncode == 2
    assert "Cannot read standard input: Bad file descriptor. Nothing was written." in done.stderr


def test_an_answer_that_finds_no_room_says_what_became_of_the_write(cli: Cli) -> None:
    full = shell(cli, '"$@" >/dev/full', "put", "full", "v")
    assert full.returncode == 1
    assert "Cannot write to standard output: No space left on device; the write of 'full' is done" in full.stderr
    assert cli("get", "full").out == b"v"
    assert shell(cli, '"$@" >/dev/full', "get", "full").returncode == 1
    assert shell(cli, '"$@" 2>/dev/full', "get", "missing").returncode == 3
