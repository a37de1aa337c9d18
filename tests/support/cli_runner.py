"""Runs `kvstore` commands as separate processes, and captures their output and exit code."""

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
    """The exit code, standard output and standard error of a finished command."""

    code: int
    out: bytes
    err: str

    def json(self) -> Any:
        """Parse the command's standard output as JSON."""
        return json.loads(self.out)


@dataclass(frozen=True)
class Cli:
    """Runs `kvstore` commands against a list of node endpoints."""

    endpoints: Sequence[str]
    settings: Mapping[str, str] = field(default_factory=dict)
    """Environment variables that are set for every command."""

    def __call__(self, *arguments: str | bytes, stdin: bytes = b"", **variables: str) -> CommandResult:
        """Run one command with these extra environment variables, and wait for it to exit."""
        with TemporaryFile() as stdin_file, TemporaryFile() as out, TemporaryFile() as err:
            stdin_file.write(stdin)
            stdin_file.seek(0)
            process = ForkedProcess(arguments, self.environment(**variables), stdin_file, out, err)
            try:
                code = process.wait(COMMAND_TIMEOUT_S)
            finally:
                process.kill()
            out.seek(0)
            err.seek(0)
            return CommandResult(code, out.read(), err.read().decode())

    def started(self, *arguments: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start one command in the background, with pipes for its standard output and standard error."""
        return subprocess.Popen(
            [*kvstore_command(), *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=self.environment(**variables),
            preexec_fn=_restore_sigint,  # noqa: PLW1509 - the tests have no threads at this moment
        )

    def environment(self, **variables: str) -> dict[str, str]:
        """Return the environment variables for a command."""
        return clean_environment(**{"KVSTORE_ENDPOINTS": ",".join(self.endpoints), **self.settings, **variables})


def run_cluster_commands(cli: Cli, *commands: str) -> Any:
    """Run `kvstore cluster` subcommands, assert that each succeeds, and return the JSON output of the last one."""
    for command in commands:
        result = cli("cluster", *command.split())
        assert result.code == 0, f"{command}: {result.err}"
    return result.json()


def wait_for_stderr(process: subprocess.Popen[bytes], words: bytes) -> None:
    """Read the process's standard error until a line contains the words. Fail if the process exits first."""
    assert process.stderr is not None
    assert any(words in line for line in process.stderr)


def _restore_sigint() -> None:
    """Restore the default SIGINT handler, because a background job such as `make test &` starts with SIGINT ignored."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
