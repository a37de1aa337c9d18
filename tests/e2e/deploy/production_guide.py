"""The code blocks of docs/guides/production.md, and a shell that runs them."""

import os
import re
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.deployment_files import ROOT

ADDRESSES = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
"""The example addresses of the nodes, as used in the guide and in the sample configurations."""
FIRST_STEPS = ("The command line", "The root token")
APPLICATION = "A token for each application"
RESTORE = "Restore a backup"
RENEWALS = ("Renew the certificates", "Renew the tokens")
ON_MACHINES = ("Three machines", "Install", "Start", APPLICATION, "Monitoring", "Backups", *RENEWALS)
COMPOSE = "Run with Docker Compose"
BLOCKS = {
    section.partition("\n")[0]: re.findall(r"^```\w*\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    for section in re.split(r"^##+ ", (ROOT / "docs/guides/production.md").read_text("utf-8"), flags=re.MULTILINE)
    if "```sh" in section
}
"""The code blocks of each section that has a shell script, by its heading."""
_END_MARKER = "-- done --\n"


def substitute(text: str, replacements: Mapping[str, str]) -> str:
    """Replace the example addresses and paths in the text with the real ones."""
    return re.sub("|".join(map(re.escape, replacements)), lambda example: replacements[example[0]], text)


class Shell:
    """A bash process that keeps its state between commands and exits at the first command that fails."""

    def __init__(
        self,
        replacements: Mapping[str, str],
        environment: Mapping[str, str],
        directory: Path = ROOT,
        command_prefix: Sequence[str] = (),
    ) -> None:
        self._replacements = replacements
        self.transcript = ""
        """All commands and their output so far."""
        self._bash = subprocess.Popen(
            [*command_prefix, "bash", "-euo", "pipefail"],
            cwd=directory,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def __call__(self, commands: str) -> str:
        """Run the commands and return their output."""
        commands = substitute(commands, self._replacements)
        output = ""
        print(commands)
        print(f"{{ {commands}\n}} </dev/null; (exit $?); echo {_END_MARKER}", file=self._bash.stdin, flush=True)
        for line in self._bash.stdout or ():
            print(line, end="")
            output += line
            if output.endswith(_END_MARKER):
                self.transcript += commands + output
                return output.removesuffix(_END_MARKER).strip()
        raise AssertionError(f"exit code {self._bash.wait()} of:\n{commands}\n{output}")

    def follow(self, *headings: str) -> str:
        """Run all code blocks of the guide's sections with these headings, and return their output."""
        return "\n".join(self(block) for heading in headings for block in BLOCKS[heading])

    def exit_code(self, command: str) -> int:
        """Run a command that is allowed to fail, and return its exit code."""
        return int(self(f"{command} >/dev/null 2>&1 && echo 0 || echo $?"))

    def close(self) -> None:
        """Kill the shell and every process that it started."""
        with suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)
        self._bash.communicate()
