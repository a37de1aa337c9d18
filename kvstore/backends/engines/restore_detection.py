"""Detects that an engine was restored from a snapshot while a watch was disconnected.

A restored engine uses the revisions after its snapshot a second time, so a revision alone does not identify a state. A
watch therefore keeps a fingerprint of its prefix: a hash of every key with its revision, and of the values that the
newest revision wrote. Each change updates the fingerprint in constant time and memory. Before the watch continues from
a revision, it reads the prefix at that revision and compares the two fingerprints.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import NamedTuple

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Cell, Change, Compacted, optional_member


class PrefixFingerprint(NamedTuple):
    """A checksum of all keys under a watched prefix at one revision, used to detect a restore from a snapshot.

    The checksum is the XOR of one hash per key, so each change updates it in constant time.
    """

    revision: int
    keys_hash: int = 0
    values_hash: int = 0

    @property
    def digest(self) -> str:
        """The hash of the keys and the hash of the values, combined into 16 hexadecimal digits."""
        return f"{self.keys_hash ^ self.values_hash:016x}"

    def after(self, revision: int, changes: Iterable[Change]) -> PrefixFingerprint:
        """Return the checksum of the watched keys after one revision's changes.

        A revision that the checksum already includes is ignored.
        """
        if revision <= self.revision:
            return self
        keys_hash = self.keys_hash
        values_hash = 0
        for key, value, _, before in changes:
            if before is not None:
                keys_hash ^= _key_hash(key, before.revision)
            if value is not None:
                keys_hash ^= _key_hash(key, revision)
                values_hash ^= _value_hash(key, value)
        return PrefixFingerprint(revision, keys_hash, values_hash)


async def read_fingerprint(call: EngineCall, prefix: bytes, revision: int) -> PrefixFingerprint:
    """Compute the checksum of the keys with a prefix at a given revision. Raise Compacted if the revision is gone.

    Each scan gets the call's full timeout.
    """
    scan = call.engine.scan
    keys_hash = values_hash = 0
    for low, high in layout.unreserved_ranges(*layout.key_range(prefix)):
        start: bytes | None = low
        while start is not None and start < high:
            call.reset_deadline()
            found = await call.retry_at_revision(scan, start, high, LIST_LIMIT_MAX, at=revision, with_values=False)
            cells = [cell for cell in found.cells if layout.is_visible(cell.key)]
            start = found.next
            for cell in cells:
                keys_hash ^= _key_hash(cell.key, cell.revision)
            if newest := [cell.key for cell in cells if cell.revision == revision]:
                for cell in (await call.retry_at_revision(call.engine.read, newest, at=revision)).cells:
                    values_hash ^= _value_hash(cell.key, cell.value)
    return PrefixFingerprint(revision, keys_hash, values_hash)


async def with_previous_values(call: EngineCall, changes: list[Change]) -> list[Change]:
    """Fill in `Change.before`, which the fingerprint needs, if the engine may have left it out.

    `changes` must have every change to its keys since its first revision.
    """
    keys = list({change.key for change in changes if change.before is None})
    is_complete = not keys or optional_member(call.engine, lambda engine: engine.reports_previous_values)
    if is_complete or changes[0].revision == 1:
        return changes
    try:
        found = await call.retry_at_revision(call.engine.read, keys, at=changes[0].revision - 1)
    except Compacted:  # The fingerprint may now be wrong, which only makes the watch list its keys when it resumes.
        return changes
    cells: dict[bytes, Cell | None] = {cell.key: cell for cell in found.cells}
    completed = []
    for change in changes:
        completed.append(change._replace(before=change.before or cells.get(change.key)))
        cells[change.key] = None if change.value is None else Cell(change.key, change.value, change.revision)
    return completed


def _key_hash(key: bytes, revision: int) -> int:
    return int.from_bytes(blake2b(b"%b\0%d" % (key, revision), digest_size=8, person=b"key").digest())


def _value_hash(key: bytes, value: bytes) -> int:
    return int.from_bytes(blake2b(key + b"\0" + value, digest_size=8, person=b"value").digest())
