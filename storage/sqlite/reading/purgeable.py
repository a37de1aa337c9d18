"""Finds the rows that tombstone garbage collection may purge, and verifies their headers.

The rows of one partition are spread thinly over the table. For several partitions, this module therefore takes the
rowids from the purge index first, and then reads all rows in table order, so that each page is read once.

For rows without fencing tokens, each query returns a single row of concatenated columns. Fetching a row for each key
would make the reading thread compete with the event loop for the GIL once for each key.
"""

from collections.abc import Sequence

from kvstore.storage.engine import DeadRow
from kvstore.storage.keyspace import hash_of, hashes_of
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite.indexes import IS_DUE_FOR_PURGE, MAY_BE_PURGED
from kvstore.storage.sqlite.integrity import ABSENT, header_checksums
from kvstore.storage.sqlite.ranges.columns import numbers_of
from kvstore.storage.sqlite.ranges.pieces import Fetch
from kvstore.storage.sqlite.rows import SIZE, SqlRow, state_of
from kvstore.storage.sqlite.schema import DEAD_FENCED, IS_PURGEABLE, PURGEABLE

ROWS_PER_QUERY = 960
"""The number of rowids that one query takes. Older versions of SQLite allow at most 999 parameters."""

_DUE_ROWIDS = f"""SELECT count(*), group_concat(id) FROM (SELECT rowid AS id FROM records INDEXED BY records_to_purge
    WHERE {IS_DUE_FOR_PURGE}{MAY_BE_PURGED} AND place >= ?1 AND place < ?2 LIMIT ?5)"""
"""Takes the parameters of schema.PURGEABLE, but reads only the index. It may therefore list rows that must stay."""
_PURGEABLE_ROWIDS = f"SELECT count(*), group_concat(id) FROM ({PURGEABLE})"

_NUMBERS = ("place", "checksum", "promised", "ballot", "origin", "weak", "expires_at_ms", "value_checksum")
_HEADERS = f"""SELECT group_concat(hex(key)), group_concat(' ' || hex(content_type)),
    group_concat(ifnull(length(value), {ABSENT})),
    {", ".join(f"group_concat(CAST(coalesce(+{column}, 0) AS INTEGER))" for column in _NUMBERS)}
    FROM records AS due NOT INDEXED
    WHERE typeof(key) = 'blob' AND rowid = +(SELECT rowid FROM records WHERE key = due.key) AND """
"""The start of a query for _ballots_of_intact_rows().

The query omits a row that the key index lacks, because a delete would not find that row.
Each content type starts with a space, because group_concat() drops leading empty strings in some versions of SQLite.
"""
_PURGEABLE_HEADERS = f"{_HEADERS}rowid IN ({PURGEABLE})"


async def find_purgeable(
    fetch: Fetch, hash_ranges: Sequence[tuple[int, int]], ballot_max: int, expired_before_ms: int, limit: int
) -> dict[bytes, int]:
    """Return the result of StorageEngine.purgeable, as far as the records table has it. Raises StorageError."""
    if len(hash_ranges) == 1:  # Every GC pass probes each partition, and listings wait behind those queries.
        (result,) = await fetch(_PURGEABLE_HEADERS, (*hash_ranges[0], ballot_max, expired_before_ms, limit))
        return _ballots_of_intact_rows(result)
    rowids = []
    for hashes in hash_ranges:
        parameters = (*hashes, ballot_max, expired_before_ms, limit)
        ((count, joined),) = await fetch(_DUE_ROWIDS, parameters)
        if count == limit:  # Rows that must stay, such as recent promises, could fill the list and hide all others.
            ((count, joined),) = await fetch(_PURGEABLE_ROWIDS, parameters)
        rowids += numbers_of(joined)
    rowids.sort()
    # A rowid may belong to another row by now, so this query checks all conditions. It does not use ?1 and ?2.
    in_ranges = " OR ".join(f"place BETWEEN {start} AND {end - 1}" for start, end in hash_ranges)
    sql = (
        f"{_HEADERS}({in_ranges}) AND {MAY_BE_PURGED} AND {IS_PURGEABLE} AND rowid IN (?{', ?' * (ROWS_PER_QUERY - 1)})"
    )
    ballots: dict[bytes, int] = {}
    for start in range(0, len(rowids), ROWS_PER_QUERY):
        chunk = rowids[start : start + ROWS_PER_QUERY]
        padding = chunk[-1:] * (ROWS_PER_QUERY - len(chunk))
        (result,) = await fetch(sql, (0, 0, ballot_max, expired_before_ms, *chunk, *padding))
        ballots |= _ballots_of_intact_rows(result)
    return ballots


async def find_dead_fenced(
    fetch: Fetch, hashes: tuple[int, int], version_max: int, expired_before_ms: int, limit: int
) -> list[DeadRow]:
    """Return the result of StorageEngine.dead_fenced, as far as the records table has it. Raises StorageError."""
    return [
        DeadRow(row[0], state.promised, state.record, row[SIZE] or 0)
        for row in await fetch(DEAD_FENCED, (*hashes, version_max, expired_before_ms, limit))
        if isinstance(state := state_of(row), ReplicaState) and state.record and hash_of(row[0]) in range(*hashes)
    ]


def _ballots_of_intact_rows(result: SqlRow) -> dict[bytes, int]:
    """Decode the concatenated headers to the ballot of each key. Omit the rows whose header or hash is corrupt."""
    if result[0] is None:
        return {}
    keys = list(map(bytes.fromhex, result[0].split(",")))
    types = list(map(bytes.fromhex, result[1].split(",")))
    sizes, hashes, checksums, promises, ballots, versions, weak, expiries, value_checksums = map(numbers_of, result[2:])
    computed = header_checksums(keys, promises, ballots, versions, weak, types, expiries, None, value_checksums, sizes)
    rows = zip(keys, ballots, checksums, computed, hashes, hashes_of(keys), strict=True)
    return {key: ballot for key, ballot, stored, actual, stored_hash, key_hash in rows
            if stored == actual and stored_hash == key_hash}  # fmt: skip
