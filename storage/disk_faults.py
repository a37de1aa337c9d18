"""Makes the disk of a node process slow or hung, for `kvstore verify --local` and for tests.

The node is started with KVSTORE_TEST_DISK set to the path of a control file, which holds the delay of each disk sync in
seconds, or `inf`. SQLite syncs in C code, so the node waits just before each such call, in the thread that makes it.
Reads are not delayed.
"""

import math
import time
from contextlib import suppress
from pathlib import Path

TEST_DISK = "KVSTORE_TEST_DISK"
"""The environment variable that holds the path of the control file."""
POLL_S = 0.02
"""How soon a waiting thread notices that the fault has ended."""
_HUNG = b"h"
_SLOW = b"s"
_control_file: Path | None = None


def enable(control_file: Path) -> None:
    """Make `wait_for_disk` obey the control file for the rest of this process's life."""
    global _control_file  # noqa: PLW0603 - a disk fault affects the whole process
    _control_file = control_file


def wait_for_disk() -> None:
    """Block this thread for as long as an injected fault lasts. Call this before anything that syncs a file."""
    if _control_file is None or not (delay_s := _read_delay_s(_control_file)):
        return
    started_s = time.monotonic()
    with suppress(OSError), _waits_file(_control_file).open("ab") as waits:
        waits.write(_HUNG if delay_s == math.inf else _SLOW)
    while (left_s := started_s + _read_delay_s(_control_file) - time.monotonic()) > 0:
        time.sleep(min(left_s, POLL_S))


class DiskControl:
    """Controls a node's disk from another process. A fault stays in effect when the node restarts."""

    def __init__(self, control_file: Path) -> None:
        self._file = control_file
        self._is_hung = False
        self._delay_s = 0.0
        self.environment = {TEST_DISK: str(control_file)}
        """The environment variable with which the node must be started."""

    def hang(self) -> None:
        """Block every sync that starts from now on, until `resume` or `heal` is called."""
        self._set(True, self._delay_s)

    def resume(self) -> None:
        """End a hang. A disk that was also slow stays slow."""
        self._set(False, self._delay_s)

    def slow(self, delay_s: float) -> None:
        """Add `delay_s` to every sync."""
        self._set(self._is_hung, delay_s)

    def heal(self) -> None:
        self._set(False, 0.0)

    @property
    def hung_syncs(self) -> int:
        """The number of syncs that have met a hung disk so far."""
        return self._count(_HUNG)

    @property
    def slow_syncs(self) -> int:
        """The number of syncs that have met a slow disk so far."""
        return self._count(_SLOW)

    def _count(self, kind: bytes) -> int:
        waits = _waits_file(self._file)
        return waits.read_bytes().count(kind) if waits.exists() else 0

    def _set(self, is_hung: bool, delay_s: float) -> None:
        self._is_hung = is_hung
        self._delay_s = delay_s
        new = self._file.with_name(f"{self._file.name}.new")
        new.write_text(str(math.inf if is_hung else delay_s))
        new.replace(self._file)


def _read_delay_s(control_file: Path) -> float:
    try:
        return max(0.0, float(control_file.read_text()))
    except OSError, ValueError:
        return 0.0


def _waits_file(control_file: Path) -> Path:
    """Return the file to which the node appends one byte for each delayed sync."""
    return control_file.with_name(f"{control_file.name}.waits")
