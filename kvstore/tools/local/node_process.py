"""A node as a process of this machine: started, signalled, waited for, started again on its folder.

Nodes never outlive who started them: on Linux the kernel kills them when their parent dies. They stand in process
groups of their own, so that Ctrl-C at the terminal reaches them through their parent, in order.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from kvstore.tools.local.readiness import PROBE_TIMEOUT_S, LocalNodeAccess, http_get, parse_readiness

LOG_BYTES_MAX = 16 << 20
"""A longer log is put aside, as node.log.1, when its node starts."""
LOG_TAIL_BYTES = 4096
LOG_TAIL_LINES = 5
_PR_SET_PDEATHSIG = 1  # linux/prctl.h


@dataclass(frozen=True, slots=True)
class NodePlan:
    """How to start one node."""

    name: str
    http_host: str
    http_port: int
    directory: Path
    """Where its log goes; made when it is not there."""
    command: Sequence[str]
    environment: Mapping[str, str]


class NodeProcess:
    """One node's process, one life after another."""

    def __init__(self, plan: NodePlan) -> None:
        self.plan = plan
        self.access = LocalNodeAccess(plan.environment)
        self.url = f"{'https' if self.access.setting('tls_cert') else 'http'}://{plan.http_host}:{plan.http_port}"
        self._log = plan.directory / "node.log"
        self._log_begins_at = 0
        self._process: asyncio.subprocess.Process | None = None

    @property
    def pid(self) -> int | None:
        """The process id while it runs."""
        return self._process.pid if self._process is not None and self._process.returncode is None else None

    async def start(self) -> None:
        """Starts the process. Raises OSError, also when the folder around its own has gone."""
        self.plan.directory.mkdir(exist_ok=True)
        if self._log.exists() and self._log.stat().st_size > LOG_BYTES_MAX:
            self._log.replace(self._log.with_name("node.log.1"))
        with self._log.open("ab") as log:
            self._log_begins_at = log.tell()
            self._process = await asyncio.create_subprocess_exec(
                *self.plan.command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.plan.environment,
                process_group=0,
                preexec_fn=die_with_parent_hook(os.getpid()),
            )

    @property
    def exit_code(self) -> int | None:
        """Return the process's exit code, which is negative after a signal, or None if the process has not exited."""
        return None if self._process is None else self._process.returncode

    async def wait_for_exit(self) -> str:
        """Waits for the end and says in words how it ended."""
        assert self._process is not None, "start() comes first"
        code = await self._process.wait()
        return f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"

    def send_signal(self, number: signal.Signals) -> None:
        """Sends a signal, if there is still somebody to get it."""
        if self.pid is not None and self._process is not None:
            self._process.send_signal(number)

    def log_tail(self) -> str:
        """The last lines that this life wrote to its log, indented; empty when it wrote none or the log is gone."""
        try:
            with self._log.open("rb") as log:
                end = log.seek(0, os.SEEK_END)
                log.seek(max(self._log_begins_at, end - LOG_TAIL_BYTES))
                lines = log.read().decode(errors="replace").splitlines()[-LOG_TAIL_LINES:]
        except OSError:
            return ""
        return "".join(f"\n    {line}" for line in lines)

    async def unready_reason(self) -> str | None:
        """None when the node is ready, else why not."""
        return parse_readiness(*await self.http_get("/readyz"))

    async def http_get(self, path: str) -> tuple[int, bytes]:
        """The status and the body of what it shows there; 0 and why, where there is no answer."""
        try:
            tls, headers = self.access.tls(), self.access.headers()
        except ValueError as fault:
            return 0, str(fault).encode()
        host = self.plan.http_host
        port = self.plan.http_port
        return await asyncio.to_thread(http_get, host, port, path, PROBE_TIMEOUT_S, tls, headers)


def die_with_parent_hook(parent: int) -> Callable[[], None] | None:
    """For preexec_fn: lets the kernel kill the child when its parent dies. None where that is not known, off Linux."""
    if sys.platform != "linux":
        return None
    import ctypes  # noqa: PLC0415 - nobody else needs it

    prctl = ctypes.CDLL(None).prctl

    def bind_life() -> None:
        prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
        if os.getppid() != parent:  # it died before we could say so
            os._exit(1)

    return bind_life
