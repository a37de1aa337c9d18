"""Idempotency records in a shared SQLite file, which make a write safe to retry for ten minutes.

A write stores its results in the same transaction as its data, and a retry returns the stored results. The records are
internal rows that listings do not show.

Each record has two rows. The first has the results, and the second has the request's fingerprint. The metadata of both
is a copy of the fingerprint, or an obsolete hash (see api/idempotency/fingerprints.py). Each row has an index row whose
name contains the expiry time.
"""

from base64 import b64decode
from collections.abc import Callable
from hashlib import blake2b
from typing import Any

import msgspec

from kvstore.api.idempotency.fingerprints import require_same
from kvstore.backends import local_ops
from kvstore.backends.file.entries import SWEEP_MAX
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

Work = Callable[[WriteTransaction, int], list[Any]]
"""A function that takes a write transaction and the Unix time in milliseconds, and returns results or errors."""
_DIGEST_BYTES = 16
_RECORD_PREFIX = REGISTER_PREFIX + b"answer/"
_RECORDS_END = REGISTER_PREFIX + b"answer0"
_SCAN_ROWS = 1_000
_SCAN_BYTES = 4 << 20
_EXPIRY_PREFIX = REGISTER_PREFIX + b"answer-until/"


def run_once(idempotency_key: str, request: bytes, work: Work, file: WriteTransaction, now_ms: int) -> list[Any]:
    """Run `work` and record its results, or return the recorded results if the idempotency key was used before.

    Also delete a few expired records. Raise KvstoreError if the key was used for a different request.
    """
    delete_expired(file, now_ms, SWEEP_MAX)
    if (results := recorded_results(idempotency_key, request, file)) is not None:
        return results
    results = work(file, now_ms)
    contents = msgspec.json.encode([*map(local_ops.pack_result, results)]), request
    for name, content in zip(_register_names(idempotency_key), contents, strict=True):
        file.put_register(_RECORD_PREFIX + name, RegisterRow(content, request))
        file.put_register(_expiry_key(now_ms + OUTCOME_RETENTION_MS) + name, RegisterRow())
    return results


def delete_expired(file: WriteTransaction, now_ms: int, limit: int) -> None:
    for expiry_key in file.register_keys(_EXPIRY_PREFIX, _expiry_key(now_ms), limit):
        file.drop_register(expiry_key)
        file.drop_register(_RECORD_PREFIX + expiry_key[-_DIGEST_BYTES:])


def erase_values(file: WriteTransaction, is_erased: Callable[[bytes, bytes], bool]) -> None:
    """Put an error in the place of each recorded value for which `is_erased(key, value)` holds."""

    def checked(stored: Any) -> object:
        is_value = isinstance(stored, dict) and "value" in stored
        if is_value and is_erased(stored["key"].encode(), b64decode(stored["value"])):
            return local_ops.pack_erased(stored["key"])
        return stored

    first: bytes | None = _RECORD_PREFIX
    while first is not None:
        rows, first = file.intact_registers(first, _RECORDS_END, _SCAN_ROWS, _SCAN_BYTES)
        for name, row in rows:
            if row.value and row.value.startswith(b"[") and b'"value":' in row.value:  # The other rows hold hashes.
                stored = msgspec.json.decode(row.value)
                if (kept := [*map(checked, stored)]) != stored:
                    file.put_register(name, RegisterRow(msgspec.json.encode(kept), row.metadata))


def recorded_results(idempotency_key: str, request: bytes, file: ReadTransaction) -> list[Any] | None:
    """Return the results recorded under an idempotency key, or None if there is no record.

    Raise KvstoreError if the key was used for a different request.
    """
    results, fingerprint = (file.register(_RECORD_PREFIX + name) for name in _register_names(idempotency_key))
    if results.value is None:
        return None
    # The two entries may be deleted at different times, so the second can be left from an earlier use of the key.
    stored = fingerprint.value if fingerprint.metadata == results.metadata else results.metadata
    require_same(request, stored or b"")
    return [*map(local_ops.unpack_result, msgspec.json.decode(results.value))]


def _register_names(idempotency_key: str) -> tuple[bytes, bytes]:
    return _digest(idempotency_key), _digest(f"{idempotency_key}\0fingerprint")


def _expiry_key(unix_ms: int) -> bytes:
    return _EXPIRY_PREFIX + b"%020d" % unix_ms


def _digest(text: str) -> bytes:
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).digest()
