"""Starts, signals and restarts one node as a child process.

On Linux, the kernel kills the node when its parent dies. Each node has its own process group, so Ctrl-C at the terminal
reaches only the parent, which then stops the nodes gracefully.

The module does not use asyncio's subprocesses. They depend on the global event loop policy, and fail in the tests of an
application that installs uvloop.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path

from kvstore.cluster.runtime.workers import in_daemon_thread
from kvstore.storage.file_modes import PRIVATE_DIRECTORY, private_opener
from kvstore.tools.local.readiness import PROBE_TIMEOUT_S, LocalNodeAccess, http_get, parse_readiness

LOG_BYTES_MAX = 16 << 20
"""A log that is larger than this is renamed to node.log.1 when its node starts."""
LOG_TAIL_BYTES = 4096
LOG_TAIL_LINES = 5
_PR_SET_PDEATHSIG = 1  # linux/prctl.h


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The command, environment, address and directory with which a node process is started."""

    name: str
    http_host: str
    http_port: int
    directory: Path
    """The directory for the node's log file. Starting the node creates the directory if it does not exist."""
    command: Sequence[str]
    environment: Mapping[str, str]


class NodeProcess:
    """The child process of one node. It can be started again after it has exited."""

    def __init__(self, plan: NodePlan) -> None:
        self.plan = plan
        self.access = LocalNodeAccess(plan.environment)
        self.url = f"{'https' if self.access.setting('tls_cert') else 'http'}://{plan.http_host}:{plan.http_port}"
        self._log = plan.directory / "node.log"
        self._log_begins_at = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._exited = Future[int]()

    @property
    def pid(self) -> int | None:
        """The process id, or None if the process is not running."""
        return self._process.pid if self._process is not None and self._process.returncode is None else None

    async def start(self) -> None:
        """Start the process. Raise OSError if that fails, or if the parent of the node's directory does not exist."""
        self.plan.directory.mkdir(PRIVATE_DIRECTORY, exist_ok=True)
        if self._log.exists() and self._log.stat().st_size > LOG_BYTES_MAX:
            self._log.replace(self._log.with_name("node.log.1"))
        with open(self._log, "ab", opener=private_opener) as log:  # noqa: ASYNC230 - opening a local file is quick
            self._log_begins_at = log.tell()
            self._process = subprocess.Popen(  # noqa: ASYNC220 - asyncio makes the same call on the event loop
                self.plan.command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.plan.environment,
                process_group=0,
                preexec_fn=die_with_parent_hook(os.getpid()),  # noqa: PLW1509 - the hook takes no lock
            )
        self._exited = in_daemon_thread(self._process.wait, "kvstore node exit")

    @property
    def exit_code(self) -> int | None:
        """Return the process's exit code, which is negative after a signal, or None if the process has not exited."""
        return None if self._process is None else self._process.returncode

    async def wait_for_exit(self) -> str:
        """Wait until the process exits, and return a description such as "exit code 1" or "killed by SIGKILL"."""
        assert self._process is not None, "start() must be called first"
        code = await asyncio.wrap_future(self._exited)
        return f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"

    def send_signal(self, number: signal.Signals) -> None:
        if self.pid is not None and self._process is not None:
            self._process.send_signal(number)

    def log_tail(self) -> str:
        """Return the last lines that the node has logged since its latest start, indented, or "" if there are none."""
        try:
            with self._log.open("rb") as log:
                end = log.seek(0, os.SEEK_END)
                log.seek(max(self._log_begins_at, end - LOG_TAIL_BYTES))
                lines = log.read().decode(errors="replace").splitlines()[-LOG_TAIL_LINES:]
        except OSError:
            return ""
        return "".join(f"\n    {line}" for line in lines)

    async def unready_reason(self, *, only_live: bool = False) -> str | None:
        """Return the reason why the node is not ready, or None if it is. With `only_live`, it only has to respond."""
        return parse_readiness(*await self.http_get("/livez" if only_live else "/readyz"))

    async def http_get(self, path: str) -> tuple[int, bytes]:
        """Send a GET request to the node. Return the status and body, or 0 and the reason if no response arrives."""
        try:
            tls = self.access.tls()
            headers = self.access.headers()
        except ValueError as error:
            return 0, str(error).encode()
        plan = self.plan
        return await asyncio.to_thread(http_get, plan.http_host, plan.http_port, path, PROBE_TIMEOUT_S, tls, headers)


def die_with_parent_hook(parent: int) -> Callable[[], None] | None:
    """Return a `preexec_fn` that makes the kernel kill the child when its parent dies, or None if not on Linux."""
    if sys.platform != "linux":
        return None
    import ctypes  # noqa: PLC0415 - only this function needs it

    prctl = ctypes.CDLL(None).prctl

    def die_with_parent() -> None:
        prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
        if os.getppid() != parent:  # The parent died before prctl() took effect.
            os._exit(1)

    return die_with_parent
