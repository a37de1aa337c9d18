"""The SQL that reads one piece of a key range, and the decoding and verification of its result.

A piece is read by a single aggregate query, for two reasons. Its digest and its rows then come from the same state of
the database. And the result is one row of concatenated columns, whereas fetching a row for each key would make the
reading thread compete with the event loop for the GIL once for each key.
"""

import struct
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, lru_cache
from itertools import accumulate
from typing import Any, NamedTuple

import msgspec

from kvstore.process.redaction import key_for_error
from kvstore.storage.ballot import BALLOT_MAX, NONE
from kvstore.storage.engine import StorageError
from kvstore.storage.keyspace import HASH_BITS
from kvstore.storage.ranges import DIGEST_PRIMES, UNLIMITED, KeyRange, RangeBlock, RangeQuery, key_of
from kvstore.storage.record import INTENT_TYPE
from kvstore.storage.sqlite.ranges.columns import SEPARATOR, bytes_of, concatenated, numbers_by_key, numbers_of
from kvstore.storage.sqlite.ranges.live_rows import row_columns, verified_rows
from kvstore.storage.sqlite.rows import SqlRow

Fetch = Callable[[str, tuple[Any, ...]], Awaitable[list[SqlRow]]]
"""Runs a query with positional parameters and returns all its rows. Raises StorageError."""

HAS_VALUE = f"typeof(value) = 'blob' AND content_type <> x'{INTENT_TYPE.encode().hex()}'"
"""The SQL condition for a row with an ordinary value, which may have expired. It does not load the value."""
IS_TOMBSTONE = "value_checksum = 0 AND typeof(value) = 'null'"
"""The SQL condition for a tombstone, or for a row that has only a Paxos promise."""

_DEAD = 0
_LIVE = 1
_UNDECIDED = 2
_IN_RANGE = "FROM records WHERE key >= ?1 AND key < ?2"
_IS_COMPARED = (
    f"(ballot > ?6 OR ballot AND NOT ({{is_dead}} AND "
    f"ballot <= CAST(substr(?8, 1 + 19 * ((place * ?7) >> {HASH_BITS}), 19) AS INTEGER)))"
)
"""The SQL condition for a row that has a record, unless that is dead and at or below its partition's GC watermark.

?6 is the highest watermark, ?7 the number of partitions, and ?8 the watermarks of all partitions with 19 digits each.
"""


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
    newest: int
    """An upper bound for the ballots of all rows."""

    @property
    def is_dead(self) -> bool:
        """True if the piece has neither live nor undecided records."""
        return not any(live or undecided for _, _, live, undecided in self.block.summaries.values())

    def plus(self, other: Piece) -> Piece:
        """Return the piece that has the rows of both pieces."""
        block = RangeBlock()
        block.extend(self.block)
        block.extend(other.block)
        return Piece(
            block,
            min(filter(None, (self.first_key, other.first_key)), default=None),
            max(filter(None, (self.last_key, other.last_key)), default=None),
            min(self.first_expiry_ms, other.first_expiry_ms),
            max(self.last_expiry_ms, other.last_expiry_ms),
            min(self.oldest_dead, other.oldest_dead),
            max(self.newest, other.newest),
        )


async def key_at(fetch: Fetch, keys: KeyRange, offset: int) -> bytes | None:
    """Return the key of the row at position `offset` in the range, or None. This reads only the index of keys."""
    (key,) = await keys_at(fetch, keys, [offset])
    return key


async def keys_at(fetch: Fetch, keys: KeyRange, offsets: Sequence[int]) -> list[bytes | None]:
    """Return key_at() for each of a few offsets, with a single query."""
    selects = (f"(SELECT key {_IN_RANGE} {_order(keys)} LIMIT 1 OFFSET ?{3 + at})" for at in range(len(offsets)))
    (found,) = await fetch(f"SELECT {', '.join(selects)}", (keys.start, keys.end, *offsets))
    return [None if key is None else _checked_key(key, keys) for key in found]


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
        f"SELECT count(*), {concatenated('key')}, group_concat(size) "
        f"FROM (SELECT key, ifnull(length(value), 0) AS size {not_dead})"
    )
    parameters = (keys.start, keys.end, query.dead_until_ms, query.live_after_ms, query.limit)
    ((count, joined_keys, joined_sizes),) = await fetch(sql, parameters)
    sizes = numbers_of(joined_sizes)
    total = sum(sizes)
    is_full = count == query.limit
    if 0 < query.bytes_max <= total:
        count, total = next(end for end in enumerate(accumulate(sizes), 1) if end[1] >= query.bytes_max)
        is_full = True
    if not count:
        return Fit(None, None, 0, 0)
    found = bytes_of(joined_keys).split(SEPARATOR)
    return Fit(_checked_key(found[0], keys), _checked_key(found[count - 1], keys) if is_full else None, count, total)


async def read_piece(fetch: Fetch, keys: KeyRange, query: RangeQuery) -> Piece:
    """Read all rows in `keys` as the query describes, ignoring its limits. Raises StorageError for a corrupt row."""
    piece = None if query.wants_rows else await read_plain_piece(fetch, keys, query)
    if piece is None:
        piece = _piece_of(await fetch(_piece_sql(*_shape_of(query)), _parameters(keys, query)), keys, query)
    return piece


async def read_plain_piece(fetch: Fetch, keys: KeyRange, query: RangeQuery) -> Piece | None:
    """Read a piece with a query that is twice as fast as the general one, but works only for the usual rows.

    The piece has no rows. Return None if a row is undecided, or if a value could take the block to its `bytes_max`.
    """
    if query.wants_ballots:
        return None
    groups = await fetch(_plain_piece_sql(*_shape_of(query)), _parameters(keys, query))
    if any(scanned != live + dead for dead, _, scanned, _, _, _, _, live, *_ in groups):
        return None
    return _piece_of([group[1:] for group in groups], keys, query)


async def read_live_piece(fetch: Fetch, keys: KeyRange, query: RangeQuery) -> Piece | None:
    """Read all rows in `keys` with the fastest query, which works only if every row is live.

    Return None if a row is not live, or if a value could take the block to its `bytes_max`. The query does not read
    `first_expiry_ms`, so the piece may be cached only if no row has a TTL. Raises StorageError for a corrupt row.
    """
    groups = await fetch(_live_block_sql(*_shape_of(query)), _parameters(keys, query)[:5])
    if any(scanned != live for _, scanned, _, _, _, _, live, *_ in groups):
        return None
    return _piece_of(groups, keys, query)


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
    newest = NONE
    try:
        for number, scanned, low, high, first, second, live, expiry_ms, expired_ms, *others in groups:
            dead_ballot, highest_ballot, *columns = others
            if not scanned:
                continue
            bounds += (_checked_key(low, keys), _checked_key(high, keys))
            undecided = numbers_by_key(*columns[:2])
            block.add_summary(number, (first or 0, second or 0, live, len(undecided)))
            block.undecided.update(undecided)
            block.scanned += scanned
            last_expiry_ms = max(last_expiry_ms, expired_ms or 0)
            oldest_dead = min(oldest_dead, dead_ballot or BALLOT_MAX)
            newest = max(newest, BALLOT_MAX if highest_ballot is None else highest_ballot)
            first_expiry_ms = min(first_expiry_ms, expiry_ms or UNLIMITED)
            block.ballots.update(numbers_by_key(*columns[2:4]))
            if query.wants_rows and live:
                block.rows += verified_rows(columns[4:])
    except (ValueError, TypeError, struct.error, msgspec.DecodeError) as error:
        raise _corrupt_range(keys) from error
    block.rows.sort(key=key_of, reverse=keys.reverse)  # SQLite does not promise the order of an aggregate's input.
    first_key = min(bounds, default=None)
    last_key = max(bounds, default=None)
    return Piece(block, first_key, last_key, first_expiry_ms, last_expiry_ms, oldest_dead, newest)


def _conditions(wants_fenced_keys: bool) -> tuple[str, str]:
    """Return the SQL conditions for a live row and for a dead row. Neither loads the value.

    The checksum of a dead row is not verified. A row whose columns contradict each other is therefore undecided, and
    the read of its key finds the corruption.
    """
    unfenced = " AND fences IS NULL" if wants_fenced_keys else ""
    return (
        f"({HAS_VALUE} AND (expires_at_ms = 0 OR expires_at_ms > ?4){unfenced})",
        f"(({IS_TOMBSTONE} OR expires_at_ms BETWEEN 1 AND ?3 AND {HAS_VALUE}){unfenced})",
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


@cache
def _plain_piece_sql(slices: int, wants_fenced_keys: bool, _ballots: bool, _rows: bool, wants_values: bool) -> str:
    """Return a query with the number of dead rows, followed by the columns of _piece_sql()."""
    is_live, is_dead = _conditions(wants_fenced_keys)
    results = [
        f"count(*) FILTER (WHERE {is_dead})",
        *_summary_columns(slices, f"FILTER (WHERE {_IS_COMPARED.format(is_dead=is_dead)})"),
        f"count(*) FILTER (WHERE {is_live} AND {'length(value) < ?5' if wants_values else '?5'})",
        "min(expires_at_ms) FILTER (WHERE expires_at_ms AND expires_at_ms > ?4)",
        "max(expires_at_ms) FILTER (WHERE expires_at_ms AND expires_at_ms <= ?3)",
        "min(ballot) FILTER (WHERE (value_checksum = 0 OR expires_at_ms BETWEEN 1 AND ?3) AND ballot)",
        "max(ballot)",
        "NULL, NULL, NULL, NULL",
    ]
    return f"SELECT {', '.join(results)} {_IN_RANGE} {'' if slices == 1 else 'GROUP BY slice'}"


@cache
def _live_block_sql(
    slices: int, wants_fenced_keys: bool, wants_ballots: bool, wants_rows: bool, wants_values: bool
) -> str:
    """Return a query with the columns of _piece_sql(), which are correct only if it counts every row as live."""
    is_small = "length(value) < ?5" if wants_values else "?5"
    results = [
        *_summary_columns(slices, ""),
        f"count(*) FILTER (WHERE {_conditions(wants_fenced_keys)[0]} AND {is_small})",
        "NULL, NULL, NULL, NULL, NULL, NULL",
        f"{concatenated('key')}, group_concat(ballot)" if wants_ballots else "NULL, NULL",
    ]
    if wants_rows:
        results += row_columns("length(value)", "", "FILTER (WHERE fences IS NOT NULL)")
        results += [concatenated("value", f"FILTER (WHERE {is_small})", separator=b"")] if wants_values else []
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
        "max(ballot)",
        concatenated("key", undecided),
        f"group_concat(ifnull(size, 0)) {undecided}",
    ]
    signed_ballots = f"group_concat(CASE class WHEN {_DEAD} THEN -ballot ELSE ballot END) {compared}"
    results += [concatenated("key", compared), signed_ballots] if wants_ballots else ["NULL, NULL"]
    if wants_rows:
        selected += ["promised", "origin", "weak", "value_checksum", "checksum", "content_type", "fences"]
        results += row_columns("size", live, f"FILTER (WHERE fences IS NOT NULL AND class = {_LIVE})")
        if wants_values:
            selected.append("CASE WHEN expires_at_ms = 0 OR expires_at_ms > ?4 THEN value END AS value")
            results.append(concatenated("value", live, separator=b""))
    rows = f"SELECT {', '.join(selected)} {_IN_RANGE} ORDER BY key LIMIT {UNLIMITED}"
    return f"SELECT {', '.join(results)} FROM ({rows}) {'' if slices == 1 else 'GROUP BY slice'}"


def _checked_key(key: object, keys: KeyRange) -> bytes:
    """Return a key that a query found in `keys`. A corrupt index can yield anything, and a scan would never end."""
    if not isinstance(key, bytes) or key not in keys:
        raise _corrupt_range(keys)
    return key


def _corrupt_range(keys: KeyRange) -> StorageError:
    return StorageError(
        f"Listing failed: a record after the key {key_for_error(keys.start)} is corrupt. The background check for "
        "corruption will find it."
    )


def _order(keys: KeyRange) -> str:
    return "ORDER BY key DESC" if keys.reverse else "ORDER BY key"
