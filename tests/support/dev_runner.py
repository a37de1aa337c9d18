"""Runs `kvstore dev` as a subprocess, and observes it through its output and its cluster.json file."""

import json
import os
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import clean_environment, is_running, kvstore_command, wait_until


class Dev:
    """One `kvstore dev` process, with its output files and the nodes that it has started."""

    def __init__(self, directory: Path, base_port: int) -> None:
        self.directory = directory
        self.base_port = base_port
        self.out = directory.with_suffix(".out")
        self.err = directory.with_suffix(".err")
        self._node_pids: set[int] = set()
        self.process: subprocess.Popen[bytes]

    def start(self, *arguments: str) -> None:
        """Start `kvstore dev` and wait until it has written cluster.json."""
        self.spawn(*arguments)
        started = time.monotonic()
        wait_until(lambda: self._has_cluster_file() or self.process.poll() is not None, "cluster.json")
        assert self.process.poll() is None, self.err.read_text()
        print(f"dev was ready after {time.monotonic() - started:.2f} s")

    def spawn(self, *arguments: str) -> None:
        """Start `kvstore dev` without waiting for it."""
        ports = ("--base-port", str(self.base_port))
        with self.out.open("ab") as out, self.err.open("ab") as err:
            self.process = subprocess.Popen(
                kvstore_command("dev", "--data", str(self.directory), *ports, *arguments),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                env=clean_environment(),
            )

    def nodes(self) -> dict[str, dict[str, Any]]:
        """Return the entries of cluster.json, by node name."""
        nodes = json.loads((self.directory / "cluster.json").read_text())["nodes"]
        self._node_pids |= {node["pid"] for node in nodes if node["pid"]}
        return {node["name"]: node for node in nodes}

    def cli(self) -> Cli:
        """Return a command runner that uses this cluster's endpoints."""
        return Cli([node["http"] for node in self.nodes().values()])

    def end(self, number: signal.Signals) -> int:
        """Send a signal to `kvstore dev`, and return its exit code."""
        self.process.send_signal(number)
        return self.process.wait(60)

    def close(self) -> None:
        """Kill `kvstore dev` and every node process that nodes() has reported."""
        self.process.kill()
        self.process.wait()
        for pid in filter(is_running, self._node_pids):
            os.kill(pid, signal.SIGKILL)

    def _has_cluster_file(self) -> bool:
        return (self.directory / "cluster.json").exists()
