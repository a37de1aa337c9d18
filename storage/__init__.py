"""What one node remembers: records, promises and facts, on disk before anyone is told.

The contract of durability, kept by every engine (engine.py):

- What `write` returned for is on disk: it survives kill -9, and a power cut as far as the disk keeps its word.
- A batch is written as a whole or not at all, and in the order of the calls. On a full disk it is not, and may be
  written again.
- What was asked for and not yet returned may be there or not. It is never half there.
- A commit that failed ends the engine: nothing in memory may be trusted after it.
- A row that has rotted is Damaged, or an error that names it; it is never taken for an absence.

An engine decides nothing. It writes what the acceptor above tells it, unconditionally, and answers with what is
committed.

Reading order: ballot, keyspace, record, engine (the interface, and its errors as a tree); group_commit (how many
requests share one fsync). Then sqlite/: schema, integrity, rows (pure), folder, log_inspection, journals, thread,
writer, scrub, reader, and engine, which holds them together. DESIGN.md says why. The engine's meaning in dictionaries
is in tests/support/memory_engine.py.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

# These names are imported on first use. Clients need `ballot` and `record`, and must not load the SQLite engine.
if TYPE_CHECKING:
    from kvstore.storage.ballot import ballot_of, node_id_of, parse_version, unix_ms_of, version_text
    from kvstore.storage.engine import (
        CUT_SHORT_FACT,
        Batch,
        CantMend,
        CommitFailed,
        CommitMetDamage,
        Damaged,
        DiskFull,
        Engine,
        FolderDamaged,
        FolderLocked,
        FolderUnusable,
        HintPage,
        NotNow,
        PagesDamaged,
        Rot,
        Row,
        RowPage,
        ScanEntry,
        ScanPage,
        ScrubPage,
        StorageError,
        WriteLocked,
    )
    from kvstore.storage.group_commit import GroupCommit
    from kvstore.storage.keyspace import bounds_of, hash_of
    from kvstore.storage.record import Hint, Record, ReplicaState
    from kvstore.storage.sqlite.engine import SqliteEngine

__all__ = [
    "CUT_SHORT_FACT",
    "Batch",
    "CantMend",
    "CommitFailed",
    "CommitMetDamage",
    "Damaged",
    "DiskFull",
    "Engine",
    "FolderDamaged",
    "FolderLocked",
    "FolderUnusable",
    "GroupCommit",
    "Hint",
    "HintPage",
    "NotNow",
    "PagesDamaged",
    "Record",
    "ReplicaState",
    "Rot",
    "Row",
    "RowPage",
    "ScanEntry",
    "ScanPage",
    "ScrubPage",
    "SqliteEngine",
    "StorageError",
    "WriteLocked",
    "ballot_of",
    "bounds_of",
    "hash_of",
    "node_id_of",
    "parse_version",
    "unix_ms_of",
    "version_text",
]
_MODULES = ("ballot", "keyspace", "record", "engine", "group_commit", "sqlite.engine")


def __getattr__(name: str) -> object:
    if name in __all__:
        for module_name in _MODULES:
            module = importlib.import_module(f"{__name__}.{module_name}")
            if hasattr(module, name):
                return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
