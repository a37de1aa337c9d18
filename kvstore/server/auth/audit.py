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

LOOK_EVERY_S = 1.0
"""Whether the file was moved away, as logrotate does."""
_encode_lines = msgspec.json.Encoder().encode_lines
log = structlog.get_logger()


class AuditLog:
    """One node's."""

    def __init__(self, path: Path) -> None:
        """Raises OSError."""
        self._path = path
        self._looked_s = time.monotonic()
        try:
            self._file = self._open()
        except OSError as error:
            raise OSError(f"--audit-log {path} can't be written ({error.strerror}); name a file that can") from None
        self._is_failing = self._is_amid_line = False
        self.lost = 0
        """Lines that could not be written."""

    def write(self, lines: Sequence[Mapping[str, object]]) -> None:
        """Appends them."""
        self._follow()
        left = b"\n" * self._is_amid_line + _encode_lines(lines)
        try:
            while left:
                count = os.write(self._file, left)
                left, self._is_amid_line = left[count:], left[count - 1 : count] != b"\n"
        except OSError as error:
            self.lost += min(len(lines), left.count(b"\n"))
            if not self._is_failing:
                log.error("the audit log loses lines; requests go on", file=str(self._path), reason=error.strerror)
        self._is_failing = bool(left)

    def close(self) -> None:
        """Nothing is written after this."""
        os.close(self._file)
        self._file, self._looked_s = -1, float("inf")

    def _open(self) -> int:
        return os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)

    def _follow(self) -> None:
        if time.monotonic() - self._looked_s >= LOOK_EVERY_S:
            self._looked_s = time.monotonic()
            with suppress(OSError):  # the old one is better than none
                self._file, old = self._open(), self._file
                os.close(old)
