"""Starts real `kvstore serve` processes on free ports, and lets tests kill, pause and restart them."""

import os
import signal
import ssl
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from kvstore.storage.disk_faults import DiskControl
from tests.support.forked import ForkedProcess
from tests.support.ports import BLOCK, PortBlock
from tests.support.readiness import unready_reason

READY_TIMEOUT_S = 60.0
"""The timeout is long because other tests share the machine, and no test may fail because the machine is slow."""
POLL_INTERVAL_MAX_S = 0.25
LOG_LINES = 30


class WaitTimeout(AssertionError):
    """A condition did not become true before the timeout."""


def wait_until(
    condition: Callable[[], object], what: str, timeout_s: float = READY_TIMEOUT_S, interval_s: float = 0.02
) -> None:
    """Poll until the condition is true, or raise WaitTimeout with `what` in its message.

    The polling interval starts at `interval_s` and then grows, because each poll puts load on the nodes.
    """
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise WaitTimeout(f"Timeout after {timeout_s:g} s while waiting for: {what}")
        time.sleep(interval_s)
        interval_s = max(interval_s, min(1.2 * interval_s, POLL_INTERVAL_MAX_S))


def kvstore_command(*arguments: str) -> list[str]:
    """Return the command line that runs `kvstore` with these arguments."""
    return [sys.executable, "-P", "-m", "kvstore", *arguments]


def clean_environment(*, certificates: bool = False, **more: str) -> dict[str, str]:
    """Return this process's environment without any KVSTORE_ variables, and with the variables in `more`.

    The system's CA certificates are hidden, because aiohttp spends 0.2 s loading them when it is imported. Pass
    `certificates=True` for a process that downloads something.
    """
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("KVSTORE_")}
    return inherited | ({} if certificates else {"SSL_CERT_FILE": os.devnull}) | more


def is_running(pid: int) -> bool:
    """Return whether the process with this pid is running. A zombie process does not count as running."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state not in {"Z", "X"}


class ClusterHarness:
    """A cluster of real node processes named n1, n2 and so on. Use it in a `with` block, or call start() and close().

    `flags` and `environment` apply to every node. `node_flags` and `node_environment` apply to single nodes, by node
    name. A test may change all four before it restarts a node. With `disk_faults`, `disks[name]` can make a
    node's disk hang, slow or well again.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        *,
        replicas: int = 3,
        zones: Sequence[str] = (),
        flags: Sequence[str] = (),
        node_flags: Mapping[str, Sequence[str]] | None = None,
        environment: Mapping[str, str] | None = None,
        disk_faults: bool = False,
    ) -> None:
        self.directory = directory
        self.names = [f"n{number}" for number in range(1, nodes + 1)]
        self._joins: dict[str, str] = {}
        self.flags = list(flags)
        self.node_flags = dict(node_flags or {})
        self.environment = dict(environment or {})
        self.node_environment: dict[str, dict[str, str]] = {}
        self.tls: ssl.SSLContext | None = None
        """The TLS context for requests to the nodes, or None if the nodes serve plain HTTP."""
        self.disks: dict[str, DiskControl] = {}
        self._has_disk_faults = disk_faults
        self._replicas = replicas
        self._zones = dict(zip(self.names, zones, strict=True)) if zones else {}
        self._ports = PortBlock()
        self._processes: dict[str, ForkedProcess] = {}

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            print(self.logs(), file=sys.stderr)
        self.close()

    def start(self) -> None:
        """Start every node and wait until all are ready."""
        try:
            for name in self.names:
                self.spawn(name)
            self.wait_ready()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Kill all running nodes and release their ports."""
        for process in self._processes.values():
            process.kill()
            process.wait()
        self._ports.release()

    # -- addresses and paths ---------------------------------------------------------------------------------

    def http_address(self, name: str) -> str:
        """Return the HOST:PORT on which the node serves clients."""
        return f"127.0.0.1:{self._ports.base + self.names.index(name)}"

    def peer_address(self, name: str) -> str:
        """Return the HOST:PORT at which the other nodes reach the node."""
        return f"127.0.0.1:{self._ports.base + BLOCK // 2 + self.names.index(name)}"

    def url(self, name: str, path: str = "") -> str:
        """Return the URL of a path on the node."""
        return f"{'https' if self.tls else 'http'}://{self.http_address(name)}{path}"

    @property
    def endpoints(self) -> list[str]:
        """The base URLs of all nodes, in the order of `names`."""
        return [self.url(name) for name in self.names]

    def others(self, *names: str) -> list[str]:
        """Return the names of all nodes except the given ones."""
        return [name for name in self.names if name not in names]

    def data(self, name: str) -> Path:
        """Return the node's data directory."""
        return self.directory / name

    def exit_code(self, name: str, timeout_s: float = READY_TIMEOUT_S) -> int:
        """Wait for the node to exit by itself, and return its exit code."""
        return self._processes[name].wait(timeout_s)

    def pid(self, name: str) -> int:
        """Return the pid of the node's most recent process."""
        return self._processes[name].pid

    # -- starting and stopping nodes -------------------------------------------------------------------------

    def spawn(self, name: str) -> None:
        """Start one node without waiting for it to become ready."""
        self.data(name).mkdir(parents=True, exist_ok=True)
        environment = clean_environment(**self.environment, **self.node_environment.get(name, {}))
        if self._has_disk_faults:
            environment |= self.disks.setdefault(name, DiskControl(self.directory / f"{name}.disk")).environment
        with open(os.devnull, "rb") as devnull, self._log(name).open("ab") as log:
            self._processes[name] = ForkedProcess(["serve", *self._arguments(name)], environment, devnull, log, log)

    def add(self, via: str = "n1", *flags: str) -> str:
        """Start a new node that asks to join through the member `via`, wait until it responds, and return its name.

        A single node is first restarted with --join, without which it refuses to grow.
        """
        name = f"n{len(self.names) + 1}"
        self.names.append(name)
        if len(self.names) == 2:
            self.terminate(via)
            self._joins[via] = self.peer_address(name)
            self.restart(via)
        self._joins[name] = self.peer_address(via)
        self.node_flags[name] = flags
        self.spawn(name)
        wait_until(lambda: "no response yet" not in str(self.unready_reason(name)), f"{name} to respond")
        return name

    def unready_reason(self, name: str) -> str | None:
        """Return why the node is not ready, or None if it is ready. Fail the test if the node has exited."""
        code = self._processes[name].poll()
        assert code is None, f"{name} exited with code {code} instead of becoming ready\n{self.logs()}"
        host, _, port = self.http_address(name).partition(":")
        return unready_reason(host, int(port), tls=self.tls)

    def wait_ready(self, *names: str) -> None:
        """Wait until the named nodes (by default all) are ready. Fail immediately if one of them has exited."""
        for name in names or self.names:
            try:
                wait_until(lambda name=name: self._is_ready(name), f"{name} to be ready")
            except WaitTimeout as error:
                raise WaitTimeout(f"{error}\n{self.logs()}") from None

    def kill(self, *names: str) -> None:
        """Crash all the named nodes at the same moment, with SIGKILL."""
        for name in names:
            self._processes[name].kill()
        for name in names:
            self._processes[name].wait()

    def terminate(self, name: str, timeout_s: float = 30.0) -> int:
        """Shut the node down gracefully with SIGTERM, and return its exit code."""
        self._processes[name].terminate()
        return self._processes[name].wait(timeout_s)

    def restart(self, name: str) -> None:
        """Start a stopped node again with the same data directory and ports, and wait until it is ready."""
        self.spawn(name)
        self.wait_ready(name)

    def pause(self, name: str) -> None:
        """Pause the node with SIGSTOP. Its connections stay open, but it does not respond."""
        self._processes[name].send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """Resume a paused node with SIGCONT."""
        self._processes[name].send_signal(signal.SIGCONT)

    # -- logs ------------------------------------------------------------------------------------------------

    def log(self, name: str) -> str:
        """Return the node's whole log, including the output of its earlier processes."""
        path = self._log(name)
        return path.read_text(errors="replace") if path.exists() else ""

    def logs(self) -> str:
        """Return the last lines of every node's log, for a failure report."""
        return "\n".join(
            f"--- {name} ---\n" + "\n".join(self.log(name).splitlines()[-LOG_LINES:]) for name in self.names
        )

    def _log(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def _arguments(self, name: str) -> list[str]:
        members = ",".join(self._member(member) for member in self.others(*self._joins))
        bootstrap_flags = ("--members", members, "--replicas", str(self._replicas))
        return [
            *("--name", name, "--data", str(self.data(name))),
            *("--http", self.http_address(name), "--peer", self.peer_address(name)),
            *(("--join", self._joins[name]) if name in self._joins else bootstrap_flags),
            *self.flags,
            *self.node_flags.get(name, ()),
        ]

    def _member(self, name: str) -> str:
        zone = self._zones.get(name)
        return f"{name}={self.peer_address(name)}" + (f"@{zone}" if zone else "")

    def _is_ready(self, name: str) -> bool:
        return self.unready_reason(name) is None
