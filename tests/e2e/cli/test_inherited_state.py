"""Commands that start child processes work under any inherited signal settings, and pass on absolute paths."""

import json
import os
import shlex
import signal
import subprocess
from contextlib import contextmanager

import pytest

import kvstore
from tests.support.cli_runner import Cli, wait_for_stderr
from tests.support.cluster_harness import kvstore_command, wait_until
from tests.support.tiers import extended, quick_first


def ignore_children():
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)


def block_signals():
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())


def ignore_children_and_block_signals():
    ignore_children()
    block_signals()


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a command on the file app.db, which has the key "k"."""
    with kvstore.open(tmp_path / "app.db") as db:
        db.put("k", "found")

    @contextmanager
    def started(*arguments, setup=None, **variables):
        with subprocess.Popen(
            kvstore_command(*arguments),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=tmp_path,
            env=Cli(["file:app.db"]).environment(**variables),
            preexec_fn=setup,  # noqa: PLW1509 - the function takes no lock
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    return started


@pytest.mark.parametrize(("script", "code"), [extended("exit 0", 0), ("exit 42", 42), extended("kill -TERM $$", 143)])
def test_lock_run_exits_with_the_code_of_its_command(start, script, code):
    with start("lock", "run", "l", "--", "sh", "-c", script, setup=ignore_children_and_block_signals) as process:
        assert (process.communicate(timeout=60), process.returncode) == ((b"", b""), code)


def test_watch_reports_the_code_of_its_command_and_stops_on_sigterm(start):
    with start(
        "watch", "k", "--initial", "--", "sh", "-c", "exit 42", setup=ignore_children_and_block_signals
    ) as watch:
        assert b"watching" in watch.stderr.readline()
        assert b"exited with code 42" in watch.stderr.readline()
        watch.terminate()
        assert watch.wait(60) == 128 + signal.SIGTERM


@pytest.mark.extended
def test_dev_reports_how_a_node_exited_and_stops_on_sigterm(start, tmp_path, ports):
    arguments = ("dev", "--nodes=1", "--replicas=1", "--data=dev", f"--base-port={ports.base}", "--restart-after=1h")
    with start(*arguments, setup=ignore_children_and_block_signals) as dev:
        wait_until((listing := tmp_path / "dev/cluster.json").exists, "the node to be ready")
        os.kill(json.loads(listing.read_text())["nodes"][0]["pid"], signal.SIGKILL)
        wait_for_stderr(dev, b"killed by SIGKILL")
        dev.terminate()
        assert dev.wait(60) == 0


@pytest.mark.parametrize("command", quick_first(1, [("lock", "run", "l"), ("watch", "k", "--initial")]))
def test_command_may_change_its_working_directory(start, tmp_path, command):
    (tmp_path / "other").mkdir()
    (tmp_path / "app.token").write_text("a-token")
    script = f'cd other; echo "$(cat "$KVSTORE_TOKEN_FILE") $({shlex.join(kvstore_command("get", "k"))})"'
    with start(*command, "--", "sh", "-c", script, KVSTORE_TOKEN_FILE="app.token") as process:
        assert process.stdout.readline() == b"a-token found\n"
