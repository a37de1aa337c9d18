"""A raw output stream that lets Ctrl-C stop a command whose reader has stalled, such as a pager."""

import io
import os
import select
import time
from typing import TYPE_CHECKING

from kvstore.cli.common import signals
from kvstore.process.platforms import IS_POSIX

if TYPE_CHECKING:
    from collections.abc import Buffer

GRACE_S = 0.5
"""How long a stream waits for its reader in total after a signal. A working reader gets the last lines in this time."""
_SIGNAL_CHECK_INTERVAL_S = 0.1
"""How often a waiting write checks for a signal. A user does not notice a delay of this length."""


class InterruptibleOutput(io.FileIO):
    """A raw output stream that discards its output if the command has received a signal and the reader is too slow.

    A signal cancels a command at its next `await`. Python restarts a system call that a signal has interrupted, so a
    blocking write to a full pipe would never let the command get there.
    """

    def __init__(self, file: int | str) -> None:
        """Open a path for writing, or wrap a file descriptor, which stays open when the stream is closed."""
        super().__init__(file, "w", closefd=isinstance(file, str))
        self._has_reader = IS_POSIX and not self.seekable()  # Windows can only select() on sockets.
        self._grace_left_s = GRACE_S

    def write(self, data: Buffer) -> int:
        """Write as much of the data as is possible without blocking on a reader, and return the number of bytes."""
        if not self._has_reader:
            return super().write(data)
        if not self._wait_for_reader():
            self.abandon()
        return super().write(memoryview(data)[: select.PIPE_BUF])  # A writable pipe has room for this many bytes.

    def _wait_for_reader(self) -> bool:
        """Wait until the stream is writable. Return False if the grace period after a signal ends first."""
        while self._grace_left_s > 0:
            is_stopping, started_s = signals.state.is_stopping, time.monotonic()
            _, writable, _ = select.select([], [self], [], _SIGNAL_CHECK_INTERVAL_S)
            if is_stopping:
                self._grace_left_s -= time.monotonic() - started_s
            if writable:
                return True
        return False

    def abandon(self) -> None:
        """Give up on the reader, and make sure that the command does not report success."""
        self.discard_output()
        signals.state.is_output_incomplete = True

    def discard_output(self) -> None:
        """Send all further output to the null device."""
        null_device = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null_device, self.fileno())
        os.close(null_device)
        self._has_reader = False
