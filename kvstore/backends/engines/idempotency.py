"""Idempotency records on an engine, which make a write safe to retry.

A write commits its record atomically with its data, on the condition that the record does not exist yet. At most one
attempt of the write can therefore be applied, however late the other attempts arrive. The record says which attempt was
applied.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from kvstore.api.idempotency.fingerprints import fingerprint, require_same
from kvstore.backends import local_ops
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Cell, Write
from kvstore.errors import NotAllowed

_Hex = Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{2})*$")]


class _StoredRecord(msgspec.Struct, omit_defaults=True):
    """The JSON form of an idempotency record in the engine."""

    attempt: int
    fingerprint_copy: _Hex = msgspec.field(default="", name="asked")
    """A copy of `fingerprint`, or an obsolete hash (see api/idempotency/fingerprints.py)."""
    results: list[Any] = []
    fingerprint: _Hex = ""
    """The request's fingerprint in hexadecimal, which detects a reused key. It is empty in a record of 0.1.0."""


_BATCH_CHUNK = fingerprint("batch-part")
"""The placeholder request hash in the idempotency records of the individual commits of a batch.

A constant is enough, because the hash of the whole batch is checked before any of its commits.
"""


class IdempotencyRecord:
    """The stored result of one write, kept under its idempotency key so that a retry is not applied twice."""

    def __init__(
        self, idempotency_key: str | None = None, request: bytes = _BATCH_CHUNK, *, is_generated: bool = False
    ) -> None:
        """Prepare the idempotency record for a write, without storing it yet.

        Without an `idempotency_key`, no later call can request the results, so they are kept only in memory.
        `is_generated` is True if the client has just generated the key, so that no earlier record can exist.
        """
        self.idempotency_key = idempotency_key
        self.key = layout.IDEMPOTENCY + layout.digest((idempotency_key or secrets.token_hex()).encode()).encode()
        """The record's key in the engine. It is final after locate()."""
        self._is_located = False
        self.has_caller_key = idempotency_key is not None and not is_generated
        self._request = request
        self._attempt_results: list[list[Any]] = []

    async def locate(self, call: EngineCall) -> None:
        """Move the key to the user's own records, unless a client of 0.6.0 has stored it among the shared ones."""
        if self._is_located:
            return
        tenant = await call.tenant()
        shared = None
        if self.has_caller_key and tenant.user and tenant.reads_all(layout.IDEMPOTENCY):
            with suppress(NotAllowed):  # The permission has just been revoked.
                shared = await call.read_cell(self.key)
        if shared is None:
            self.key = tenant.own(self.key)
        self._is_located = True

    async def find(self, call: EngineCall) -> Cell | None:
        """Read the stored record, if there is one."""
        await self.locate(call)
        return await call.read_cell(self.key)

    def write(self, results: list[Any], lease: int) -> Write:
        """Return the put that stores this idempotency record, with the given results, in the engine."""
        stored = _StoredRecord(len(self._attempt_results))
        if self.idempotency_key:
            stored.fingerprint = stored.fingerprint_copy = self._request.hex()
            stored.results = [*map(local_ops.pack_result, results)]
        self._attempt_results.append(results)
        return Write(self.key, msgspec.json.encode(stored), lease)

    def results(self, found: Cell) -> list[Any]:
        """Return the results in a stored idempotency record. Raise BadRequest if it belongs to a different request."""
        stored = layout.decode(found, _StoredRecord)
        if not self.idempotency_key:
            return self._attempt_results[stored.attempt]
        require_same(self._request, bytes.fromhex(stored.fingerprint))
        return [*map(local_ops.unpack_result, stored.results)]
