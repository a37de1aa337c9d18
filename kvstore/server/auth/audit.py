"""Writes the audit log, a file with one JSON object per line.

Each audit line is passed to the operating system before the response is sent. Killing the node therefore loses no
lines, but a power failure can. If the file cannot be written, the node keeps serving requests and counts the lost
lines.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

REOPEN_INTERVAL_S = 1.0
"""How often the audit log is reopened, so that writes go to a new file after logrotate has moved the old one."""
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
        self._is_failing = False
        self._has_partial_line = False
        self.lost_lines = 0
        """The number of audit entries that could not be written."""

    def write(self, lines: Sequence[Mapping[str, object]]) -> None:
        """Append entries to the audit log, one line each. Count the entries that cannot be written in `lost_lines`."""
        self._reopen_if_due()
        remaining = b"\n" * self._has_partial_line + _encode_lines(lines)
        try:
            while remaining:
                count = os.write(self._file, remaining)
                self._has_partial_line = remaining[count - 1 : count] != b"\n"
                remaining = remaining[count:]
        except OSError as error:
            self.lost_lines += min(len(lines), remaining.count(b"\n"))
            if not self._is_failing:
                log.error(
                    "cannot write the audit log; entries are being lost, but requests are still served",
                    file=str(self._path),
                    reason=error.strerror,
                )
        self._is_failing = bool(remaining)

    def close(self) -> None:
        """Close the audit log file. Later calls to `write` do not reopen it."""
        os.close(self._file)
        self._file = -1
        self._opened_s = float("inf")

    def _open(self) -> int:
        return os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)

    def _reopen_if_due(self) -> None:
        if time.monotonic() - self._opened_s >= REOPEN_INTERVAL_S:
            self._opened_s = time.monotonic()
            with suppress(OSError):  # Keep the old file if the path cannot be opened.
                old = self._file
                self._file = self._open()
                os.close(old)
