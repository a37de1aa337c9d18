"""Marks: a write commits a key of its own with it, on condition that this is not there yet.

So of all its tries one at most is applied, however late the others arrive, and whoever finds the mark knows which.
"""

from __future__ import annotations

import secrets
from typing import Annotated, Any

import msgspec

from kvstore.api.idempotency import legacy
from kvstore.api.idempotency.fingerprints import Fingerprints, fingerprint
from kvstore.backends import local_ops
from kvstore.backends.engines import layout
from kvstore.backends.engines.engine import Cell, Write

_Hex = Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{2})*$")]


class _StoredRecord(msgspec.Struct, omit_defaults=True):
    attempt: int
    legacy_fingerprint: _Hex = msgspec.field(default="", name="asked")
    """The legacy fingerprint, in hexadecimal."""
    results: list[Any] = []
    fingerprint: _Hex = ""
    """The versioned fingerprint, in hexadecimal. Older releases neither write nor read it."""


_BATCH_CHUNK = Fingerprints(fingerprint("batch-part"), legacy.engine_batch_part())
"""The commits of a batch need no fingerprints of their own, because the mark of the whole batch is checked first."""


class IdempotencyRecord:
    """That of one write."""

    def __init__(
        self, idempotency_key: str | None = None, request: Fingerprints = _BATCH_CHUNK, *, is_generated: bool = False
    ) -> None:
        """Without a key nobody can ask again later, and the results stay in memory. is_new: the key is brand new."""
        self.idempotency_key = idempotency_key
        self.key = layout.IDEMPOTENCY + layout.digest((idempotency_key or secrets.token_hex()).encode()).encode()
        self.has_caller_key = idempotency_key is not None and not is_generated
        self._request = request
        self._attempt_results: list[list[Any]] = []

    def write(self, results: list[Any], lease: int) -> Write:
        """For a try that has these results."""
        stored = _StoredRecord(len(self._attempt_results))
        if self.idempotency_key:
            stored.legacy_fingerprint, stored.fingerprint = self._request.legacy.hex(), self._request.versioned.hex()
            stored.results = [*map(local_ops.pack_result, results)]
        self._attempt_results.append(results)
        return Write(self.key, msgspec.json.encode(stored), lease)

    def results(self, found: Cell) -> list[Any]:
        """Those of the try that was applied. Raises BadRequest where that was another call's."""
        stored = layout.decode(found, _StoredRecord)
        if not self.idempotency_key:
            return self._attempt_results[stored.attempt]
        self._request.require_same(bytes.fromhex(stored.fingerprint), bytes.fromhex(stored.legacy_fingerprint))
        return [*map(local_ops.unpack_result, stored.results)]
