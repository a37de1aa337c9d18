"""Fixtures that run each test once with SqliteEngine and once with MemoryEngine."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.storage.engine import StorageEngine
from tests.support.engine_directories import EngineDirectories
from tests.support.tiers import extended


@pytest.fixture(params=["sqlite", extended("memory")])
async def directories(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[EngineDirectories]:
    created = EngineDirectories(request.param, tmp_path)
    yield created
    await created.close()


@pytest.fixture
async def engine(directories: EngineDirectories) -> StorageEngine:
    return await directories.open_engine()
