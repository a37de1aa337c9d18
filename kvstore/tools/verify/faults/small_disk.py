"""A small private file system for one node, which the disk-full fault can fill without root privileges."""

import asyncio
import contextlib
import errno
import os
import shutil
import subprocess
from pathlib import Path

from kvstore.tools.local.node_process import die_with_parent_hook

DISK_BYTES_MIN = 48 << 20
"""The base size of the small file system that the disk-full fault fills. It fits a node's initial files."""
DISK_BYTES_PER_STEP = 2 << 10
"""How much the file system for the disk-full fault is enlarged for each planned workload iteration.

The extra space keeps the test's ordinary writes from filling the file system.
"""
DISK_BYTES_MAX = 512 << 20
"""The maximum size of the in-memory file system that the disk-full fault fills."""
READY = b"mounted\n"
"""The line that the helper process prints once it has mounted the disk."""
TOOLS = ("unshare", "nsenter", "setpriv", "mount", "sh")
"""The programs that are needed to mount the disk and to run a node on it."""


class SmallDisk:
    """A small tmpfs, mounted in a user namespace, that serves as one node's data directory.

    An idle helper process keeps the namespaces alive, so that the data survives when the node is killed. The node runs
    inside the namespaces, and this process reaches the files through /proc/PID/root. This requires Linux with user
    namespaces, and unshare, nsenter and setpriv from util-linux.
    """

    def __init__(self, directory: Path, steps: int) -> None:
        """Choose a file system size that `steps` workload iterations do not fill.

        Call `mount` before using the disk.
        """
        self._bytes = min(DISK_BYTES_MIN + steps * DISK_BYTES_PER_STEP, DISK_BYTES_MAX)
        self.directory = directory
        """The mount point of the small test file system, as seen by processes inside its mount namespace."""
        self._holder: asyncio.subprocess.Process | None = None

    async def mount(self) -> None:
        """Start the helper process and mount the disk. Raise OSError if this system does not support that."""
        if missing := [tool for tool in TOOLS if shutil.which(tool) is None]:
            raise OSError(f"the program {missing[0]} is not installed")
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
            raise OSError(f"cannot mount a tmpfs in a user namespace: {stderr}")

    def wrap_command(self, command: list[str]) -> list[str]:
        """Return a command line that runs `command` inside the disk's namespaces and still dies with this process."""
        assert self._holder is not None
        enter = ["nsenter", "--preserve-credentials", "--user", "--mount", "--target", str(self._holder.pid), "--"]
        return [*enter, "setpriv", "--pdeathsig", "KILL", "--", *command]

    def fill(self, leave: int = 256 << 10) -> None:
        """Fill the disk until about `leave` bytes are free. Raise OSError for any error other than a full disk."""
        with self._ballast.open("ab") as ballast:
            while (size := shutil.disk_usage(self._ballast.parent).free - leave) > 0:
                try:
                    os.posix_fallocate(ballast.fileno(), os.fstat(ballast.fileno()).st_size, size)
                except OSError as error:
                    if error.errno != errno.ENOSPC:  # On ENOSPC the node took some space meanwhile, so try again.
                        raise

    def empty(self) -> None:
        """Free the space that `fill` took."""
        self._ballast.unlink(missing_ok=True)

    async def close(self) -> None:
        """Stop the helper process, which discards the disk and its contents."""
        if self._holder is not None and self._holder.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._holder.kill()
            await self._holder.wait()

    @property
    def _ballast(self) -> Path:
        """The file that fills the disk, as seen from outside the mount namespace."""
        assert self._holder is not None
        return Path(f"/proc/{self._holder.pid}/root{self.directory}/ballast")
