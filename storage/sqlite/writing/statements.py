"""Translation of a StorageBatch into the SQL statements of one transaction.

The statements are built on the event loop, so the writer thread only has to execute them. Every SQLite call releases
the GIL and must win it back from a busy event loop, which costs more than the SQL itself. Many rows therefore
share one statement.
"""

from collections.abc import Iterator, Mapping, Sequence

from kvstore.storage.engine import MEMBERS_CHANGED_METADATA, StorageBatch
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.integrity import metadata_checksum
from kvstore.storage.sqlite.journals.state_journal import CommitPlan
from kvstore.storage.sqlite.rows import UPSERT_PARAMETERS, displaced_row, hint_row, upsert_parameters
from kvstore.storage.sqlite.schema import Statement, multi_row_statements, sql_by_size

SHARED_STATEMENT_BYTES_MAX = 64 << 10
"""A row whose value is larger than this gets its own SQL statement, because SQLite copies all parameters."""
DELETED_BYTES_KEPT_MAX = 512
"""A deleted value up to this size keeps its place until its tombstone is purged, which usually takes minutes.

Moving a row rewrites its index entries, which would slow down queues and prefix deletes of small values.
"""
KEYS_PER_DELETE = (1, 8, 32, 64, 128, 256, 512)
"""The numbers of keys that one DELETE can take. A shorter list is padded, which is cheaper than a second statement."""

_UPSERTS = sql_by_size(schema.upsert_records)
_DROPS = {keys: schema.drop_records(keys) for keys in KEYS_PER_DELETE}
_VALUE_DROPS = {keys: schema.drop_larger_values(keys) for keys in KEYS_PER_DELETE}
_HINTS = sql_by_size(schema.put_hints)
_HINT_DROPS = sql_by_size(schema.drop_hints)


def batch_statements(batch: StorageBatch, plan: CommitPlan, shard: int) -> list[Statement]:
    """Return the SQL statements that write a batch, except for the hash tree leaves, which LeafSums writes.

    `plan` says which of the batch's keys go to the state journal and which go directly to the records table. `shard` is
    the shard of the rows that are inserted.
    """
    statements: list[Statement] = []
    # The two lists never share a statement. If a key is in both, its direct state must be written last.
    if plan.flushed:
        statements += _free_replaced_values(plan.flushed)
        statements += _shared_upserts(plan.flushed, shard)  # The journal holds only small values.
    if plan.direct:
        statements += _free_replaced_values(plan.direct)
        statements += _upserts(plan.direct, shard)
    if batch.drop:
        statements += _deletes(_DROPS, sorted(batch.drop))
    statements += plan.statements
    if batch.hints:
        statements += multi_row_statements(_HINTS, [hint_row(number, hint) for number, hint in batch.hints.items()])
    if batch.drop_hints:
        statements += multi_row_statements(_HINT_DROPS, [(number,) for number in batch.drop_hints])
    statements += [(schema.PUT_DISPLACED, displaced_row(key, record)) for (key, _), record in batch.displaced.items()]
    statements += [(schema.DROP_DISPLACED, key_and_version) for key_and_version in batch.drop_displaced]
    statements += [metadata_statement(name, value) for name, value in batch.metadata.items()]
    statements += [(schema.DROP_METADATA, (name,)) for name in batch.drop_metadata]
    if MEMBERS_CHANGED_METADATA in batch.metadata:
        statements.append((f"PRAGMA user_version = {schema.MEMBERS_CHANGED_VERSION}", ()))
    return statements


def metadata_statement(name: str, value: bytes) -> Statement:
    return schema.SET_METADATA, (name, value, metadata_checksum(name, value))


def _free_replaced_values(states: Sequence[tuple[bytes, ReplicaState]]) -> Iterator[Statement]:
    """Yield the statements that delete the rows which tombstones are about to replace.

    SQLite merges pages after a delete, but not after an update, so a row that shrinks in place frees nothing. The
    tombstone of an expired value, whose ballot is not its version, and one with fencing tokens may stay for days.
    """
    by_bytes_kept: dict[int, list[bytes]] = {}
    for key, state in states:
        if (record := state.record) is not None and record.value is None:
            may_stay_long = record.fences is not None or record.ballot != record.version
            by_bytes_kept.setdefault(0 if may_stay_long else DELETED_BYTES_KEPT_MAX, []).append(key)
    for bytes_kept, keys in by_bytes_kept.items():
        yield from _deletes(_VALUE_DROPS, keys, bytes_kept)


def _deletes(sql_by_keys: Mapping[int, str], keys: Sequence[bytes], *last_parameters: int) -> Iterator[Statement]:
    for start in range(0, len(keys), KEYS_PER_DELETE[-1]):
        chunk = keys[start : start + KEYS_PER_DELETE[-1]]
        size = next(size for size in KEYS_PER_DELETE if size >= len(chunk))
        parameters = list(map(bytearray, chunk))  # The sqlite3 module binds a bytearray faster than bytes.
        yield sql_by_keys[size], [*parameters, *parameters[-1:] * (size - len(chunk)), *last_parameters]


def _upserts(states: Sequence[tuple[bytes, ReplicaState]], shard: int) -> Iterator[Statement]:
    """Yield the statements that write these states in order: small rows together, and large rows one by one.

    SQLite copies all parameters of a statement several times, and keeps one copy until that statement runs again.
    """
    start = 0
    for position, (_, state) in enumerate(states):
        if state.record is not None and len(state.record.value or b"") > SHARED_STATEMENT_BYTES_MAX:
            yield from _shared_upserts(states[start:position], shard)
            yield from _shared_upserts([states[position]], shard)
            start = position + 1
    yield from _shared_upserts(states[start:], shard)


def _shared_upserts(states: Sequence[tuple[bytes, ReplicaState]], shard: int) -> Iterator[Statement]:
    """Yield as few statements as possible that write these states in order."""
    parameters = upsert_parameters(states)
    start = 0
    for rows, sql in _UPSERTS.items():
        while (end := start + rows * UPSERT_PARAMETERS) <= len(parameters):
            yield sql, [shard, *parameters[start:end]]
            start = end
