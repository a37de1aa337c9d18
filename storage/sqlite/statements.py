"""Translation of a StorageBatch into the SQL statements of one transaction.

The statements are built on the event loop, so the writer thread only has to execute them. Every SQLite call releases
the GIL and must win it back from a busy event loop, which costs more than the SQL itself. Up to 64 rows therefore
share one statement.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from kvstore.storage.engine import MEMBERS_CHANGED_METADATA, StorageBatch
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.integrity import metadata_checksum
from kvstore.storage.sqlite.journals.journal_slots import OBSOLETE_MARKER_SLOT, pack_entry
from kvstore.storage.sqlite.journals.state_journal import CommitPlan
from kvstore.storage.sqlite.rows import displaced_row, hint_row, history_column, record_row
from kvstore.storage.sqlite.schema import Statement, multi_row_statements, sql_by_size

SHARED_STATEMENT_BYTES_MAX = 64 << 10
"""A row whose value is larger than this gets its own SQL statement, because SQLite copies all parameters."""

_UPSERTS = sql_by_size(schema.upsert_records)
_DROPS = sql_by_size(schema.drop_records)
_HINTS = sql_by_size(schema.put_hints)
_HINT_DROPS = sql_by_size(schema.drop_hints)


def batch_statements(batch: StorageBatch, plan: CommitPlan) -> list[Statement]:
    """Return the SQL statements that write a batch, except for the hash tree leaves, which LeafSums writes.

    `plan` says which of the batch's keys go to the journal of recent writes and which go directly to the records table.
    """
    statements: list[Statement] = []
    # The two lists never share a statement. If a key is in both, its direct state must be written last.
    for states in (plan.flushed, plan.direct):
        if states:
            statements += _upserts(states)
    if batch.drop:
        statements += multi_row_statements(_DROPS, [(key,) for key in batch.drop])
    if plan.slot is not None:
        entry = pack_entry(plan.number, plan.encoded).ljust(plan.slot.size, b"\0")
        statements.append((schema.WRITE_JOURNAL_ENTRY, (plan.slot.row, entry)))
    if plan.clears_journal:
        statements.append((schema.CLEAR_STATE_JOURNAL, ()))
    elif plan.obsolete_up_to:
        statements.append((schema.WRITE_JOURNAL_ENTRY, (OBSOLETE_MARKER_SLOT, pack_entry(plan.obsolete_up_to, b""))))
    if batch.hints:
        statements += multi_row_statements(_HINTS, [hint_row(number, hint) for number, hint in batch.hints.items()])
    if batch.drop_hints:
        statements += multi_row_statements(_HINT_DROPS, [(number,) for number in batch.drop_hints])
    statements += [(schema.PUT_DISPLACED, displaced_row(key, record)) for (key, _), record in batch.displaced.items()]
    statements += [(schema.DROP_DISPLACED, key_and_version) for key_and_version in batch.drop_displaced]
    statements += [
        (schema.SET_METADATA, (name, value, metadata_checksum(name, value))) for name, value in batch.metadata.items()
    ]
    if MEMBERS_CHANGED_METADATA in batch.metadata:
        statements.append((f"PRAGMA user_version = {schema.MEMBERS_CHANGED_VERSION}", ()))
    return statements


def _upserts(states: Iterable[tuple[bytes, ReplicaState]]) -> Iterator[Statement]:
    """Yield the statements that write these states in order: small rows together, and large rows one by one.

    SQLite copies all parameters of a statement several times, and keeps one copy until that statement runs again.
    """
    small: list[Sequence[object]] = []
    for key, state in states:
        row = (*record_row(key, state), history_column(key, state.record), hash_of(key))
        if state.record is not None and len(state.record.value or b"") > SHARED_STATEMENT_BYTES_MAX:
            yield from multi_row_statements(_UPSERTS, small)
            yield from multi_row_statements(_UPSERTS, [row])
            small = []
        else:
            small.append(row)
    yield from multi_row_statements(_UPSERTS, small)
