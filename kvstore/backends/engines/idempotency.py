"""Idempotency records on an engine, which make a write safe to retry.

A write commits its record atomically with its data, on the condition that the record does not exist yet. At most one
attempt of the write can therefore be applied, however late the other attempts arrive. The record says which attempt was
applied.

Once an attempt may have been applied, all later attempts attach the record to the same lease. When that lease ends, the
record is deleted, but no attempt can commit any more either. A generated key names the lease, so this also holds for a
retry in another call.
"""

import secrets
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from kvstore.api.failures.retry_advice import RETRY_ONLY_IF_HARMLESS
from kvstore.api.idempotency import generated_keys
from kvstore.api.idempotency.fingerprints import fingerprint, require_same
from kvstore.backends import local_ops
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Cell, Write
from kvstore.backends.engines.leases import LeaseCache
from kvstore.errors import NotAllowed, OutcomeUnknown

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


def _record_key(idempotency_key: str) -> bytes:
    return layout.IDEMPOTENCY + layout.digest(idempotency_key.encode()).encode()


class IdempotencyRecord:
    """The stored result of one write, kept under its idempotency key so that a retry is not applied twice."""

    def __init__(
        self, idempotency_key: str | None = None, request: bytes = _BATCH_CHUNK, *, is_generated: bool = False
    ) -> None:
        """Prepare the idempotency record for a write, without storing it yet.

        Without an `idempotency_key`, no later call can request the results, so they are kept only in memory.
        With `is_generated`, choose_lease() generates a key.
        """
        self.idempotency_key = idempotency_key
        self.key = _record_key(idempotency_key or secrets.token_hex())
        """The record's key in the engine. It changes in locate(), and with a generated key also in choose_lease()."""
        self._is_located = False
        self.has_caller_key = idempotency_key is not None
        self._is_generated = is_generated
        self._lease = generated_keys.lease_of(idempotency_key) if idempotency_key else 0
        self._is_repeat = bool(self._lease)
        self._request = request
        self._attempt_results: list[list[Any]] = []

    async def locate(self, call: EngineCall) -> None:
        """Move the key to the user's own records, unless an attempt without a user has stored a shared record."""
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

    async def choose_lease(self, call: EngineCall, leases: LeaseCache) -> int:
        """Return the lease of the record for the next attempt."""
        if not self._is_in_doubt(call):
            self._lease = await leases.for_idempotency_record(call)
            if self._is_generated:
                self.idempotency_key = generated_keys.leased_key(self._lease)
                self.key = (await call.tenant()).own(_record_key(self.idempotency_key))
        return self._lease

    async def require_lease(self, call: EngineCall) -> None:
        """Raise OutcomeUnknown if an attempt may have been applied, and its record would have been deleted by now."""
        if self._is_in_doubt(call) and not await call.retry(call.engine.renew, self._lease):
            raise OutcomeUnknown(
                f"Outcome unknown: {call.name} no longer has the result of the first attempt, so the write may or may "
                f"not have been applied. It was not applied again. {RETRY_ONLY_IF_HARMLESS}",
                forgotten=True,
                idempotency_key=self.idempotency_key if self._is_generated or self._is_repeat else None,
            )

    def _is_in_doubt(self, call: EngineCall) -> bool:
        return self._is_repeat or (call.is_outcome_unknown and bool(self._lease))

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
