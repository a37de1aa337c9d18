"""A clock with an adjustable error, for fault tests."""

from __future__ import annotations

import re
from pathlib import Path

import structlog

from kvstore.cluster.runtime.clock import Clock, SystemClock

TEST_CLOCK = "KVSTORE_TEST_CLOCK"
"""The environment variable that names the file of a SkewedClock."""
RELOAD_INTERVAL_S = 0.02
"""How often a SkewedClock reads its file."""
_OFFSET = re.compile(r"[+-]?[0-9]{1,15}", re.ASCII)
log = structlog.get_logger()


class SkewedClock:
    """A clock whose wall time is off by what a file says: for tests on real processes, and for nothing else.

    The file holds milliseconds, with a sign if need be, and is read again while the node runs. A missing, empty or
    unreadable file is no offset; one with anything else in it leaves the offset as it was. Write it by renaming a new
    one over it, or a moment without an offset may be seen. The monotonic clock is left alone, as it is by whatever
    sets a real machine's wall clock.
    """

    def __init__(self, file: Path, base: Clock | None = None) -> None:
        """straight: the clock to bend; the machine's unless given."""
        self._file = file
        self._base = base or SystemClock()
        self._loaded_s = float("-inf")
        self._offset_ms = 0
        self._invalid_text = ""
        log.warning("the wall clock is bent for a test; never run a real cluster like this", file=str(file))

    def wall_ms(self) -> int:
        """Unix time in milliseconds, plus what the file says."""
        now_s = self._base.monotonic_s()
        if now_s - self._loaded_s >= RELOAD_INTERVAL_S:
            self._loaded_s = now_s
            self._reload()
        return self._base.wall_ms() + self._offset_ms

    def monotonic_s(self) -> float:
        """Seconds since some fixed moment."""
        return self._base.monotonic_s()

    def _reload(self) -> None:
        try:
            text = self._file.read_text(errors="replace").strip()
        except OSError:
            text = ""
        if text and not _OFFSET.fullmatch(text):
            if text != self._invalid_text:
                log.error("the file of the bent clock holds no milliseconds; the offset stays", text=text[:40])
            self._invalid_text = text
            return
        self._invalid_text = ""
        offset_ms = int(text or "0")
        if offset_ms != self._offset_ms:
            log.warning("the wall clock is bent anew", offset_ms=offset_ms, before_ms=self._offset_ms)
            self._offset_ms = offset_ms
