"""The base class of the file and the engine backends, which evaluate operations in the client's own process."""

import secrets
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, cast

from msgspec.structs import replace

from kvstore import values
from kvstore.api.rules import validation
from kvstore.backends import local_ops
from kvstore.backends.local_ops import BatchItem, ValidatedOp
from kvstore.backends.store import BatchResults, CallOptions
from kvstore.backends.version_filter import record_in_session
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.state import LockGrant, LockRequest, token_digest
from kvstore.errors import KvstoreError
from kvstore.scheduling.cleanups import Cleanups

TOKEN_BYTES = 24
"""The number of random bytes in a lock token. 192 bits cannot be guessed."""


class LocalStore(ABC):
    """The part of the Store interface that is the same for a file and for an engine.

    This class validates the arguments of writes, batches, transactions and lock requests. A subclass runs the validated
    operations against its storage, and implements the remaining methods of Store.
    """

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.cleanups = Cleanups()

    async def open(self) -> None:
        """Continue to release the locks that an earlier event loop has left behind."""
        self.cleanups.open()

    async def close(self) -> None:
        """Wait until the cleanup after failed or cancelled lock requests has finished."""
        await self.cleanups.close()

    @abstractmethod
    async def read(self, operation: values.Get, options: CallOptions) -> values.Value | None:
        """Return the value of a key, or None if the key does not exist."""

    async def exists(self, key: str, options: CallOptions) -> bool:
        """Return True if the key has a value."""
        return await self.read(values.Get(key), options) is not None

    async def write(self, operation: values.Put | values.Delete, options: CallOptions) -> values.Written:
        """Put or delete one key. A put with `keep_ttl` depends on the old value, so it runs as a transaction."""
        if isinstance(operation, values.Put) and operation.keep_ttl:
            (written,) = await self.txn([], [operation], options)
        else:
            level = self._consistency_level(options)
            results = await self._run_operation(local_ops.validate_operation(operation, level), level, options)
            (written,) = self._finish(results, options)
        return cast(values.Written, written)

    async def edit(self, operation: values.AtomicUpdate, options: CallOptions) -> Any:
        """Run an atomic operation, and return its result. A weak increment, append or patch is applied at once."""
        level = self._consistency_level(options)
        if level is not Level.STRONG and isinstance(operation, values.PartialUpdate):
            validated = local_ops.validate_operation(operation, level)
            if options.idempotency_key is None:
                return self._finish(await self._run_operation(validated, level, options), options)[0]
            options = replace(options, consistency="strong")
        return (await self.txn([], [operation], options))[0]

    async def txn(
        self, compare: Sequence[values.Compare], steps: Sequence[values.TxnStep], options: CallOptions
    ) -> list[Any]:
        """Apply all operations of a transaction or none of them, and return one result per operation."""
        validation.require_strong("change that depends on the value", self._consistency_level(options), "written")
        results = await self._run_transaction(local_ops.validate_transaction(compare, steps), options)
        return self._finish(results, options)

    async def batch(self, operations: Sequence[values.BatchStep], options: CallOptions) -> BatchResults:
        """Run independent operations, and return the result or the error of each, in order."""
        level = self._consistency_level(options)
        items = local_ops.validate_batch(operations, level)
        results = await self._run_batch(operations, items, level, options)
        record_in_session(options, results)
        return results

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float | None
    ) -> values.LockLease:
        """Acquire a lock with a new random lock token, and wait up to `wait_s` seconds if others hold the lock."""
        token = secrets.token_hex(TOKEN_BYTES)
        ttl_ms = validation.lease_ms(ttl_s * 1000)
        owner = validation.owner("owner", owner)
        request = LockRequest(owner, token_digest(token), ttl_ms, validation.permits(permits))
        name = validation.lock_name(name.encode())
        grant = await self._acquire(name, request, validation.total_wait_s(wait_s), timeout_s)
        return values.LockLease(name, owner, token, grant.fence, ttl_s)

    # -- implemented or overridden by each backend -----------------------------------------------------------------

    @abstractmethod
    def _consistency_level(self, options: CallOptions) -> Level:
        """Return the consistency level of a call. Raise BadRequest if the backend cannot honour `r` or `w`."""

    async def _run_operation(self, operation: ValidatedOp, level: Level, options: CallOptions) -> list[Any]:
        """Run a single operation, and return a list that holds its result or its error."""
        return await self._run_transaction([operation], options)

    @abstractmethod
    async def _run_transaction(self, operations: Sequence[ValidatedOp], options: CallOptions) -> list[Any]:
        """Run a transaction atomically. Return one result per operation, or only the error that aborted it."""

    @abstractmethod
    async def _run_batch(
        self, operations: Sequence[values.BatchStep], items: Sequence[BatchItem], level: Level, options: CallOptions
    ) -> BatchResults:
        """Run the validated `items` of a batch. The original `operations` are hashed to recognize a retry."""

    @abstractmethod
    async def _acquire(self, name: str, request: LockRequest, wait_s: float, timeout_s: float | None) -> LockGrant:
        """Wait for a lock and acquire it. If the call fails or is cancelled, release the lock in the background."""

    # -- helpers for the backends ----------------------------------------------------------------------------------

    @staticmethod
    def _finish(results: list[Any], options: CallOptions) -> list[Any]:
        """Raise the error of a failed operation or transaction.

        On success, record the keys' versions in the caller's read-your-writes session, if there is one.
        """
        for result in results:
            if isinstance(result, KvstoreError):
                raise result
        record_in_session(options, results)
        return results

    def _timeout_or_default(self, timeout_s: float | None) -> float:
        return self.timeout_s if timeout_s is None else timeout_s
