"""Writes the audit log, a file with one JSON object per line.

Each audit line is passed to the operating system before the response is sent. Killing the node therefore loses no
lines, but a power failure can. If the file cannot be written, the node keeps serving requests and counts the lost
lines.

A write to a hung volume does not fail but blocks. So a thread makes the writes, and the event loop waits for each one
only for a limited time. While the file is behind, lines are queued and responses do not wait for them.
"""

import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import structlog

from kvstore.server.line_queue import LineQueue
from kvstore.storage.disk_faults import wait_for_disk

REOPEN_INTERVAL_S = 1.0
"""How often the audit log is reopened, so that writes go to a new file after logrotate has moved the old one."""
WAIT_S_MAX = 0.25
"""The longest time for which the event loop waits for the audit log. Peers tolerate a much longer pause."""
EXPECTED_WAIT_S = 0.002
"""A write that takes no longer than this does not count as slow."""
WAIT_SHARE_MAX = 0.2
"""The largest fraction of its time that the event loop may lose to slow writes in the long run."""
CLOSE_TIMEOUT_S = 1.0
"""How long a stopping node waits for the queued lines."""
WARNING_INTERVAL_S = 60.0
"""A slow file falls behind again and again, so the warning about it is limited to one in this time."""
_encode_lines = msgspec.json.Encoder().encode_lines
log = structlog.get_logger()


class AuditLog:
    """Appends entries to the audit log file of this node."""

    def __init__(self, path: Path) -> None:
        """Open the audit log for appending, and create it if necessary. Raises OSError if that fails."""
        self._path = path
        self._opened_s = time.monotonic()
        try:
            self._file = self._open()
        except OSError as error:
            raise OSError(f"Cannot write the audit log {path}: {error.strerror}. Check --audit-log") from None
        self._is_reopen_requested = False
        self._is_failing = False
        self._has_partial_line = False
        self._failed_lines = 0
        self._logged_drops = 0
        self._wait_budget_s = WAIT_S_MAX
        self._waited_until_s = time.monotonic()
        self._warned_s = float("-inf")
        self._is_closed = False
        self._queue = LineQueue("write the audit log", self._append)

    @property
    def lost_lines(self) -> int:
        """The number of audit entries that could not be written."""
        return self._failed_lines + self._queue.dropped_lines

    @property
    def is_losing_lines(self) -> bool:
        """True if the last write failed, or if the file has not caught up since entries were dropped."""
        return self._is_failing or self._queue.dropped_lines > self._logged_drops

    def write(self, lines: Sequence[Mapping[str, object]]) -> None:
        """Append entries to the audit log, one line each, and wait for that unless the file is behind."""
        if not lines or self._is_closed:
            return
        is_behind = not self._queue.is_idle
        self._queue.put(_encode_lines(lines))
        if not is_behind:
            self._wait_for_write()

    def reopen(self) -> None:
        """Open the path again, and wait for that unless the file is behind. If it fails, the old file stays in use."""
        if self._is_closed:
            return
        is_behind = not self._queue.is_idle
        self._is_reopen_requested = True
        self._queue.wake()
        if not is_behind:
            self._wait_for_write()

    def close(self) -> None:
        """Write the queued lines within a time limit, and close the file. Later entries are ignored."""
        self._is_closed = True
        self._queue.close()
        if self._queue.flush(CLOSE_TIMEOUT_S):
            os.close(self._file)
        else:
            log.error("the audit log does not respond; its last entries are lost", file=str(self._path))

    def _wait_for_write(self) -> None:
        """Wait for the thread, within a budget that slow writes use up and that time refills like a token bucket."""
        started_s = time.monotonic()
        budget_s = min(WAIT_S_MAX, self._wait_budget_s + WAIT_SHARE_MAX * (started_s - self._waited_until_s))
        is_written = self._queue.flush(budget_s + EXPECTED_WAIT_S)
        now_s = self._waited_until_s = time.monotonic()
        self._wait_budget_s = max(0.0, budget_s - max(0.0, now_s - started_s - EXPECTED_WAIT_S))
        if not is_written and now_s - self._warned_s >= WARNING_INTERVAL_S:
            self._warned_s = now_s
            log.warning("the audit log is slow; responses do not wait for it until it catches up", file=str(self._path))

    def _append(self, lines: bytes, dropped_after: int) -> None:
        wait_for_disk()
        self._reopen_if_due()
        if not lines:
            return
        remaining = b"\n" * self._has_partial_line + lines
        try:
            while remaining:
                count = os.write(self._file, remaining)
                self._has_partial_line = remaining[count - 1 : count] != b"\n"
                remaining = remaining[count:]
        except OSError as error:
            self._failed_lines += min(lines.count(b"\n"), remaining.count(b"\n"))
            if not self._is_failing:
                log.error(
                    "cannot write the audit log; entries are being lost, but requests are still served",
                    file=str(self._path),
                    reason=error.strerror,
                )
        self._is_failing = bool(remaining)
        if dropped_after:
            self._logged_drops += dropped_after
            log.error("audit log entries were lost because the file was too slow", lines=dropped_after)

    def _open(self) -> int:
        return os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)

    def _reopen_if_due(self) -> None:
        if is_requested := self._is_reopen_requested:
            self._is_reopen_requested = False
        elif time.monotonic() - self._opened_s < REOPEN_INTERVAL_S:
            return
        self._opened_s = time.monotonic()
        try:
            old, self._file = self._file, self._open()
            os.close(old)
        except OSError as error:
            if is_requested:
                log.error(
                    "cannot reopen the audit log; the old file stays in use",
                    file=str(self._path),
                    reason=error.strerror,
                )
