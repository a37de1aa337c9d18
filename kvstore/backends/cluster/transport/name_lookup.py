"""Resolves a host name on a thread that ends with the lookup, because getaddrinfo() has no timeout.

The thread takes no lock and nobody joins it, so a lookup that hangs delays neither a call nor the program's exit.
"""

import asyncio
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from kvstore.process.forks import this_process
from kvstore.process.interruptions import raise_if_interruption
from kvstore.process.unpatched import monotonic, unpatched
from kvstore.scheduling import waits
from kvstore.scheduling.threads import prepare_for_uwsgi_fork

POLL_S = 0.0002
"""The first pause of a blocking call that waits for a lookup. The pauses grow by a tenth of the time waited."""
POLL_S_MAX = 0.02
"""The longest such pause, which is short beside a lookup that has come this far."""


class NameLookup:
    """One call of getaddrinfo(), for which any number of calls on any threads may wait."""

    def __init__(self, host: str, port: int) -> None:
        """Start the lookup. Raise UnicodeError if a part of the name is empty or too long."""
        host.encode("idna")  # This imports the codec here, so that a fork cannot catch the thread in an import.
        self.process = this_process()
        """The only process in which the lookup can end."""
        self.began_s = self.ended_s = monotonic()
        self.result: list[Any] | Exception | None = None
        """What getaddrinfo() returned or raised, or None until then."""
        self._wakers: set[Callable[[], object]] = set()
        run = partial(self._run, partial(unpatched("socket", "getaddrinfo"), host, port))
        if sys.is_finalizing():  # A new thread would never run.
            run()
            return
        try:
            unpatched("_thread", "start_new_thread")(run, ())
        except RuntimeError as error:  # The interpreter is about to exit, or the process may have no more threads.
            raise_if_interruption(error)
            run()

    async def wait(self, timeout_s: float) -> None:
        """Wait until the lookup has ended or the timeout has passed."""
        if waits.is_blocking():  # No way to wake a call works for threads, greenlets and signal handlers alike.
            deadline_s = monotonic() + timeout_s
            while self.result is None and (now_s := monotonic()) < deadline_s:
                await waits.sleep(min(POLL_S + (now_s - self.began_s) / 10, POLL_S_MAX, deadline_s - now_s))
            prepare_for_uwsgi_fork()
            return
        ended = waits.new_signal()
        wake = partial(asyncio.get_running_loop().call_soon_threadsafe, ended.set_result, None)
        self._wakers.add(wake)
        try:
            if self.result is None and timeout_s > 0:
                await waits.wait([ended], timeout_s)
        finally:
            self._wakers.discard(wake)

    def _run(self, getaddrinfo: Callable[..., list[Any]]) -> None:
        result: list[Any] | Exception
        try:
            # AI_ADDRCONFIG would hide 127.0.0.1 or ::1 on a machine whose other interfaces lack that address family.
            result = getaddrinfo(0, socket.SOCK_STREAM, 0, 0)
        except Exception as error:
            result = error.with_traceback(None)
        self.ended_s = monotonic()
        self.result = result
        for wake in self._wakers.copy():
            with suppress(RuntimeError):  # The event loop has been closed.
                wake()
