"""Fixtures for tests of the file backend: a path, an adjustable clock, and clients that share the file."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvstore.backends.file.store import FileStore
from kvstore.client.async_client import AsyncClient
from kvstore.cluster.runtime.clock import SystemClock

OpenClient = Callable[[], Awaitable[AsyncClient]]


class ShiftedClock:
    """The system's wall clock and monotonic clock, each with an offset that a test can set."""

    def __init__(self) -> None:
        self._system = SystemClock()
        self.wall_shift_ms = 0
        self.monotonic_shift_s = 0.0

    def wall_ms(self) -> int:
        return self._system.wall_ms() + self.wall_shift_ms

    def monotonic_s(self) -> float:
        return self._system.monotonic_s() + self.monotonic_shift_s


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "app.db"


@pytest.fixture
def clock() -> ShiftedClock:
    return ShiftedClock()


@pytest.fixture
async def open_client(path: Path, clock: ShiftedClock) -> AsyncIterator[OpenClient]:
    """Yield a function that opens another independent client of the file, as another process would."""
    async with AsyncExitStack() as stack:

        async def open_another() -> AsyncClient:
            return await stack.enter_async_context(AsyncClient(FileStore(path, clock=clock), clock=clock.monotonic_s))

        yield open_another


@pytest.fixture
async def db(open_client: OpenClient) -> AsyncClient:
    return await open_client()
