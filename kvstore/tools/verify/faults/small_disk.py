"""X."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import subprocess
from pathlib import Path

from kvstore.tools.local.node_process import die_with_parent_hook

DISK_BYTES_MIN = 48 << 20
DISK_BYTES_PER_STEP = 2 << 10
DISK_BYTES_MAX = 512 << 20
READY = b"mounted\n"
TOOLS = ("unshare", "nsenter", "setpriv", "mount", "sh")


class SmallDisk:
    """A disk of a few megabytes that a node may have as its folder, without rights: a tmpfs in a user namespace.

    A process that does nothing holds the namespaces, so that the disk outlives the node that is killed on it. The node
    enters them; we reach its files through /proc/PID/root. It needs Linux with user namespaces, and unshare, nsenter
    and setpriv of util-linux.
    """

    def __init__(self, directory: Path, steps: int) -> None:
        """steps: of the run, which must not fill it by themselves."""
        self._bytes = min(DISK_BYTES_MIN + steps * DISK_BYTES_PER_STEP, DISK_BYTES_MAX)
        self.directory = directory
        """Where it is mounted, for who is inside."""
        self._holder: asyncio.subprocess.Process | None = None

    async def mount(self) -> None:
        """Raises OSError, which says why it can't be had here."""
        if missing := [tool for tool in TOOLS if shutil.which(tool) is None]:
            raise OSError(f"there is no {missing[0]} here")
        self.directory.mkdir(parents=True, exist_ok=True)
        script = 'mount -t tmpfs -o size="$1" kvstore "$2" && echo mounted && exec setpriv --pdeathsig KILL sleep inf'
        self._holder = await asyncio.create_subprocess_exec(
            *("unshare", "--user", "--map-root-user", "--mount"),
            *("sh", "-c", script, "sh", str(self._bytes), str(self.directory)),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            process_group=0,
            preexec_fn=die_with_parent_hook(os.getpid()),
        )
        assert self._holder.stdout is not None
        assert self._holder.stderr is not None
        if await self._holder.stdout.readline() != READY:
            stderr = (await self._holder.stderr.read()).decode(errors="replace").strip()
            raise OSError(f"a disk can't be mounted in a user namespace here: {stderr}")

    def wrap_command(self, command: list[str]) -> list[str]:
        """The command, run where the disk is mounted; it dies with us all the same."""
        assert self._holder is not None
        enter = ["nsenter", "--preserve-credentials", "--user", "--mount", "--target", str(self._holder.pid), "--"]
        return [*enter, "setpriv", "--pdeathsig", "KILL", "--", *command]

    @property
    def external_path(self) -> Path:
        """The folder as we reach it."""
        assert self._holder is not None
        return Path(f"/proc/{self._holder.pid}/root{self.directory}")

    def fill(self, leave: int = 256 << 10) -> None:
        """Fills it but for about so many bytes. Raises OSError for anything but a disk that is full."""
        with self._ballast.open("ab") as ballast:
            while (size := shutil.disk_usage(self.external_path).free - leave) > 0:
                try:
                    os.posix_fallocate(ballast.fileno(), os.fstat(ballast.fileno()).st_size, size)
                except OSError as error:
                    if error.errno != errno.ENOSPC:  # else the node was quicker: there is less room than that
                        raise

    def empty(self) -> None:
        """There is room again."""
        self._ballast.unlink(missing_ok=True)

    async def close(self) -> None:
        """It is gone, with all that is on it."""
        if self._holder is not None and self._holder.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._holder.kill()
            await self._holder.wait()

    @property
    def _ballast(self) -> Path:
        return self.external_path / "ballast"
