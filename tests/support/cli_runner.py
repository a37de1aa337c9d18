"""Runs the command line as a person or a script would: a process with arguments, pipes and an exit code."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from tempfile import TemporaryFile
from typing import Any

from tests.support.cluster_harness import clean_environment, kvstore_command
from tests.support.forked import ForkedProcess

COMMAND_TIMEOUT_S = 240.0


@dataclass(frozen=True)
class CommandResult:
    """How a command ended and what it wrote."""

    code: int
    out: bytes
    err: str

    def json(self) -> Any:
        """What it wrote to stdout."""
        return json.loads(self.out)


@dataclass(frozen=True)
class Cli:
    """The program, told which nodes to ask."""

    endpoints: Sequence[str]
    settings: Mapping[str, str] = field(default_factory=dict)
    """Variables that each of its commands finds."""

    def __call__(self, *arguments: str | bytes, stdin: bytes = b"", **variables: str) -> CommandResult:
        """Runs one command to its end."""
        with TemporaryFile() as given, TemporaryFile() as out, TemporaryFile() as err:
            given.write(stdin)
            given.seek(0)
            process = ForkedProcess(arguments, self.environment(**variables), given, out, err)
            try:
                code = process.wait(COMMAND_TIMEOUT_S)
            finally:
                process.kill()
            out.seek(0)
            err.seek(0)
            return CommandResult(code, out.read(), err.read().decode())

    def started(self, *arguments: str, **variables: str) -> subprocess.Popen[bytes]:
        """Starts one command and does not wait for it."""
        return subprocess.Popen(
            [*kvstore_command(), *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=self.environment(**variables),
            preexec_fn=_restore_sigint,  # noqa: PLW1509 - the tests have no threads at this moment
        )

    def environment(self, **variables: str) -> dict[str, str]:
        """What the command finds in its environment."""
        return clean_environment(**{"KVSTORE_ENDPOINTS": ",".join(self.endpoints), **self.settings, **variables})


def run_cluster_commands(cli: Cli, *commands: str) -> Any:
    """What the last of these commands of `kvstore cluster` shows; all end well."""
    for command in commands:
        ended = cli("cluster", *command.split())
        assert ended.code == 0, f"{command}: {ended.err}"
    return ended.json()


def wait_for_stderr(process: subprocess.Popen[bytes], words: bytes) -> None:
    assert process.stderr is not None
    assert any(words in line for line in process.stderr)


def _restore_sigint() -> None:
    """A shell's background job, such as `make test &`, hands down that SIGINT is ignored; a person's does not."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
