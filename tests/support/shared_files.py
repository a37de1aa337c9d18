"""Helpers that write and read single keys in a SharedFile, the SQLite file behind `kvstore.open`."""

from collections.abc import Callable

from kvstore.storage.record import Record
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.transaction import WriteTransaction

NOW_MS = 1_800_000_000_000


def putting(
    key: bytes, value: bytes | None, now_ms: int = NOW_MS, fences: dict[str, int] | None = None
) -> Callable[[WriteTransaction], int]:
    """Return a function for `SharedFile.write` that stores the value, or deletes the key if the value is None."""

    def work(transaction: WriteTransaction) -> int:
        version = transaction.next_version(now_ms)
        transaction.put(key, Record(version, version, False, value, "text/plain", 0, fences))
        return version

    return work


def value_at(file: SharedFile, key: bytes) -> bytes | None:
    """Return the value of a key in the shared file, or None if the key does not exist."""
    record = file.read(lambda transaction: transaction.entry(key))
    return None if record is None else record.value
