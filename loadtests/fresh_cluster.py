"""A fresh cluster of real processes, in a folder that goes with it. And how this package starts any other process."""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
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
from kvstore.tools.local.node_process import NodePlan, die_with_parent_hook

LOCUST_OFFSET = 70
"""Workers meet their master on a port between those of the nodes for HTTP and those for peers."""
RESTART_AFTER_S = 2.0
"""Of a node that was killed in its turn."""
RESTART_TIMEOUT_S = 60.0
"""From its start until it is ready again."""
FIRST_KILL_FRACTION = 0.1
LAST_KILL_FRACTION = 0.85
KILL_GAP_FRACTION = 1 / 15
"""Of a chaotic run: users are there before the first death, and see the last one's node come back."""
KILL_GAP_S_MIN = 1.5
"""Between a node's return and the next death."""

NodeSettings = Callable[[str], Mapping[str, object]]
"""Of the node of that name, those that are not as they come."""


def start_process(
    command: Sequence[str], log: IO[bytes] | int = subprocess.DEVNULL, **popen_options: Any
) -> subprocess.Popen[bytes]:
    """A process that dies with us. Ctrl-C is for us alone, who end things in order."""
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
    """Its nodes are started, killed and ended by `run`, for callers that have no event loop."""

    def __init__(self, layout: Layout, directory: Path, runner: asyncio.Runner, settings: NodeSettings) -> None:
        def with_settings(plan: NodePlan) -> NodePlan:
            variables = {f"KVSTORE_{name.upper()}": str(value) for name, value in settings(plan.name).items()}
            return replace(plan, environment={**plan.environment, **variables})

        super().__init__(map(with_settings, layout.plans(directory, plain_environment())))
        self.base_port = layout.base_port
        self.run = runner.run
        self._directory = directory

    def kill_nodes_in_rotation(self, seconds: float, log: Callable[[str], None]) -> Iterator[int]:
        """Kills one node after another, once the one before is back. To be gone on with again and again.

        seconds: how long the load runs. Yields how many it has killed so far. Raises ClusterFailed when one stays away.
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
                    raise ClusterFailed(f"{name} did not come back: {reason}{node.log_tail()}")
                yield kill_count
            log(f"{time.monotonic() - began_s:5.1f} s  {name} is back, {time.monotonic() - died_s:.1f} s later")
            next_s = time.monotonic() + max(KILL_GAP_S_MIN, KILL_GAP_FRACTION * seconds)

    def save_logs(self, directory: Path) -> None:
        """Copies what the nodes logged, for people who want to know why."""
        directory.mkdir(exist_ok=True)
        for log in self._directory.rglob("*.log"):
            shutil.copyfile(log, directory / f"{log.parent.name}-{log.name}")


@contextmanager
def fresh_cluster(
    nodes: int = 3, base_port: int | None = None, offsets: Sequence[int] = (), settings: NodeSettings = lambda name: {}
) -> Iterator[LoadCluster]:
    """Nodes that are ready. Raises ClusterFailed.

    base_port: of the first one; any free one when not said. offsets: which ports above it must be free besides.
    """
    layout, claim = free_layout(nodes) if base_port is None else (Layout(nodes, base_port), nullcontext())
    with claim, TemporaryDirectory(prefix="kvstore-loadtest-") as directory, asyncio.Runner() as runner:
        for port in (*layout.ports(), *(layout.base_port + offset for offset in offsets)):
            if not is_free(HOST, port):
                raise ClusterFailed(f"port {port} is taken: choose another --base-port")
        cluster = LoadCluster(layout, Path(directory), runner, settings)
        try:
            runner.run(cluster.start())
            runner.run(cluster.wait_ready())
            yield cluster
        finally:
            runner.run(cluster.stop())
