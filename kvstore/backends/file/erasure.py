"""Erases the old values that a file keeps outside the histories: in its change log, idempotency records and journal."""

from contextlib import suppress
from functools import lru_cache

from kvstore.backends.file import idempotency
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.transaction import WriteTransaction


def erase_copies(file: WriteTransaction, prefix: bytes, now_ms: int, *, is_exact: bool) -> None:
    """Erase all but the current value of each key with a prefix, or only of the key `prefix` with `is_exact`."""

    @lru_cache(maxsize=16)
    def current_value(key: bytes) -> bytes | None:
        with suppress(EntryCorrupt):
            if (record := file.entry(key)) is not None and not record.is_expired(now_ms):
                return record.value
        return None

    def is_erased(key: bytes, value: bytes) -> bool:
        return (key == prefix if is_exact else key.startswith(prefix)) and value != current_value(key)

    file.changes.erase(prefix, is_erased)
    idempotency.erase_values(file, is_erased)
    file.clear_journal()
