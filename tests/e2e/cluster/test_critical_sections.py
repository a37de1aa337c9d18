"""Eight worker processes increment one counter under a lock, while nodes crash and lock holders are paused."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.http_client import Client

WORKERS = 8
COUNTER_KEYS = {"unfenced": "counter", "fenced": "fenced-counter"}
"""The counter's key for each read mode of lock_worker.py."""
TTL_S = 1


class LockWorkers:
    """The worker processes and their event logs."""

    def __init__(self, directory: Path, cluster: ClusterHarness, reads: str) -> None:
        self._folder = directory
        addresses = [cluster.http_address(name) for name in cluster.names]
        self.running = [
            subprocess.Popen(
                [sys.executable, "-m", "tests.e2e.cluster.lock_worker", str(directory / f"{number}.log"), "the lock/1",
                 COUNTER_KEYS[reads], f"{TTL_S}s", reads, *addresses],
                stdin=subprocess.PIPE,
                env=clean_environment(),
            )
            for number in range(WORKERS)
        ]  # fmt: skip

    def events(self) -> list[dict[str, Any]]:
        """Return the events of all workers in chronological order."""
        lines = [line for log in self._folder.glob("*.log") for line in log.read_text().splitlines()]
        return sorted(map(json.loads, lines), key=lambda event: event["at"])

    def count(self, kind: str) -> int:
        """Return the number of events of this kind."""
        return sum(event["kind"] == kind for event in self.events())

    def pause_a_holder(self, number: int) -> int:
        """Wait until the worker pauses between its read and its write while it holds the lock, and return its pid."""
        (self._folder / f"{number}.pause").touch()
        pid = self.running[number].pid
        wait_until(lambda: _is_stopped(pid), "a lock holder to pause")
        return pid

    def finish(self) -> None:
        """Let each worker finish its critical section and exit."""
        for worker in self.running:
            if worker.stdin is not None:
                worker.stdin.close()
        for worker in self.running:
            assert worker.wait(60) == 0

    def close(self) -> None:
        """Kill all workers."""
        for worker in self.running:
            worker.kill()
            worker.wait()


def _is_stopped(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


@pytest.fixture(params=COUNTER_KEYS)
def reads(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def workers(tmp_path: Path, cluster3: ClusterHarness, reads: str) -> Iterator[LockWorkers]:
    directory = tmp_path / "workers"
    directory.mkdir()
    workers = LockWorkers(directory, cluster3, reads)
    yield workers
    workers.close()


@pytest.mark.extended
def test_no_increment_is_lost_while_nodes_crash_and_lock_holders_are_paused(
    cluster3: ClusterHarness, workers: LockWorkers, reads: str
) -> None:
    def wait_for_increments(count: int) -> None:
        """Wait until `count` more increments are acknowledged."""
        goal = workers.count("written") + count
        wait_until(lambda: workers.count("written") >= goal, f"{count} more increments", interval_s=0.1)

    wait_for_increments(20)
    resumed = set()
    for number, victim in enumerate(cluster3.names):
        cluster3.kill(victim)
        wait_for_increments(10)
        cluster3.restart(victim)
        wait_for_increments(10)
        paused = workers.pause_a_holder(number)
        wait_for_increments(2 * WORKERS)  # The paused holder's lease has expired, and later holders have written.
        os.kill(paused, signal.SIGCONT)
        resumed.add(paused)
        wait_for_increments(10)
    workers.finish()

    events = workers.events()
    written = [event for event in events if event["kind"] == "written"]
    unknown = [event for event in events if event["kind"] == "unknown"]
    values = [event["value"] for event in written]
    assert len(set(values)) == len(values), "two acknowledged writes have the same value, so an increment was lost"
    client = Client(cluster3.http_address("n1"))
    final = int(client.get(COUNTER_KEYS[reads]).body)
    client.close()
    assert len(values) <= final <= len(values) + len(unknown)

    # The values increase with the fencing tokens, so no holder read a value that a later holder had written.
    by_fence = sorted(written, key=lambda event: event["fence"])
    assert [event["value"] for event in by_fence] == sorted(values)
    fences = [event["fence"] for event in events if event["kind"] == "granted"]
    assert len(set(fences)) == len(fences), "a fencing token was granted twice"

    stale = [event for event in events if event["kind"] == "rejected" and event.get("code") == "fenced"]
    assert resumed <= {event["pid"] for event in stale}, "a resumed holder's write was not rejected"
