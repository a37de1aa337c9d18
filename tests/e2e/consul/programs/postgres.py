"""Provides a directory and a PATH with which Patroni can run PostgreSQL, even if the tests run as root."""

import os
import pwd
import shlex
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.e2e.consul.programs.deployment import program_environment
from tests.support.cluster_harness import is_running, wait_until
from tests.support.requirements import require_program

USER = pwd.getpwnam("nobody") if os.getuid() == 0 else None
"""The user that runs Patroni and PostgreSQL in place of root, because PostgreSQL refuses to run as root."""


class PostgresHome:
    """A temporary home directory. Its `environment` has kvstore, Patroni and PostgreSQL on PATH."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        commands = directory / "bin"
        commands.mkdir()
        as_user = ["setpriv", f"--reuid={USER.pw_uid}", f"--regid={USER.pw_gid}", "--clear-groups"] if USER else []
        # The link may be in a directory that only root can enter.
        program = os.path.realpath(require_program("patroni"))
        self.patroni = commands / "patroni"
        self.patroni.write_text(f'#!/bin/sh\nexec {shlex.join([*as_user, program])} "$@"\n')
        self.patroni.chmod(0o755)
        (commands / "patronictl").symlink_to(require_program("patronictl"))
        path = [commands, Path(require_program("postgres")).resolve().parent, Path(sys.executable).parent]
        self.environment = program_environment(
            directory, PATH=os.pathsep.join(map(str, [*path, os.environ["PATH"]])), LC_ALL="C"
        )
        self.hand_over()

    def hand_over(self) -> None:
        """Give the files that root has created so far to the user that runs Patroni."""
        if USER:
            for path in (self.directory, *self.directory.rglob("*")):
                with suppress(FileNotFoundError):
                    os.lchown(path, USER.pw_uid, USER.pw_gid)


def signal_postgres(data: Path, number: signal.Signals) -> None:
    """Send a signal to the PostgreSQL server of a data directory, if it is running, and wait until it has exited."""
    with suppress(FileNotFoundError, ProcessLookupError, ValueError):
        pid = abs(int((data / "postmaster.pid").read_text().partition("\n")[0]))
        # The file of a killed server can name a process id that has been reused.
        if os.fsencode(data) in Path(f"/proc/{pid}/cmdline").read_bytes():
            os.kill(pid, number)
            wait_until(lambda: not is_running(pid), "PostgreSQL to exit")


@contextmanager
def postgres_home() -> Iterator[PostgresHome]:
    """Create the directory outside pytest's, which other users cannot enter. At the end, stop all its servers."""
    with TemporaryDirectory(prefix="kvstore-postgres-", ignore_cleanup_errors=True) as name:
        try:
            yield PostgresHome(Path(name).resolve())
        finally:
            # Patroni starts PostgreSQL in a session of its own, so killing Patroni's process group leaves it running.
            for pid_file in [*Path(name).rglob("postmaster.pid")]:
                signal_postgres(pid_file.parent.resolve(), signal.SIGQUIT)
