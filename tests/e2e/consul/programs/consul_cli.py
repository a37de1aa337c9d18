"""Drives Consul's own command line against the gateways."""

import itertools
import subprocess
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path

from tests.e2e.consul.programs.deployment import Deployment, program_environment, run, running
from tests.support.cluster_harness import wait_until
from tests.support.consul_gateway import TIMEOUT_S

HOLDER = "echo enter {0} >> holders; until [ -e leave-{0} ]; do sleep 0.05; done; echo leave {0} >> holders"
"""The command that contender {0} runs under the lock. It keeps the lock until the test creates a file."""


class ConsulCli:
    """Runs `consul` commands in a directory."""

    def __init__(self, program: str, deployment: Deployment, directory: Path) -> None:
        self._program = program
        self._deployment = deployment
        self._directory = directory

    def __call__(self, *arguments: str, gateway: int = 0, exit_code: int = 0) -> str:
        """Run a command against one of the gateways, and return its output."""
        return run([self._program, *arguments], self._environment(gateway), exit_code)

    def running(self, log: str, *arguments: str, gateway: int = 0) -> AbstractContextManager[subprocess.Popen[bytes]]:
        """Run a command in the background for the length of a `with` block."""
        return running([self._program, *arguments], self._environment(gateway), self._directory / log)

    def lines(self, name: str) -> list[str]:
        """Return the complete lines that a command has written to a file."""
        file = self._directory / name
        return file.read_text().split("\n")[:-1] if file.exists() else []

    def contend(self, prefix: str, limit: int, contenders: int, at_handover: Callable[[int], object]) -> int:
        """Let `consul lock` processes on both gateways hold a lock in turn, and return the most simultaneous holders.

        `at_handover` is called with the number of each handover, while the lock is fully held and the others wait.
        """
        with ExitStack() as stack:
            processes = []
            for number in range(contenders):
                arguments = ("lock", f"-n={limit}", f"-name={prefix}", prefix, HOLDER.format(number))
                processes.append(stack.enter_context(self.running(f"{number}.log", *arguments, gateway=number % 2)))
                # A contender that loses a race can pause for 5 s. Of two contenders, none loses if they start in order.
                wait_until(self._entered, "the first holder")
            wait_until(lambda: self._sessions(prefix) == contenders, "every contender to have a session")
            for turn in range(contenders):
                expected = min(turn + limit, contenders)
                wait_until(lambda expected=expected: len(self._entered()) >= expected, f"{expected} holders so far")
                at_handover(turn)
                holder = self._entered()[turn]
                (self._directory / f"leave-{holder}").touch()
                assert processes[holder].wait(TIMEOUT_S) == 0
        assert sorted(self.lines("holders")) == sorted(
            f"{event} {number}" for event in ("enter", "leave") for number in range(contenders)
        )
        # `consul lock` destroys its session in the background, and may exit before it has sent the request.
        wait_until(lambda: self._sessions(prefix) == 0, "every session to be destroyed or to expire")
        return max(itertools.accumulate(1 if line.startswith("enter") else -1 for line in self.lines("holders")))

    def _entered(self) -> list[int]:
        return [int(line.split()[1]) for line in self.lines("holders") if line.startswith("enter")]

    def _sessions(self, name: str) -> int:
        return sum(session["Name"] == name for session in self._deployment.gateways[0].get("session/list").json())

    def _environment(self, gateway: int) -> dict[str, str]:
        address = self._deployment.addresses[gateway]
        return program_environment(self._directory, CONSUL_HTTP_ADDR=address, SHELL="/bin/sh")
