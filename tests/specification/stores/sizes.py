"""Shrinks the product's pages, blocks and batches to a few entries, so that a few keys cross every boundary."""

from collections.abc import Callable
from functools import cache
from importlib import import_module
from inspect import getsource
from typing import Any

from tests.specification.stores.environments import product_modules

SMALL = {
    "api.limits": ("LIST_LIMIT_MAX",),
    "backends.cluster.store": ("LOCKS_PAGE_SIZE",),
    "backends.engines.locks": ("UNINDEXED_KEYS_MAX",),
    "backends.engines.reads": ("SCAN_KEYS_MAX",),
    "backends.engines.reverse_scan": ("SCAN_KEYS_MIN",),
    "backends.file.history": ("HISTORIES_PER_WRITE",),
    "backends.file.listing": ("DELETED_ROWS_MAX", "RECORDED_ROWS_MAX", "COUNTED_ROWS_MAX"),
    "backends.file.sweeper": ("STEP_ROWS", "STEP_EXPIRED"),
    "backends.file.store": ("LOCKS_PAGE",),
    "cli.commands.rollback.writer": ("KEYS_PER_BATCH",),
    "client.methods.batches": ("KEYS_PER_BATCH", "KEYS_PER_FIRST_READ"),
    "client.methods.listing": ("FIRST_PAGE_KEYS",),
    "cluster.coordination.internal_keys": ("PAGE_KEYS",),
    "cluster.coordination.reading.page_builder": ("BLOCK_ROWS_MIN", "COUNTED_ROWS"),
    "cluster.commands.execution": ("GROUP_KEYS_MAX",),
    "cluster.history.service": ("PAGE_CHANGES", "READS_AT_ONCE"),
    "cluster.locks.listing": ("PAGE_KEYS",),
    "cluster.model.history": ("HEAD_ENTRIES_MAX", "PAGE_ENTRIES_MAX"),
    "cluster.outbox.delivery": ("BATCH_KEYS_MAX", "BATCH_CHANGES_MAX"),
    "cluster.snapshots.preimages": ("PAGE_KEYS",),
    "cluster.snapshots.service": ("PAGE_KEYS",),
    "cluster.watching.expiries": ("PAGE_KEYS",),
    "cluster.watching.service": ("KEYS_AT_ONCE",),
    "cluster.commands.prefix_deletes": ("PAGE_KEYS_MAX", "HISTORY_PAGE_KEYS"),
    "storage.shared_file.transaction": ("_COUNT_BLOCK_ROWS",),
    "storage.sqlite.journals.state_journal": ("FLUSH_ROWS",),
    "storage.sqlite.ranges.scanner": ("PIECE_ROWS", "DECODED_ROWS"),
    "storage.sqlite.reading.reader": ("ROWS_PER_STEP", "KEYS_PER_STEP"),
    "tools.consul.store.reader": ("DELETES_PER_BATCH",),
    "tools.consul.store.sweeper": ("RECORDS_PER_PAGE",),
    "tools.consul.store.writer": ("KEYS_PER_RELEASE",),
    "tools.copy.endpoint": ("SAMPLE_KEYS",),
    "tools.copy.follower": ("KEYS_MAX",),
    "tools.transfer.directory_export": ("BLOCK_KEYS",),
    "tools.transfer.directory_import": ("BLOCK_FILES",),
}
"""The constants that count the entries of a page, a block or a batch, by module."""
PAGE_BYTES = 1_000
"""A page of values then ends at the second large value."""
VERSION_LAG_S = 0.2
"""How much older than its write a version may be. With the default of a minute, few plans could be checked."""


def shrink(replace: Callable[[Any, str, Any], None], entries: int) -> None:
    """Give each page this many entries. `replace` sets an attribute until the example ends."""
    constants = [(module, name, entries) for module, names in SMALL.items() for name in names]
    constants += [
        ("cluster.model.history", "HEAD_ENTRIES_MIN", 1),
        ("cluster.history.service", "PAGE_BYTES", PAGE_BYTES),
        ("backends.file.listing", "PAGE_VALUE_BYTES_MAX", PAGE_BYTES),
    ]
    for module, name, value in constants:
        set_constant(replace, module, name, value)


def set_constant(replace: Callable[[Any, str, Any], None], module: str, name: str, value: Any) -> None:
    for owner in _modules_with(module, name):
        replace(owner, name, type(getattr(owner, name))(value))


@cache
def _modules_with(module: str, name: str) -> list[Any]:
    """Return the module that defines a constant, and those that have imported it."""
    home = import_module(f"kvstore.{module}")
    return [home, *(other for other in product_modules() if _imports(other, home, name))]


def _imports(module: Any, home: Any, name: str) -> bool:
    if module is home or vars(module).get(name) is not getattr(home, name):
        return False
    return f"from {home.__name__} import" in getsource(module)
