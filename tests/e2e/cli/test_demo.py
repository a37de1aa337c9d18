"""`kvstore demo` confirms all its claims or names the unconfirmed ones, and always cleans up after itself."""

import io
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.cli.commands.demo.narrator import CLAIMS
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import is_running

DURATION_MAX_S = 60.0
EXIT_TIMEOUT_S = 150.0


class Demo:
    """One run of `kvstore demo`, with its own temporary directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._cli = Cli([])
        self.process: subprocess.Popen[bytes]
        self.stdout = ""

    def start(self, *arguments: str) -> None:
        """Start the demo in the background."""
        self.process = self._cli.started("demo", *arguments, TMPDIR=str(self.directory))

    def wait_for(self, text: str) -> None:
        """Read the demo's stdout until a line contains the text."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.stdout += line.decode()
            if text in line.decode():
                return
        raise AssertionError(f"the demo exited before it printed {text!r}:\n{self.stdout}")

    def wait(self) -> tuple[int, str]:
        """Wait for the demo to exit, and return its exit code and stderr."""
        out, err = self.process.communicate(timeout=EXIT_TIMEOUT_S)
        self.stdout += out.decode()
        return self.process.returncode, err.decode()

    def processes(self) -> list[int]:
        """Return the pids of the demo's child processes: the nodes, and the lock holder once it has started."""
        found = []
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit() and is_running(int(entry.name)) and int(entry.name) != self.process.pid:
                try:
                    command_and_environment = (entry / "cmdline").read_bytes() + (entry / "environ").read_bytes()
                except OSError:
                    continue
                if str(self.directory).encode() in command_and_environment:
                    found.append(int(entry.name))
        return found

    def has_cleaned_up(self) -> bool:
        """Return whether no process and no file of the demo is left."""
        return not self.processes() and not list(self.directory.iterdir())

    def close(self) -> None:
        """Kill the demo if it is still running."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.communicate()


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[Demo]:
    demo = Demo(tmp_path)
    yield demo
    demo.close()


@pytest.mark.extended
@pytest.mark.alone
def test_demo_confirms_every_claim_within_a_minute_and_cleans_up(demo: Demo) -> None:
    start_s = time.monotonic()
    demo.start()
    code, err = demo.wait()
    assert code == 0, demo.stdout + err
    assert time.monotonic() - start_s < DURATION_MAX_S
    assert [line for line in err.splitlines() if not line.startswith("waiting for n")] == []
    lines = demo.stdout.splitlines()
    for claim in CLAIMS.values():
        assert f"ok  {claim}" in lines
    assert lines[-1].startswith(f"All {len(CLAIMS)} claims were confirmed in ")
    assert "412 fenced" in demo.stdout
    assert "needed=2, got=1" in demo.stdout
    assert "A site is cut off" in demo.stdout
    assert demo.has_cleaned_up()


@pytest.mark.extended
def test_demo_fails_when_its_nodes_are_killed_from_outside(demo: Demo) -> None:
    demo.start("-o", "json")
    err = io.StringIO()
    assert demo.process.stderr is not None
    for line in demo.process.stderr:
        err.write(line.decode())
        if "3. A vote" in line.decode():
            break
    nodes = demo.processes()
    assert len(nodes) == 3
    for pid in nodes:
        os.kill(pid, signal.SIGKILL)
    code, rest = demo.wait()
    err.write(rest)
    assert code == 9, err.getvalue()
    assert "cannot continue" in err.getvalue()
    verdict = json.loads(demo.stdout)
    assert verdict["all_seen"] is False
    confirmed = {claim["name"] for claim in verdict["claims"] if claim["seen"]}
    assert {"cluster", "strong", "weak", "eventual"} <= confirmed
    assert not confirmed & {"node-lost", "refused", "healed", "converged", "fenced"}
    assert demo.has_cleaned_up()


@pytest.mark.extended
def test_interrupted_demo_cleans_up(demo: Demo) -> None:
    demo.start()
    demo.wait_for("4. A node crashes")
    demo.process.send_signal(signal.SIGINT)
    code, err = demo.wait()
    assert code == 130, err
    assert "Traceback" not in err
    assert demo.has_cleaned_up()


@pytest.mark.extended
def test_keep_option_keeps_the_data_directories(demo: Demo) -> None:
    demo.start("--keep")
    demo.wait_for("2. Each request")
    demo.process.send_signal(signal.SIGTERM)
    code, err = demo.wait()
    assert code == 143
    (directory,) = demo.directory.iterdir()
    assert f"the nodes' data directories and logs are in {directory}" in err
    assert {path.name for path in directory.iterdir()} == {"n1", "n2", "n3"}
    assert not demo.processes()
