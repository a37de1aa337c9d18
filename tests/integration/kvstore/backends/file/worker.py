"""A worker process for tests in which several processes share one file.

Usage: python -m tests.integration.kvstore.backends.file.worker TASK FILE LOG

    count   Increment a counter under a lock, with a plain read and a fenced write, until stdin is closed. If a file
            like LOG with the suffix .pause exists, stop with SIGSTOP between the read and the write.
    fence   Like `count`, but the read is fenced too.
    change  Increment a register INCREMENTS times, without a lock.
    vote    Propose this process in VOTES votes, one after another.

The worker appends each event to LOG as a line of JSON before it starts the next step. The log of a killed worker
therefore lacks at most its last step.
"""

import asyncio
import json
import os
import select
import signal
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import kvstore
from kvstore.backends.file.calls import FileCall
from kvstore.backends.file.register import FileRegister
from kvstore.backends.file.transaction_runner import TransactionRunner
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.storage.shared_file.file import SharedFile

LOCK = "the lock"
COUNTER = "counter"
TTL_S = 1.0
VOTES = 25
INCREMENTS = 40
REGISTER = b"\0count"


class Worker:
    """Runs one task on the shared file, and logs its progress."""

    def __init__(self, file: Path, log: Path) -> None:
        self._file = file
        self._log = log.open("a", buffering=1)
        self._pause = log.with_suffix(".pause")
        self._db = kvstore.open(file, timeout=10.0)
        self._attempts = 0

    def log_event(self, event: str, **fields: Any) -> None:
        """Append one event to the log."""
        self._log.write(json.dumps({"what": event, "at": time.monotonic(), "pid": os.getpid(), **fields}) + "\n")

    def count(self, *, reads_fenced: bool = False) -> None:
        """Increment the counter under the lock until stdin is closed."""
        with self._db:
            self._db.get(COUNTER)
            self.log_event("ready")
            while not select.select([sys.stdin], [], [], 0)[0]:
                self._increment_under_lock(reads_fenced)
        self.log_event("done")

    def _increment_under_lock(self, reads_fenced: bool) -> None:
        self._attempts += 1
        try:
            with self._db.lock(LOCK, ttl=TTL_S, wait=60) as lock:
                fence = lock.fenced
                self.log_event("granted", fence=fence.fence)
                found = self._db.get(COUNTER, fence=fence if reads_fenced else None)
                number = int(found.text) + 1 if found else 1
                if self._pause.exists():
                    self._pause.unlink()
                    os.kill(os.getpid(), signal.SIGSTOP)
                self.log_event("writing", fence=fence.fence, number=number)
                # A lock object detects its own expired lease. With a plain Fence, the store must reject the write.
                self._db.put(COUNTER, str(number), fence=lock if self._attempts % 2 else fence)
                self.log_event("wrote", fence=fence.fence, number=number)
        except (kvstore.Fenced, kvstore.LockLost) as error:
            self.log_event("refused", why=type(error).__name__)

    def vote(self) -> None:
        """Propose this process in every vote."""
        with self._db:
            for number in range(VOTES):
                decision = self._db.vote(f"vote {number}", str(os.getpid()), number)
                self.log_event("voted", number=number, winner=decision.winner, is_new=decision.is_new)

    def change(self) -> None:
        """Increment the register directly, without a lock or a fencing token."""
        asyncio.run(self._change())
        self.log_event("done")

    async def _change(self) -> None:
        runner = TransactionRunner(SharedFile(self._file))
        register = FileRegister(REGISTER, FileCall(runner, SystemClock(), timeout_s=30))
        for _ in range(INCREMENTS):
            await register.change(lambda value, _: b"%d" % (int(value or b"0") + 1), timeout_s=30)
        await runner.close()


if __name__ == "__main__":
    worker = Worker(Path(sys.argv[2]), Path(sys.argv[3]))
    tasks = {
        "count": worker.count,
        "fence": partial(worker.count, reads_fenced=True),
        "change": worker.change,
        "vote": worker.vote,
    }
    tasks[sys.argv[1]]()
