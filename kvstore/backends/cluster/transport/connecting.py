"""Opens a connection to an endpoint within the caller's time, on an event loop or in a blocking call.

Connecting has no timeout of its own, because a distant node needs several long round trips. An attempt that hangs is
not ended, but others start beside it.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from kvstore.backends.cluster.transport.connection_errors import connect_error
from kvstore.backends.cluster.transport.known_addresses import KnownAddresses
from kvstore.errors import NoNodeReachable
from kvstore.scheduling import waits
from kvstore.scheduling.race import first_result_of

NEXT_ADDRESS_S = 0.25
"""When a host name has several addresses, the next is tried in parallel after this time (RFC 8305)."""
REPEAT_S = 2.0
"""While the first attempt hangs, a fresh one starts this often.

TCP repeats a lost handshake ever more rarely, and the name may have got another address in the meantime.
"""


class Closable(Protocol):
    def close(self) -> None: ...


class Connecting[C: Closable]:
    """The attempts to open one connection."""

    def __init__(self, endpoint: str, addresses: KnownAddresses, open_at: Callable[[Any], Awaitable[C]]) -> None:
        """`open_at` connects to one result of getaddrinfo(), including TLS, or raises NoNodeReachable."""
        self._endpoint = endpoint
        self._addresses = addresses
        self._open_at = open_at
        self._opened: list[C] = []

    async def run(self, timeout_s: float) -> C:
        """Return the first connection that is established, or raise NoNodeReachable."""
        deadline_s = waits.now_s() + timeout_s
        found = await self._addresses.resolve(self._endpoint, timeout_s)
        tasks = [waits.start(self._open_any(found)), waits.start(self._repeat())]
        try:
            await waits.wait(tasks, deadline_s - waits.now_s())
            if not self._opened:
                for task in tasks:
                    if task.done():
                        task.result()
                raise connect_error(TimeoutError(), self._endpoint)
            await waits.stop(tasks)
            return self._opened.pop(0)
        finally:
            try:
                await waits.stop(tasks)
            finally:
                for connection in self._opened:
                    connection.close()

    async def _open_any(self, found: list[Any]) -> None:
        """Connect to one of the addresses, or raise the error that explains most."""
        errors: list[NoNodeReachable] = []

        async def attempt(address_info: Any) -> bool | None:
            try:
                self._opened.append(await self._open_at(address_info))
            except NoNodeReachable as error:
                errors.append(error)
                return None
            return True

        if not await first_result_of(found, attempt, NEXT_ADDRESS_S):
            raise max(errors, key=lambda error: len(error.fields))

    async def _repeat(self) -> None:
        """Make a fresh attempt every REPEAT_S, until one succeeds."""
        await waits.sleep(REPEAT_S)
        while not self._opened:
            tasks = [waits.start(self._open_again())]
            try:
                await waits.wait(tasks, REPEAT_S)
                if tasks[0].done():
                    tasks[0].result()
            finally:
                await waits.stop(tasks)

    async def _open_again(self) -> None:
        self._addresses.note_failure(self._endpoint)
        try:
            await self._open_any(await self._addresses.resolve(self._endpoint, REPEAT_S))
        except NoNodeReachable:
            await waits.sleep(REPEAT_S)
