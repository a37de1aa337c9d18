"""Measures when the machine keeps a node from running, so that a test can tell its effects from the node's faults.

The measurement uses the kernel's view of each thread. A node that is stuck in its own code either sleeps or uses
processor time, and neither counts as a stall.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SAMPLE_S = 0.04
STALL_S = 0.25
"""The shortest stall that is recorded. A primary handoff waits for 0.4 s, and a peer is suspected after 0.6 s."""
PROCESSOR_SHARE = 0.1
"""A thread that wants to run is stalled if it gets less than this share of one processor."""
AFTERMATH_S = 1.0
"""How long a stall can still affect requests after its end, because the primary role has to move back."""
WANTS_TO_RUN = frozenset("RDT")
"""The states of a thread that is runnable, waits for the disk, or is stopped by a signal."""
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class StallMonitor:
    """Records the periods in which a thread of some processes was paused, starved or waiting for the disk.

    A period in which the monitor itself could not run also counts, because the whole machine may have stood still.
    """

    def __init__(self, pids: Callable[[], Iterable[int]]) -> None:
        self._pids = pids
        self._stalls: list[tuple[float, float]] = []
        self._samples: defaultdict[str, deque[tuple[float, float]]] = defaultdict(deque)
        """For each thread that wants to run, the recent pairs of the time and the thread's processor time."""

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Take samples for the duration of the `with` block."""
        stopped = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            sampling = pool.submit(self._run, stopped, time.monotonic())
            try:
                yield
            finally:
                stopped.set()
                sampling.result()

    def affected(self, began_s: float, ended_s: float) -> bool:
        """Return True if a stall can have affected a request between these two values of time.monotonic()."""
        return any(start_s <= ended_s and began_s <= end_s + AFTERMATH_S for start_s, end_s in self._stalls)

    def _run(self, stopped: threading.Event, previous_s: float) -> None:
        is_last = False
        while not is_last:
            is_last = stopped.wait(SAMPLE_S)
            for pid in self._pids():
                for thread, state, used_s in _threads_of(pid):
                    self._note_sample(thread, state, used_s)
            now_s = time.monotonic()
            if now_s - previous_s >= STALL_S + SAMPLE_S:
                self._stalls.append((previous_s, now_s))
            previous_s = now_s

    def _note_sample(self, thread: str, state: str, used_s: float) -> None:
        samples = self._samples[thread]
        if state not in WANTS_TO_RUN:
            samples.clear()
            return
        now_s = time.monotonic()
        samples.append((now_s, used_s))
        while now_s - samples[0][0] >= STALL_S:
            start_s, used_before_s = samples.popleft()
            if used_s - used_before_s < PROCESSOR_SHARE * (now_s - start_s):
                self._stalls.append((start_s, now_s))


def _threads_of(pid: int) -> Iterator[tuple[str, str, float]]:
    """Yield the id, the state and the processor time in seconds of each thread, or nothing if the process has ended."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            fields = (thread / "stat").read_text().rpartition(")")[2].split()
            yield thread.name, fields[0], (int(fields[11]) + int(fields[12])) / TICKS_PER_S
