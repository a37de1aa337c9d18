"""A bounded queue of log lines that a thread writes out, so that a hung destination cannot block the event loop.

The standard library's QueueListener does not fit: it bounds records instead of bytes, and stops without a time limit.
"""

from collections.abc import Callable
from contextvars import copy_context
from threading import Condition, Thread

QUEUED_BYTES_MAX = 1 << 20
"""This holds about 5,000 lines. The thread may hold as much again while it is blocked."""


class LineQueue:
    """Passes lines to `write` in order, on a daemon thread, and drops those that do not fit. It is thread-safe."""

    def __init__(self, name: str, write: Callable[[bytes, int], None]) -> None:
        """Start the thread. `write` gets some lines and the number that were dropped after them, and must not raise."""
        self._write = write
        self._changed = Condition()
        self._queued = bytearray()
        self._gap_lines = 0
        self._is_writing = False
        self._is_woken = False
        self._is_closed = False
        self.dropped_lines = 0
        context = copy_context()  # It holds the fields that every log event gets.
        Thread(target=context.run, args=(self._run,), name=name, daemon=True).start()

    @property
    def is_idle(self) -> bool:
        """True if no line is queued or being written."""
        return not (self._queued or self._is_woken or self._is_writing)

    def put(self, lines: bytes) -> None:
        """Queue lines without waiting. After one is dropped, all are dropped until the thread empties the queue."""
        with self._changed:
            if self._gap_lines or (self._queued and len(self._queued) + len(lines) > QUEUED_BYTES_MAX):
                count = lines.count(b"\n")
                self._gap_lines += count
                self.dropped_lines += count
            else:
                self._queued += lines
                self._changed.notify_all()

    def wake(self) -> None:
        """Make the thread call `write` even if no line is queued."""
        with self._changed:
            self._is_woken = True
            self._changed.notify_all()

    def flush(self, timeout_s: float) -> bool:
        """Block until all lines are written. Return False if that takes longer than `timeout_s`."""
        with self._changed:
            return self._changed.wait_for(lambda: self.is_idle, timeout_s)

    def close(self) -> None:
        """Make the thread exit once the queue is empty."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._queued or self._is_woken or self._is_closed)
                if not (self._queued or self._is_woken):
                    return
                self._is_woken = False
                self._is_writing = True
                lines, self._queued = self._queued, bytearray()
                gap_lines, self._gap_lines = self._gap_lines, 0
            self._write(bytes(lines), gap_lines)
