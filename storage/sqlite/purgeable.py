"""The query that finds the rows that tombstone garbage collection may purge, and the verification of its result.

The query returns a single row of concatenated columns. Fetching a row for each key would make the reading thread
compete with the event loop for the GIL once for each key.
"""

from __future__ import annotations

from zlib import crc32

import msgspec

from kvstore.storage.keyspace import hashes_of
from kvstore.storage.sqlite.integrity import ABSENT, pack_header_numbers
from kvstore.storage.sqlite.rows import SqlRow
from kvstore.storage.sqlite.schema import PURGEABLE

_NUMBERS = (
    "place", "checksum", "promised", "ballot", "origin", "weak", "expires_at_ms", "length(key)",
    "length(content_type)", str(ABSENT), f"ifnull(size, {ABSENT})", "value_checksum",
)  # fmt: skip
"""The key's hash and the header checksum, followed by the arguments of pack_header_numbers()."""

SELECT_PURGEABLE = f"""SELECT group_concat(hex(key)), group_concat(' ' || hex(content_type)),
    group_concat(printf('[{",".join(["%d"] * len(_NUMBERS))}]', {", ".join(_NUMBERS)}))
    FROM ({PURGEABLE}) AS due
    WHERE typeof(key) = 'blob' AND id = (SELECT rowid FROM records WHERE key = due.key)"""
"""Takes the parameters of schema.PURGEABLE. It omits a row that the key index lacks, because a delete would miss it.

Each content type starts with a space, because group_concat() in some SQLite versions drops leading empty strings.
"""

_decode_numbers = msgspec.json.Decoder(list[list[int]]).decode


def ballots_of_intact_rows(result: SqlRow) -> dict[bytes, int]:
    """Decode the result of SELECT_PURGEABLE to the ballot of each key. Omit rows with a corrupt header or hash."""
    joined_keys, joined_types, joined_numbers = result
    if joined_keys is None:
        return {}
    keys = list(map(bytes.fromhex, joined_keys.split(",")))
    content_types = map(bytes.fromhex, joined_types.split(","))
    rows = zip(keys, hashes_of(keys), content_types, _decode_numbers(f"[{joined_numbers}]"), strict=True)
    return {
        key: header[1]
        for key, key_hash, content_type, (stored_hash, checksum, *header) in rows
        if stored_hash == key_hash and crc32(pack_header_numbers(*header) + key + content_type) == checksum
    }
