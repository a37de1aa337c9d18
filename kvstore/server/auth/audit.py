"""The audit log: a file of JSON lines, each handed to the system before its answer leaves.

So a killed node has lost none; a power cut may. A file that can't be written does not stop the store: that is counted.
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
"""Whether the file was moved away, as logrotate does."""
_encode_lines = msgspec.json.Encoder().encode_lines
log = structlog.get_logger()


class AuditLog:
    """One node's."""

    def __init__(self, path: Path) -> None:
        """Raises OSError."""
        self._path = path
        self._opened_s = time.monotonic()
        try:
            self._file = self._open()
        except OSError as error:
            raise OSError(f"--audit-log {path} can't be written ({error.strerror}); name a file that can") from None
        self._is_failing = self._has_partial_line = False
        self.lost_lines = 0
        """Lines that could not be written."""

    def write(self, lines: Sequence[Mapping[str, object]]) -> None:
        """Appends them."""
        self._reopen_if_due()
        remaining = b"\n" * self._has_partial_line + _encode_lines(lines)
        try:
            while remaining:
                count = os.write(self._file, remaining)
                remaining, self._has_partial_line = remaining[count:], remaining[count - 1 : count] != b"\n"
        except OSError as error:
            self.lost_lines += min(len(lines), remaining.count(b"\n"))
            if not self._is_failing:
                log.error("the audit log loses lines; requests go on", file=str(self._path), reason=error.strerror)
        self._is_failing = bool(remaining)

    def close(self) -> None:
        """Nothing is written after this."""
        os.close(self._file)
        self._file, self._opened_s = -1, float("inf")

    def _open(self) -> int:
        return os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)

    def _reopen_if_due(self) -> None:
        if time.monotonic() - self._opened_s >= REOPEN_INTERVAL_S:
            self._opened_s = time.monotonic()
            with suppress(OSError):  # the old one is better than none
                self._file, old = self._open(), self._file
                os.close(old)
