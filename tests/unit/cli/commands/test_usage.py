"""The pages of a usage scan add up to the stored rows, wherever the pages end."""

import sqlite3
from collections import Counter
from collections.abc import Sequence
from contextlib import closing

from kvstore.api.rules.usage_scan import BLOCK_ROWS, UsageScan, UsageScope
from kvstore.cli.commands.usage.report import UsageReport
from kvstore.cluster.model.history import History, history_key
from kvstore.cluster.model.usage import NATIVE_LAYOUT, Amount, UsageQuery
from kvstore.storage.ranges import KeyRange
from kvstore.storage.row_sizes import SizeBlock
from kvstore.storage.sqlite.ranges.sizes import size_block_of, sizes_query


async def test_pages_of_one_step_count_each_row_once_and_find_the_largest_folders() -> None:
    keys = [b"a/%d/k" % number for number in range(3_000)] + [b"b/c/%d" % number for number in range(2_500)]
    versions = dict.fromkeys(keys[:600], 1) | {b"a/7/k": BLOCK_ROWS + 9, b"gone/x/" + b"k" * 1_000: 3}
    rows = [(key, key) for key in keys] + [(key, history_key(key)) for key in versions]
    rows += [(key, History(key).value_prefix + b"%d" % at) for key in versions for at in range(versions[key])]
    expected: Counter[str] = Counter()
    for owner, key in rows:
        first, second, _ = owner.decode().split("/")
        expected.update({f"{first}/": len(key) + 1, f"{first}/{second}/": len(key) + 1})

    async def read(ranges: Sequence[KeyRange], limit: int) -> SizeBlock:
        return size_block_of(database.execute(*sizes_query("rows", ranges, limit, "0")).fetchone(), limit)

    report = UsageReport("", limit=6)
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE rows (key BLOB PRIMARY KEY, value BLOB)")
        database.executemany("INSERT INTO rows VALUES (?, x'00')", [(key,) for _, key in rows])
        cursor: str | None = ""
        while cursor is not None:
            scan = UsageScan(UsageQuery("", 2, cursor=cursor), UsageScope.of(b""), NATIVE_LAYOUT, read, now_ms=1)
            report.add(page := await scan.page(lambda: 0, timeout_s=0))
            cursor = page.next

    assert report.total == Amount(len(rows), sum(len(key) + 1 for _, key in rows))
    assert report.folder_count == len(expected)
    assert [(folder.prefix, folder.total_bytes) for folder in report.folders()] == [
        (name, expected[name]) for name in ("a/", "a/7/", "b/", "b/c/", "gone/", "gone/x/")
    ]
