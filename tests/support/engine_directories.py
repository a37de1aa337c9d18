"""Data directories for both kinds of storage engine, and Hypothesis strategies for the data to store in them."""

import asyncio
import sqlite3
from collections.abc import Callable
from pathlib import Path

from hypothesis import strategies as st

from kvstore.storage.ballot import BALLOT_MAX
from kvstore.storage.engine import StorageEngine
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.support.memory_engine import MemoryDirectory, MemoryEngine


class EngineDirectories:
    """Creates storage engines of one kind ("sqlite" or "memory") on named data directories, and closes them all."""

    def __init__(self, kind: str, root: Path) -> None:
        self.kind = kind
        self._root = root
        self._memory: dict[str, MemoryDirectory] = {}
        self._engines: list[StorageEngine] = []

    def create_engine(self, name: str = "data") -> StorageEngine:
        engine: StorageEngine
        if self.kind == "sqlite":
            engine = SqliteEngine(self._root / name)
        else:
            engine = MemoryEngine(self._memory.setdefault(name, MemoryDirectory()))
        self._engines.append(engine)
        return engine

    async def open_engine(self, name: str = "data") -> StorageEngine:
        engine = self.create_engine(name)
        await engine.open()
        return engine

    async def corrupt_row(self, engine: StorageEngine, key: bytes) -> None:
        """Change the stored row of a key without updating its checksum. The engine must be closed."""
        if isinstance(engine, MemoryEngine):
            engine.corrupt_row(key, "corrupted by a test")
            return
        with sqlite3.connect(self._root / "data" / "kvstore.db") as database:
            changed = database.execute("UPDATE records SET promised = promised + 1 WHERE key = ?", (key,))
            assert changed.rowcount == 1
        database.close()

    async def corrupt_leaves(self, engine: StorageEngine) -> None:
        """Corrupt the stored hash tree leaves. The engine must be closed."""
        if isinstance(engine, MemoryEngine):
            engine.directory.leaves_are_corrupt = True
            return
        with sqlite3.connect(self._root / "data" / "kvstore.db") as database:
            changed = database.execute("UPDATE tree_journal SET changes = zeroblob(length(changes))")
            assert changed.rowcount >= 1
        database.close()

    async def corrupt_hint(self, engine: StorageEngine, number: int) -> None:
        """Change a stored hint without updating its checksum. The engine must be closed."""
        if isinstance(engine, MemoryEngine):
            engine.directory.corrupt_hints[number] = "corrupted by a test"
            return
        with sqlite3.connect(self._root / "data" / "kvstore.db") as database:
            assert database.execute("UPDATE hints SET sole = 1 - sole WHERE number = ?", (number,)).rowcount == 1
        database.close()

    async def close(self) -> None:
        for engine in self._engines:
            await engine.close()


def accepted(ballot: int, content: bytes = b"v", **fields: object) -> ReplicaState:
    """Return the state of a key that has accepted a strong write under this ballot."""
    return ReplicaState(ballot, Record(ballot, ballot, False, content, **fields))  # type: ignore[arg-type]


ballots = st.integers(1, BALLOT_MAX)
fences = st.none() | st.dictionaries(st.text(max_size=8), st.integers(0, 1 << 62), min_size=1, max_size=3)
texts = st.text(max_size=20) | st.just("text/plain; charset=utf-8") | st.just("stray \udcff byte")
records = st.builds(
    Record, ballots, ballots, st.booleans(), st.none() | st.binary(max_size=300), texts, st.integers(0, 1 << 62), fences
)
states = st.builds(ReplicaState, ballots, st.none() | records)
keys = st.binary(min_size=1, max_size=20) | st.sampled_from([b"\0", b"\xff", b"\xff\xff", b"a\0b", b"'; DROP--"])


def run_with_directories(kind: str, path: Path, test: Callable[[EngineDirectories], object]) -> None:
    """Run an async test body on new data directories. Hypothesis tests need this, as their examples share fixtures."""

    async def body() -> None:
        directories = EngineDirectories(kind, path)
        try:
            await test(directories)  # type: ignore[misc]
        finally:
            await directories.close()

    asyncio.run(body())
