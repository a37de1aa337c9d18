"""A clock with an adjustable error, for tests that inject clock skew into real node processes."""

import re
from pathlib import Path

import structlog

from kvstore.cluster.runtime.clock import Clock, SystemClock

TEST_CLOCK = "KVSTORE_TEST_CLOCK"
"""The environment variable that holds the path of a SkewedClock's offset file."""
RELOAD_INTERVAL_S = 0.02
"""How often a SkewedClock rereads its offset file."""
_OFFSET = re.compile(r"[+-]?[0-9]{1,15}", re.ASCII)
log = structlog.get_logger()


class SkewedClock:
    """A clock for fault tests that adds an offset, read from a file, to the wall time.

    The file holds a number of milliseconds with an optional sign, and is reread while the node runs. A missing, empty
    or unreadable file means no offset. Any other content leaves the offset unchanged. Replace the file by renaming a
    new one over it, or the node may briefly see an empty file. The monotonic clock is not affected, just as when the
    wall clock of a real machine is set.
    """

    def __init__(self, file: Path, base: Clock | None = None) -> None:
        """Create the clock. The offset is added to `base`, which defaults to the system clock."""
        self._file = file
        self._base = base or SystemClock()
        self._loaded_s = float("-inf")
        self._offset_ms = 0
        self._invalid_text = ""
        log.warning("clock skew is being injected for a test; unset KVSTORE_TEST_CLOCK in production", file=str(file))

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds, plus the offset from the file."""
        now_s = self._base.monotonic_s()
        if now_s - self._loaded_s >= RELOAD_INTERVAL_S:
            self._loaded_s = now_s
            self._reload()
        return self._base.wall_ms() + self._offset_ms

    def monotonic_s(self) -> float:
        """Return the monotonic time of the base clock, without any offset."""
        return self._base.monotonic_s()

    def boot_time_s(self) -> float:
        return self._base.boot_time_s()

    def _reload(self) -> None:
        try:
            text = self._file.read_text(errors="replace").strip()
        except OSError:
            text = ""
        if text and not _OFFSET.fullmatch(text):
            if text != self._invalid_text:
                log.error("invalid test clock file: expected milliseconds; the offset is unchanged", text=text[:40])
            self._invalid_text = text
            return
        self._invalid_text = ""
        offset_ms = int(text or "0")
        if offset_ms != self._offset_ms:
            log.warning("test clock offset changed", offset_ms=offset_ms, before_ms=self._offset_ms)
            self._offset_ms = offset_ms
