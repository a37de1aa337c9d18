"""Disconnects a client that has stopped reading its response. A client that reads slowly stays connected."""

import asyncio
import sys
from contextlib import suppress

CHECKS = 6
"""How often the progress is checked within one timeout."""


class StalledReaderTimer:
    """Aborts a connection once its client has read nothing for `timeout_s`, unless it is cancelled first."""

    def __init__(self, transport: asyncio.WriteTransport, timeout_s: float) -> None:
        self._transport = transport
        self._check_s = timeout_s / CHECKS
        self._schedule(_unsent_bytes(transport), CHECKS)

    def cancel(self) -> None:
        self._timer.cancel()

    def _schedule(self, unsent: tuple[int, int], checks_left: int) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._check_s, self._check, unsent, checks_left)

    def _check(self, unsent_before: tuple[int, int], checks_left: int) -> None:
        unsent = _unsent_bytes(self._transport)
        checks_left = checks_left - 1 if unsent == unsent_before else CHECKS
        if checks_left:
            self._schedule(unsent, checks_left)
        else:
            self._transport.abort()


def _unsent_bytes(transport: asyncio.WriteTransport) -> tuple[int, int]:
    """Return the bytes that wait in the transport, and those that wait in the kernel.

    Linux buffers megabytes and takes more only when a third of them is gone, which can take minutes on a slow link.
    """
    in_kernel = bytes(4)
    if sys.platform == "linux" and (sock := transport.get_extra_info("socket")) is not None:
        import fcntl, termios  # noqa: E401, I001, PLC0415 - Windows has neither

        with suppress(OSError, ValueError):  # The socket may be closed already.
            in_kernel = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, in_kernel)
    return transport.get_write_buffer_size(), int.from_bytes(in_kernel, sys.byteorder)
