"""The commands of docs/guides/production.md, and a shell to type them into."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.deployment_files import ROOT

ADDRESSES = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
"""Of the nodes, on the page and in the samples."""
FIRST_STEPS = ("The command line", "The root token")
APPLICATION = "A token for each application"
RESTORE = "Restore a backup"
ON_MACHINES = ("Three machines", "Install", "Start", APPLICATION, "Monitoring", "Backups", "Renew the certificates")
BLOCKS = {
    section.partition("\n")[0]: re.findall(r"^```\w*\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    for section in re.split(r"^##+ ", (ROOT / "docs/guides/production.md").read_text("utf-8"), flags=re.MULTILINE)
    if "```" in section
}
"""By their heading."""
_PROMPT = "-- done --\n"


def filled_in(text: str, own: Mapping[str, str]) -> str:
    """With one's own addresses and paths in the place of the examples."""
    return re.sub("|".join(map(re.escape, own)), lambda example: own[example[0]], text)


class Shell:
    """One bash, which ends at the first command that fails."""

    def __init__(
        self, own: Mapping[str, str], environment: Mapping[str, str], folder: Path = ROOT, through: Sequence[str] = ()
    ) -> None:
        self._own = own
        self.shown = ""
        """All that was typed and answered."""
        self._bash = subprocess.Popen(
            [*through, "bash", "-euo", "pipefail"],
            cwd=folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def __call__(self, commands: str) -> str:
        """What they write."""
        commands = filled_in(commands, self._own)
        said = ""
        print(commands)
        print(f"{{ {commands}\n}} </dev/null; (exit $?); echo {_PROMPT}", file=self._bash.stdin, flush=True)
        for line in self._bash.stdout or ():
            print(line, end="")
            said += line
            if said.endswith(_PROMPT):
                self.shown += commands + said
                return said.removesuffix(_PROMPT).strip()
        raise AssertionError(f"exit code {self._bash.wait()} of:\n{commands}\n{said}")

    def follow(self, *headings: str) -> str:
        """Types all that stands below these headings."""
        return "\n".join(self(block) for heading in headings for block in BLOCKS[heading])

    def exit_code(self, command: str) -> int:
        """Of a command that may fail."""
        return int(self(f"{command} >/dev/null 2>&1 && echo 0 || echo $?"))

    def close(self) -> None:
        """Ends it, and all that it has started."""
        with suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)
        self._bash.communicate()
