"""A copy checks its source after each page of a listing."""

import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvstore import AsyncClient, OutcomeUnknown, Put
from kvstore.api.bodies.copy_state import Lineage, Mark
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


async def test_source_that_dies_during_a_mark_puts_no_key_in_doubt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lose_marks(_state: object, mark_after: Mark | None = None, *_: object) -> Lineage:
        if mark_after is not None:
            raise OutcomeUnknown("Outcome unknown: the write was sent.")
        return Lineage()

    def give_up(error: Exception) -> None:
        raise error

    stores = [FileStore(tmp_path / "main.db"), FileStore(tmp_path / "standby.db")]
    source, target = (StoreEndpoint(store, "", 60, give_up) for store in stores)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(type(source.copy_state), "lineage", lose_marks)
    async with AsyncClient(stores[0]), AsyncClient(stores[1]):
        guard = SourceGuard(source, ["main"], SourceRecords(target, ["standby"], print), CopyReport(print, print))
        with closing(CopyCheckpoint()) as checkpoint, pytest.raises(OutcomeUnknown, match="No key in FROM was changed"):
            await guard.identify(None, checkpoint, is_lasting=True)
