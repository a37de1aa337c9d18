"""A copy checks its source after each page of a listing."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvstore import AsyncClient, Put
from kvstore.backends.file.store import FileStore
from kvstore.tools.copy.checkpoint import CopyCheckpoint
from kvstore.tools.copy.copier import Copier
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.report import CopyReport
from kvstore.tools.copy.source_guard import SourceChanged, SourceGuard
from kvstore.tools.copy.source_records import SourceRecords
from kvstore.values import ListPage


async def test_source_that_is_overwritten_between_two_pages_deletes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    class OverwrittenAfterOnePage(FileStore):
        async def page(self, prefix: str, after: str | None, limit: int, *arguments: Any, **options: Any) -> ListPage:
            if after is not None:
                shutil.copyfile(tmp_path / "empty.db", tmp_path / "main.db")
            return await super().page(prefix, after, 1, *arguments, **options)

    stores = [OverwrittenAfterOnePage(tmp_path / "main.db"), FileStore(tmp_path / "standby.db")]
    source, target = (StoreEndpoint(store, "", 60, print) for store in stores)
    async with AsyncClient(stores[0]) as main, AsyncClient(stores[1]) as standby:
        await main.get("a")
        shutil.copyfile(tmp_path / "main.db", tmp_path / "empty.db")
        for client in (main, standby):
            await client.batch([Put(key, "1") for key in "abc"])
        report = CopyReport(lambda *_: None, print)
        guard = SourceGuard(source, ["main"], SourceRecords(target, ["standby"], print), report)
        with closing(CopyCheckpoint()) as checkpoint:
            await guard.identify(None, checkpoint, is_lasting=True)
            await guard.start()
            with pytest.raises(SourceChanged):
                await Copier(source, target, checkpoint, report, deletes=True).run()
        assert await standby.count("") == 3
