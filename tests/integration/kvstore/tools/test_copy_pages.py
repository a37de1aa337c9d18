"""A copy and an export continue past listing pages that are short or empty."""

from contextlib import closing
from pathlib import Path
from typing import Any

from kvstore import AsyncClient, Put
from kvstore.backends.file.store import FileStore
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.tools.copy.checkpoint import CopyCheckpoint
from kvstore.tools.copy.copier import Copier
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.report import CopyReport
from kvstore.tools.transfer.directory_export import export_keys
from kvstore.tools.transfer.target_directory import TargetDirectory
from kvstore.values import ListPage


class StoreWithEmptyPages(FileStore):
    """Lists one key per page, and treats keys that end in "dead" as a node treats deleted keys."""

    async def page(self, prefix: str, after: str | None, limit: int, *arguments: Any, **options: Any) -> ListPage:
        page = await super().page(prefix, after, 1, *arguments, **options)
        return ListPage(tuple(entry for entry in page.entries if not entry.key.endswith("dead")), page.next)


async def test_copy_and_export_continue_past_empty_pages(tmp_path: Path) -> None:
    stores = [StoreWithEmptyPages(str(tmp_path / name)) for name in ("old.db", "new.db")]
    source, target = (StoreEndpoint(store, "", 60, print) for store in stores)
    async with AsyncClient(stores[0]) as old, AsyncClient(stores[1]) as new:
        await old.batch([Put(key, "old") for key in ("a-dead", "b", "c-dead", "d-dead", "e", "g")])
        await new.batch([Put("a", "extra"), Put("b-dead", ""), Put("e", "old"), Put("f-dead", ""), Put("h", "extra")])
        assert {key for key, _ in await source.sample_keys()} == {"b"}

        report = CopyReport(lambda *_: None, print)
        with closing(CopyCheckpoint()) as checkpoint:
            await Copier(source, target, checkpoint, report, deletes=True).run()
        assert (report.written, report.deleted, report.different.count) == (2, 2, 0)
        assert report.checked == 3

        with TargetDirectory(tmp_path / "export") as directory:
            await export_keys(directory, new, ProgressDisplay(), "", 2, False)
    assert {file.name: file.read_text() for file in directory.path.iterdir()} == dict.fromkeys("beg", "old")
