"""The SQL that reads one piece of a key range, and the decoding and verification of its result.

A piece is read by a single aggregate query, for two reasons. Its digest and its rows then come from the same state of
the database. And the result is one row of concatenated columns, whereas fetching a row for each key would make the
reading thread compete with the event loop for the GIL once for each key.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import cache, lru_cache
from itertools import accumulate
from typing import Any, NamedTuple
from zlib import crc32

import msgspec

from kvstore.storage.ballot import BALLOT_MAX
from kvstore.storage.engine import StorageError
from kvstore.storage.keyspace import HASH_BITS
from kvstore.storage.live_row import LiveRow
from kvstore.storage.ranges import DIGEST_PRIMES, UNLIMITED, KeyRange, RangeBlock, RangeQuery, key_of
from kvstore.storage.record import INTENT_TYPE
from kvstore.storage.sqlite.integrity import header_checksums
from kvstore.storage.sqlite.rows import SqlRow, format_key

Fetch = Callable[[str, tuple[Any, ...]], Awaitable[list[SqlRow]]]
"""Runs a query with positional parameters and returns all its rows. Raises StorageError."""

_DEAD = 0
_LIVE = 1
_UNDECIDED = 2
_SEPARATOR = b"\xff"
"""The byte between concatenated keys or content types. Both are UTF-8, which never contains it."""
_IN_RANGE = "FROM records WHERE key >= ?1 AND key < ?2"
_IS_COMPARED = (
    f"(ballot > ?6 OR ballot AND NOT ({{is_dead}} AND "
    f"ballot <= CAST(substr(?8, 1 + 19 * ((place * ?7) >> {HASH_BITS}), 19) AS INTEGER)))"
)
"""The SQL condition for a row that has a record, unless that is dead and at or below its partition's GC watermark.

?6 is the highest watermark, ?7 the number of partitions, and ?8 the watermarks of all partitions with 19 digits each.
"""
_HEADER_NUMBERS = ("promised", "ballot", "origin", "weak", "expires_at_ms", "value_checksum", "checksum")
_decode_numbers = msgspec.json.Decoder(list[int]).decode


class Piece(NamedTuple):
    """The result of reading all rows of a key range."""

    block: RangeBlock
    first_key: bytes | None
    """The lowest key that has a row, or None if the piece has no rows."""
    last_key: bytes | None
    first_expiry_ms: int
    """The earliest expiry time of a live value, after which the summary is out of date."""
    last_expiry_ms: int
    """The latest expiry time of a value that counts as dead, or 0 if there is none."""
    oldest_dead: int
    """A lower bound for the ballots of the dead rows. A GC watermark that reaches it can change the digest."""

    @property
    def is_dead(self) -> bool:
        """True if the piece has neither live nor undecided records."""
        return not any(live or undecided for _, _, live, undecided in self.block.summaries.values())


async def key_at(fetch: Fetch, keys: KeyRange, offset: int) -> bytes | None:
    """Return the key of the row at position `offset` in the range, or None. This reads only the index of keys."""
    rows = await fetch(f"SELECT key {_IN_RANGE} {_order(keys)} LIMIT 1 OFFSET ?3", (keys.start, keys.end, offset))
    return _checked_key(rows[0][0], keys) if rows else None


class Fit(NamedTuple):
    """The records of a key range that are not dead, as far as they fit into a block."""

    first: bytes | None
    """The key of the first of these records, or None if there is none."""
    last: bytes | None
    """The key at which the block reaches a limit, or None if the range does not reach one."""
    records: int
    value_bytes: int


async def fit_to_limits(fetch: Fetch, keys: KeyRange, query: RangeQuery) -> Fit:
    """Find the records in `keys` that are not dead, up to the query's `limit` and `bytes_max`."""
    not_dead = f"{_IN_RANGE} AND NOT {_conditions(query.wants_fenced_keys)[1]} {_order(keys)} LIMIT ?5"
    sql = (
        f"SELECT count(*), {_joined('key')}, group_concat(size) "
        f"FROM (SELECT key, ifnull(length(value), 0) AS size {not_dead})"
    )
    parameters = (keys.start, keys.end, query.dead_until_ms, query.live_after_ms, query.limit)
    ((count, joined_keys, joined_sizes),) = await fetch(sql, parameters)
    sizes = _numbers(joined_sizes)
    total = sum(sizes)
    is_full = count == query.limit
    if 0 < query.bytes_max <= total:
        count, total = next(end for end in enumerate(accumulate(sizes), 1) if end[1] >= query.bytes_max)
        is_full = True
    if not count:
        return Fit(None, None, 0, 0)
    found = _bytes(joined_keys).split(_SEPARATOR)
    return Fit(_checked_key(found[0], keys), _checked_key(found[count - 1], keys) if is_full else None, count, total)


async def read_piece(fetch: Fetch, keys: KeyRange, query: RangeQuery) -> Piece:
    """Read all rows in `keys` as the query describes, ignoring its limits. Raises StorageError for a corrupt row."""
    piece = None if query.wants_rows else await read_plain_piece(fetch, keys, query)
    if piece is None:
        piece = _piece_of(await fetch(_piece_sql(*_shape_of(query)), _parameters(keys, query)), keys, query)
    return piece


async def read_plain_piece(fetch: Fetch, keys: KeyRange, query: RangeQuery) -> Piece | None:
    """Read a piece with a query that is twice as fast as the general one, but works only for the usual rows.

    Return None if a row is undecided, if a value could take the block to its `bytes_max`, or if the query wants rows
    and a row is not live.
    """
    if query.wants_ballots:
        return None
    groups = await fetch(_plain_piece_sql(*_shape_of(query)), _parameters(keys, query))
    if any(scanned != live + dead for dead, _, scanned, _, _, _, _, live, *_ in groups):
        return None
    return _piece_of([group[1:] for group in groups], keys, query)


def _parameters(keys: KeyRange, query: RangeQuery) -> tuple[Any, ...]:
    """Return the parameters ?1 to ?8 of a piece's query. _IS_COMPARED explains the last three."""
    size_limit = query.bytes_max // query.limit if query.bytes_max else 1
    watermarks = query.watermarks
    times = query.dead_until_ms, query.live_after_ms
    return keys.start, keys.end, *times, size_limit, max(watermarks, default=0), len(watermarks), _as_digits(watermarks)


@lru_cache(4)
def _as_digits(ballots: tuple[int, ...]) -> bytes:
    return b"".join(b"%019d" % ballot for ballot in ballots)


def _shape_of(query: RangeQuery) -> tuple[int, bool, bool, bool, bool]:
    """Return the fields of a query that its SQL depends on."""
    return query.slices, query.wants_fenced_keys, query.wants_ballots, query.wants_rows, query.bytes_max > 0


def _piece_of(groups: Sequence[SqlRow], keys: KeyRange, query: RangeQuery) -> Piece:
    """Decode the result of a piece's query, which has one row for each slice of the key hash."""
    block = RangeBlock()
    bounds: list[bytes] = []
    first_expiry_ms = UNLIMITED
    last_expiry_ms = 0
    oldest_dead = BALLOT_MAX
    try:
        for number, scanned, low, high, first, second, live, expiry_ms, expired_ms, dead_ballot, *columns in groups:
            if not scanned:
                continue
            bounds += (_checked_key(low, keys), _checked_key(high, keys))
            undecided = _by_key(*columns[:2])
            block.add_summary(number, (first or 0, second or 0, live, len(undecided)))
            block.undecided.update(undecided)
            block.scanned += scanned
            last_expiry_ms = max(last_expiry_ms, expired_ms or 0)
            oldest_dead = min(oldest_dead, dead_ballot or BALLOT_MAX)
            first_expiry_ms = min(first_expiry_ms, expiry_ms or UNLIMITED)
            block.ballots.update(_by_key(*columns[2:4]))
            if query.wants_rows and live:
                block.rows += _verified_rows(columns[4:])
    except (ValueError, TypeError, struct.error, msgspec.DecodeError) as error:
        raise _corrupt_range(keys) from error
    block.rows.sort(key=key_of, reverse=keys.reverse)  # SQLite does not promise the order of an aggregate's input.
    return Piece(
        block, min(bounds, default=None), max(bounds, default=None), first_expiry_ms, last_expiry_ms, oldest_dead
    )


def _conditions(wants_fenced_keys: bool) -> tuple[str, str]:
    """Return the SQL conditions for a live row and for a dead row. Neither loads the value.

    The checksum of a dead row is not verified. A row whose columns contradict each other is therefore undecided, and
    the read of its key finds the corruption.
    """
    unfenced = " AND fences IS NULL" if wants_fenced_keys else ""
    has_value = f"typeof(value) = 'blob' AND content_type <> x'{INTENT_TYPE.encode().hex()}'"
    is_tombstone = "value_checksum = 0 AND typeof(value) = 'null'"
    return (
        f"({has_value} AND (expires_at_ms = 0 OR expires_at_ms > ?4){unfenced})",
        f"(({is_tombstone} OR expires_at_ms BETWEEN 1 AND ?3 AND {has_value}){unfenced})",
    )


def _summary_columns(slices: int, compared: str) -> list[str]:
    return [
        "0 AS slice" if slices == 1 else f"(place * {slices}) >> {HASH_BITS} AS slice",
        f"count(*), (SELECT min(key) {_IN_RANGE}), (SELECT max(key) {_IN_RANGE})",
        *(
            f"sum(ballot % {inner} * (place + 1) % {outer} * (place + 1) % {inner}) {compared}"
            for inner, outer in DIGEST_PRIMES
        ),
    ]


def _row_columns(size: str, condition: str, fenced: str) -> list[str]:
    """Return the columns that _verified_rows() decodes, apart from the values. The last two arguments are filters."""
    numbers = [f"group_concat({column}) {condition}" for column in (*_HEADER_NUMBERS, size)]
    fences = [_joined("key", fenced), f"group_concat(hex(fences)) {fenced}"]
    return [_joined("key", condition), _joined("content_type", condition), *numbers, *fences]


@cache
def _plain_piece_sql(slices: int, wants_fenced_keys: bool, _: bool, wants_rows: bool, wants_values: bool) -> str:
    """Return a query with the number of dead rows, followed by the columns of _piece_sql()."""
    is_live, is_dead = _conditions(wants_fenced_keys)
    results = [
        "0" if wants_rows else f"count(*) FILTER (WHERE {is_dead})",
        *_summary_columns(slices, f"FILTER (WHERE {_IS_COMPARED.format(is_dead=is_dead)})"),
        f"count(*) FILTER (WHERE {is_live} AND {'length(value) < ?5' if wants_values else '?5'})",
        "min(expires_at_ms) FILTER (WHERE expires_at_ms AND expires_at_ms > ?4)",
        "max(expires_at_ms) FILTER (WHERE expires_at_ms AND expires_at_ms <= ?3)",
        "min(ballot) FILTER (WHERE (value_checksum = 0 OR expires_at_ms BETWEEN 1 AND ?3) AND ballot)",
        "NULL, NULL, NULL, NULL",
    ]
    if wants_rows:
        results += _row_columns("length(value)", "", "FILTER (WHERE fences IS NOT NULL)")
        results += [_joined("value", "FILTER (WHERE length(value) < ?5)", separator=b"")] if wants_values else []
    return f"SELECT {', '.join(results)} {_IN_RANGE} {'' if slices == 1 else 'GROUP BY slice'}"


@cache
def _piece_sql(slices: int, wants_fenced_keys: bool, wants_ballots: bool, wants_rows: bool, wants_values: bool) -> str:
    """Return the general query for a piece.

    The LIMIT keeps SQLite from merging the two queries, which would compute a row's class again for each aggregate.
    """
    is_live, is_dead = _conditions(wants_fenced_keys)
    row_class = f"CASE WHEN {is_live} THEN {_LIVE} WHEN {is_dead} THEN {_DEAD} ELSE {_UNDECIDED} END"
    live = f"FILTER (WHERE class = {_LIVE})"
    undecided = f"FILTER (WHERE class = {_UNDECIDED})"
    compared = f"FILTER (WHERE {_IS_COMPARED.format(is_dead=f'class = {_DEAD}')})"
    selected = ["key", "place", "ballot", "expires_at_ms", "length(value) AS size", f"{row_class} AS class"]
    results = [
        *_summary_columns(slices, compared),
        f"count(*) {live}",
        f"min(expires_at_ms) FILTER (WHERE expires_at_ms AND class = {_LIVE})",
        f"max(expires_at_ms) FILTER (WHERE expires_at_ms AND class = {_DEAD})",
        f"min(ballot) FILTER (WHERE ballot AND class = {_DEAD})",
        _joined("key", undecided),
        f"group_concat(ifnull(size, 0)) {undecided}",
    ]
    signed_ballots = f"group_concat(CASE class WHEN {_DEAD} THEN -ballot ELSE ballot END) {compared}"
    results += [_joined("key", compared), signed_ballots] if wants_ballots else ["NULL, NULL"]
    if wants_rows:
        selected += ["promised", "origin", "weak", "value_checksum", "checksum", "content_type", "fences"]
        results += _row_columns("size", live, f"FILTER (WHERE fences IS NOT NULL AND class = {_LIVE})")
        if wants_values:
            selected.append("CASE WHEN expires_at_ms = 0 OR expires_at_ms > ?4 THEN value END AS value")
            results.append(_joined("value", live, separator=b""))
    rows = f"SELECT {', '.join(selected)} {_IN_RANGE} ORDER BY key LIMIT {UNLIMITED}"
    return f"SELECT {', '.join(results)} FROM ({rows}) {'' if slices == 1 else 'GROUP BY slice'}"


def _verified_rows(columns: Sequence[Any]) -> list[LiveRow]:
    """Decode the concatenated columns of live rows, and verify their checksums. Raises StorageError if one is wrong."""
    keys = _bytes(columns[0]).split(_SEPARATOR)
    types = _bytes(columns[1]).split(_SEPARATOR)
    promises, ballots, versions, weak, expiries, value_checksums, checksums, sizes = map(_numbers, columns[2:10])
    fences = None
    if columns[10] is not None:
        fenced_keys = _bytes(columns[10]).split(_SEPARATOR)
        by_key = dict(zip(fenced_keys, map(bytes.fromhex, columns[11].split(",")), strict=True))
        fences = list(map(by_key.get, keys))
    computed = header_checksums(
        keys, promises, ballots, versions, weak, types, expiries, fences, value_checksums, sizes
    )
    _check_equal(keys, computed, checksums, "its header")
    values: Sequence[bytes | None] = [None] * len(keys)
    if len(columns) > 12:
        joined = _bytes(columns[12])
        values = found = [joined[end - size : end] for end, size in zip(accumulate(sizes), sizes, strict=True)]
        _check_equal(keys, list(map(crc32, found)), value_checksums, "its value")
    texts = {content_type: content_type.decode("utf-8", "surrogatepass") for content_type in set(types)}
    return list(map(LiveRow, keys, versions, values, map(texts.__getitem__, types), expiries, sizes))


def _check_equal(keys: list[bytes], computed: list[int], stored: list[int], part: str) -> None:
    if computed != stored:
        key = next(key for key, *pair in zip(keys, computed, stored, strict=True) if pair[0] != pair[1])
        raise StorageError(
            f"Listing failed: the record of key {format_key(key)} is corrupt: {part} does not match its checksum. "
            "Read that key to repair it from its replicas."
        )


def _checked_key(key: object, keys: KeyRange) -> bytes:
    """Return a key that a query found in `keys`. A corrupt index can yield anything, and a scan would never end."""
    if not isinstance(key, bytes) or key not in keys:
        raise _corrupt_range(keys)
    return key


def _corrupt_range(keys: KeyRange) -> StorageError:
    return StorageError(
        f"Listing failed: a record after the key {format_key(keys.start)} is corrupt. The background check for "
        "corruption will find it."
    )


def _order(keys: KeyRange) -> str:
    return "ORDER BY key DESC" if keys.reverse else "ORDER BY key"


def _by_key(joined_keys: bytes | str | None, joined_numbers: str | None) -> dict[bytes, int]:
    if joined_numbers is None:
        return {}
    return dict(zip(_bytes(joined_keys).split(_SEPARATOR), _numbers(joined_numbers), strict=True))


def _numbers(joined: str | None) -> list[int]:
    return _decode_numbers(f"[{joined or ''}]")


def _joined(column: str, condition: str = "", separator: bytes = _SEPARATOR) -> str:
    """Return the SQL that concatenates a BLOB column. _bytes() decodes the result."""
    if concatenates_nul_bytes():
        return f"CAST(group_concat({column}, x'{separator.hex()}') {condition} AS BLOB)"
    return f"group_concat(hex({column}), '{separator.hex()}') {condition}"


def _bytes(joined: bytes | str | None) -> bytes:
    return bytes.fromhex(joined) if isinstance(joined, str) else joined or b""


@cache
def concatenates_nul_bytes() -> bool:
    """Return True if SQLite's group_concat() keeps the bytes after a NUL byte. Older versions of SQLite drop them."""
    with closing(sqlite3.connect(":memory:")) as connection:
        (joined,) = connection.execute("SELECT CAST(group_concat(x'00ff') AS BLOB)").fetchone()
    return bool(joined == b"\0\xff")
