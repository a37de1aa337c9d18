"""Drives OpenTofu with a project that needs no provider and keeps its state behind a gateway."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.consul.programs.deployment import program_environment, run, running
from tests.support.cluster_harness import wait_until

CONFIGURATION = """
terraform {
  backend "consul" {}
}

resource "terraform_data" "text" {
  input = sensitive(file("input.txt"))
}

output "text" {
  value = nonsensitive(terraform_data.text.input)
}
"""
LOCKED = "Error acquiring the state lock"


class Project:
    """One user's working directory. Projects with the same `path` share a state."""

    def __init__(self, program: str, directory: Path, address: str, path: str) -> None:
        self._command = [program, f"-chdir={directory}"]
        self._directory = directory
        self._environment = program_environment(directory, TF_CLI_ARGS="-no-color")
        directory.mkdir()
        (directory / "main.tf").write_text(CONFIGURATION)
        (directory / "input.txt").touch()
        self("init", f"-backend-config=address={address}", f"-backend-config=path={path}")

    def __call__(self, *arguments: str, exit_code: int = 0) -> str:
        """Run a `tofu` command, and return its output."""
        return run([*self._command, *arguments], self._environment, exit_code)

    def apply(self, text: str) -> None:
        """Store the text in the state."""
        (self._directory / "input.txt").write_text(text)
        self("apply", "-auto-approve")

    def text(self) -> str:
        """Return the text that the state contains."""
        return self("output", "-raw", "text")

    def can_lock(self) -> bool:
        """Return whether a run that needs the lock succeeds."""
        done = subprocess.run([*self._command, "plan"], env=self._environment, stdin=subprocess.DEVNULL, check=False)
        return done.returncode == 0

    @contextmanager
    def awaiting_approval(self, text: str) -> Iterator[subprocess.Popen[bytes]]:
        """Start to apply the text, and yield the process once it holds the lock and waits for "yes" on its input."""
        (self._directory / "input.txt").write_text(text)
        log = self._directory / "apply.log"
        log.unlink(missing_ok=True)
        with running([*self._command, "apply"], self._environment, log) as process:
            wait_until(lambda: process.poll() is not None or "Enter a value" in log.read_text(), "the prompt")
            assert process.poll() is None
            yield process
