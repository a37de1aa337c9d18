"""Eight processes share one file and use its locks, registers and votes, while some are paused or killed."""

import json
import os
import random
import signal
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.storage.shared_file.file import SharedFile
from tests.integration.kvstore.backends.file.worker import COUNTER, INCREMENTS, REGISTER, TTL_S, VOTES
from tests.support.cluster_harness import clean_environment, wait_until

WORKERS = 8
PAUSED_S = 3 * TTL_S + 0.5
"""How long workers stay paused: more than three leases, so that their locks have certainly expired."""


class Workers:
    """The worker processes of a test, and the events that they log."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "app.db"
        self._directory = directory
        self.running: list[subprocess.Popen[bytes]] = []

    def start(self, task: str) -> subprocess.Popen[bytes]:
        """Start one more worker with the given task."""
        log = self._directory / f"{len(self.running)}.log"
        command = [
            sys.executable,
            "-m",
            "tests.integration.kvstore.backends.file.worker",
            task,
            str(self.file),
            str(log),
        ]
        worker = subprocess.Popen(command, stdin=subprocess.PIPE, env=clean_environment())
        self.running.append(worker)
        return worker

    def events(self) -> list[dict[str, Any]]:
        """Return the events of all workers, oldest first."""
        lines = [line for log in self._directory.glob("*.log") for line in log.read_text().splitlines()]
        return sorted(map(json.loads, lines), key=lambda event: event["at"])

    def events_of(self, kind: str) -> list[dict[str, Any]]:
        """Return the events of one kind, oldest first."""
        return [event for event in self.events() if event["what"] == kind]

    def wait_for_increments(self, writes: int) -> None:
        """Wait until the given number of further increments have been acknowledged."""
        before = len(self.events_of("wrote"))
        wait_until(lambda: len(self.events_of("wrote")) >= before + writes, f"{writes} more increments", 60)

    def pause_lock_holder(self, number: int) -> int:
        """Make a worker pause between its read and its write when it next holds the lock. Return its pid."""
        (self._directory / f"{number}.pause").touch()
        pid = self.running[number].pid
        wait_until(lambda: is_stopped(pid), "a lock holder to pause", 60)
        return pid

    def finish(self) -> None:
        """Tell the running workers to finish their current operation and exit, and wait for them."""
        alive = [worker for worker in self.running if worker.poll() is None]
        for worker in alive:
            if worker.stdin is not None:
                worker.stdin.close()
        for worker in alive:
            assert worker.wait(60) == 0

    def close(self) -> None:
        """Kill all workers."""
        for worker in self.running:
            worker.kill()
            worker.wait()
            if worker.stdin is not None:
                worker.stdin.close()


def is_stopped(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[Workers]:
    started = Workers(tmp_path)
    yield started
    started.close()


@pytest.mark.extended
@pytest.mark.parametrize("task", ["count", "fence"])
def test_no_increment_is_lost_when_workers_are_paused_or_killed(workers: Workers, task: str) -> None:
    rng = random.Random(7)
    for _ in range(WORKERS):
        workers.start(task)
    wait_until(lambda: len(workers.events_of("ready")) == WORKERS, "all workers to be ready", 60)
    start_s = time.monotonic()
    workers.wait_for_increments(120)
    check_fairness(workers, start_s)

    # Pause two lock holders between their read and write, and a third worker anywhere, perhaps inside a transaction.
    stopped = [workers.pause_lock_holder(0), workers.pause_lock_holder(1)]
    third_pid = workers.running[2].pid
    os.kill(third_pid, signal.SIGSTOP)
    time.sleep(PAUSED_S)
    for pid in (*stopped, third_pid):
        os.kill(pid, signal.SIGCONT)
    for pid in stopped:
        wait_until(
            lambda pid=pid: any(event["pid"] == pid for event in workers.events_of("refused")), "a rejected write", 60
        )
    workers.wait_for_increments(20)

    killed: set[int] = set()
    for victim in rng.sample(range(3, WORKERS), 2):
        workers.running[victim].kill()
        workers.running[victim].wait()
        killed.add(workers.running[victim].pid)
        workers.start(task)
        workers.wait_for_increments(5)
    workers.finish()
    check_history(workers, killed)


def check_fairness(workers: Workers, start_s: float) -> None:
    """Check that all workers got the lock about equally often, so that none starves."""
    shares = Counter(event["pid"] for event in workers.events_of("granted") if event["at"] >= start_s)
    fair = shares.total() / WORKERS
    assert len(shares) == WORKERS
    assert fair / 3 <= min(shares.values()), shares
    assert max(shares.values()) <= fair * 3, shares


def check_history(workers: Workers, killed: set[int]) -> None:
    wrote = workers.events_of("wrote")
    writing = workers.events_of("writing")
    in_flight = sum(
        sum(event["pid"] == pid for event in writing) - sum(event["pid"] == pid for event in wrote) for pid in killed
    )
    with kvstore.open(workers.file) as db:
        found = db.get(COUNTER)
    assert found is not None
    assert len(wrote) <= int(found.text) <= len(wrote) + in_flight, "each acknowledged increment must count once"
    assert len({event["number"] for event in wrote}) == len(wrote), "two workers wrote the same number"
    in_order = sorted(wrote, key=lambda event: event["number"])
    fences = [event["fence"] for event in in_order]
    assert fences == sorted(set(fences)), "the writes must be in the order of their fencing tokens"
    granted = [event["fence"] for event in workers.events_of("granted")]
    assert len(set(granted)) == len(granted)
    assert {event["why"] for event in workers.events_of("refused")} <= {"Fenced", "LockLost"}
    checker = sqlite3.connect(workers.file)
    assert checker.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    checker.close()


@pytest.mark.extended
def test_register_update_is_atomic_across_processes(workers: Workers) -> None:
    for _ in range(WORKERS):
        workers.start("change")
    wait_until(lambda: len(workers.events_of("done")) == WORKERS, "all changes", 120)
    workers.finish()
    file = SharedFile(workers.file)
    assert file.read(lambda transaction: transaction.register(REGISTER)).value == b"%d" % (WORKERS * INCREMENTS)
    file.close()


@pytest.mark.extended
def test_vote_never_has_two_winners(workers: Workers) -> None:
    for _ in range(WORKERS):
        workers.start("vote")
    victims = workers.running[:2]
    wait_until(lambda: len(workers.events_of("voted")) > VOTES, "some votes", 60)
    for victim in victims:
        victim.kill()
        victim.wait()
    workers.finish()
    for number in range(VOTES):
        votes = [event for event in workers.events_of("voted") if event["number"] == number]
        assert len(votes) >= WORKERS - len(victims)
        (winner,) = {event["winner"] for event in votes}
        new = [event for event in votes if event["is_new"]]
        assert all(event["pid"] == int(winner) for event in new)
        assert len(new) == 1 or int(winner) in {victim.pid for victim in victims}, "exactly one voter must get is_new"
    with kvstore.open(workers.file) as db:
        decision = db.vote_result("vote 0")
        assert decision is not None
        assert decision.value == 0
