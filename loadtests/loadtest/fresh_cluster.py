"""Starts temporary clusters of real node processes, and other child processes, for load tests and benchmarks."""

import asyncio
import itertools
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any

from kvstore.tools.local.cluster import (
    HOST,
    ClusterFailed,
    Layout,
    LocalCluster,
    free_layout,
    is_free,
    plain_environment,
)
from kvstore.tools.local.node_process import NodePlan, NodeProcess, die_with_parent_hook

RESTART_AFTER_S = 2.0
"""How long a killed node stays down before it is restarted."""
RESTART_TIMEOUT_S = 60.0
"""How long a restarted node may take to become ready."""
FIRST_KILL_FRACTION = 0.1
"""The fraction of a chaos run that passes before the first kill, so that the users have started."""
LAST_KILL_FRACTION = 0.85
"""No node is killed after this fraction of a chaos run, so that the users see the last node come back."""
KILL_GAP_FRACTION = 1 / 15
"""The time between a node's recovery and the next kill, as a fraction of the chaos run."""
KILL_GAP_S_MIN = 1.5
"""The minimum time between a node's recovery and the next kill."""

NodeSettings = Callable[[str], Mapping[str, object]]
"""A function that takes a node name and returns the settings of that node that differ from the defaults."""


def start_process(
    command: Sequence[str], log: IO[bytes] | int = subprocess.DEVNULL, **popen_options: Any
) -> subprocess.Popen[bytes]:
    """Start a child process that the kernel kills when this process dies (on Linux).

    The child gets its own process group, so that Ctrl-C reaches only this process, which then stops its children in
    order.
    """
    return subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=log,
        process_group=0,
        preexec_fn=die_with_parent_hook(os.getpid()),  # noqa: PLW1509 - as LocalCluster starts its nodes
        **popen_options,
    )


class LoadCluster(LocalCluster):
    """A local cluster for callers that have no event loop. They pass the cluster's coroutines to `run`."""

    def __init__(
        self,
        layout: Layout,
        directory: Path,
        runner: asyncio.Runner,
        settings: NodeSettings,
        script: Sequence[str] = (),
    ) -> None:
        def with_settings(plan: NodePlan) -> NodePlan:
            variables = {f"KVSTORE_{name.upper()}": str(value) for name, value in settings(plan.name).items()}
            if script:
                plan = replace(
                    plan, command=[sys.executable, "-P", *script, *plan.command[plan.command.index("serve") :]]
                )
            return replace(plan, environment={**plan.environment, **variables})

        super().__init__(map(with_settings, layout.plans(directory, plain_environment())))
        self.base_port = layout.base_port
        self.run = runner.run
        self._directory = directory
        self._larger_layout = replace(layout, nodes=layout.nodes + 1, joiners=layout.joiners + 1)
        self._with_settings = with_settings

    async def start_joiner(self) -> str:
        """Start one more node, which asks to join the cluster, and return its name."""
        plan = self._with_settings(self._larger_layout.plans(self._directory, plain_environment())[-1])
        self.processes[plan.name] = NodeProcess(plan)
        await self.start(plan.name)
        return plan.name

    def data_bytes(self) -> dict[str, int]:
        """Return the size of each node's data directory, without its log, by node name."""
        sizes = dict.fromkeys(self.names, 0)
        for name, node in self.processes.items():
            for path in node.plan.directory.rglob("*"):
                with suppress(FileNotFoundError):  # The node may delete a file at any time.
                    sizes[name] += path.stat().st_size if path.is_file() and path.suffix != ".log" else 0
        return sizes

    def kill_nodes_in_rotation(self, seconds: float, log: Callable[[str], None]) -> Iterator[int]:
        """Kill and restart the nodes one at a time, waiting until each node is ready before killing the next.

        This generator makes progress only while the caller keeps iterating over it.

        Args:
            seconds: The duration of the load test.
            log: Called with a message for each kill and each recovery.

        Yields:
            The number of kills so far.

        Raises:
            ClusterFailed: A restarted node did not become ready.
        """
        began_s = time.monotonic()
        kill_count = 0
        next_s = began_s + FIRST_KILL_FRACTION * seconds
        for name in itertools.cycle(self.names):
            while time.monotonic() < next_s:
                yield kill_count
            if time.monotonic() - began_s > LAST_KILL_FRACTION * seconds:
                return
            log(f"{time.monotonic() - began_s:5.1f} s  {name} is killed (SIGKILL to {self.processes[name].pid})")
            self.run(self.kill(name))
            kill_count = kill_count + 1
            died_s = time.monotonic()
            while time.monotonic() < died_s + RESTART_AFTER_S:
                yield kill_count
            self.run(self.start(name))
            node = self.processes[name]
            started_s = time.monotonic()
            while (reason := self.run(node.unready_reason())) is not None:
                if node.pid is None or time.monotonic() > started_s + RESTART_TIMEOUT_S:
                    raise ClusterFailed(f"{name} did not become ready after its restart: {reason}{node.log_tail()}")
                yield kill_count
            log(f"{time.monotonic() - began_s:5.1f} s  {name} is back, {time.monotonic() - died_s:.1f} s later")
            next_s = time.monotonic() + max(KILL_GAP_S_MIN, KILL_GAP_FRACTION * seconds)

    def save_logs(self, directory: Path) -> None:
        """Copy the log files of all nodes into `directory`, so that a failed test can be investigated."""
        directory.mkdir(exist_ok=True)
        for log in self._directory.rglob("*.log"):
            shutil.copyfile(log, directory / f"{log.parent.name}-{log.name}")


@contextmanager
def fresh_cluster(
    nodes: int = 3,
    base_port: int | None = None,
    offsets: Sequence[int] = (),
    settings: NodeSettings = lambda name: {},
    script: Sequence[str] = (),
    *,
    zones: tuple[str, ...] = (),
) -> Iterator[LoadCluster]:
    """Start a cluster in a temporary directory and wait until it is ready. Stop and delete the cluster on exit.

    Args:
        nodes: The number of nodes.
        base_port: The HTTP port of the first node, or None to choose a free port.
        offsets: Additional ports that must be free, relative to the base port.
        settings: Returns the non-default settings for each node name.
        script: A Python script and its first arguments, which the nodes run instead of the `kvstore` command.
        zones: The zones, which are assigned to the nodes round-robin.

    Raises:
        ClusterFailed: A port is in use, or a node did not become ready.
    """
    layout, claim = free_layout(nodes) if base_port is None else (Layout(nodes, base_port), nullcontext())
    with claim, TemporaryDirectory(prefix="kvstore-loadtest-") as directory, asyncio.Runner() as runner:
        for port in (*layout.ports(), *(layout.base_port + offset for offset in offsets)):
            if not is_free(HOST, port):
                raise ClusterFailed(f"Port {port} is already in use. Choose another --base-port.")
        cluster = LoadCluster(replace(layout, zones=zones), Path(directory), runner, settings, script)
        try:
            runner.run(cluster.start())
            runner.run(cluster.wait_ready())
            yield cluster
        finally:
            runner.run(cluster.stop())
