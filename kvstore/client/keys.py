"""The calls for single keys and transactions, which a client and its sessions have alike."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any, TypeVar

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from kvstore.api.sessions import SessionVersions
from kvstore.backends.arguments import (
    normalize_comparison,
    normalize_operation,
    optional,
    to_bytes,
    to_fence,
    to_idempotency_key,
    to_replica_count,
    to_seconds,
    to_text,
    to_version,
)
from kvstore.backends.store import CallOptions, Store
from kvstore.client.compare_and_set import compare_and_write, write_if_value_equals
from kvstore.client.update import UPDATE_TIMEOUT_S, UpdateAttempts, UpdateFunction, without_idempotency_key
from kvstore.errors import Exists, NotFound, VersionMismatch
from kvstore.values import (
    Append,
    AtomicUpdate,
    Compare,
    Consistency,
    Count,
    Data,
    Delete,
    Fence,
    Fencing,
    Get,
    GetSet,
    Incr,
    MaybeVersioned,
    Put,
    Touch,
    TxnStep,
    Value,
    Versioned,
    Written,
)

Result = TypeVar("Result")


class AsyncKeys(ABC):
    """Each write takes `idempotency_key`: the same call with the same key, by anybody within ten minutes, gives the
    first result and changes nothing more."""

    def __init__(self, consistency: Consistency | None, session: SessionVersions | None = None) -> None:
        self._consistency: Any = optional(to_text, "consistency", consistency)
        self._session = session
        self._default_options = CallOptions(self._consistency, session=session)

    async def get(
        self,
        key: str,
        *,
        at_least: MaybeVersioned | str = None,
        newer_than: MaybeVersioned | str = None,
        fence: Fence | Fencing | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: float | None = None,
    ) -> Value | None:
        """The value of a key; None where there is none.

        fence: a held lock, or its fence, for a value that decides what is written under it: from this read on who held
        the lock before does not write to the key. Fenced if the key has seen a higher one.
        at_least: a version of this key, or what has one: nothing older is shown, at any level. newer_than: the same;
        None, too, unless the value is newer.
        """
        operation = Get(to_text("a key", key), to_fence(fence))
        options = self._call_options(consistency, timeout, r=r)
        min_version = optional(to_version, "at_least", at_least)
        known_version = optional(to_version, "newer_than", newer_than)
        if min_version is not None or known_version is not None:
            options = replace(options, at_least=min_version, newer_than=known_version)
        return await (await self._open_store()).read(operation, options)

    async def exists(
        self, key: str, *, consistency: Consistency | None = None, r: Count | None = None, timeout: float | None = None
    ) -> bool:
        """Whether the key has a value, without fetching it."""
        key = to_text("a key", key)
        options = self._call_options(consistency, timeout, r=r)
        return await (await self._open_store()).exists(key, options)

    async def put(
        self,
        key: str,
        value: Data,
        *,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        create: bool = False,
        fence: Fence | Fencing | None = None,
        ttl: float | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Writes a value; text as UTF-8. Another type than bytes and text is a TypeError.

        if_match: what get() returned, None too: only if the key has not been written since, else VersionMismatch. Or a
        version, or `*` for any value. Without it the value goes over whatever is there. create: only where there is no
        value, else Exists. fence: a held lock, or its fence: only if the key has seen no higher one, else Fenced.
        ttl: the value expires after so many seconds. keep_ttl: when the one that it replaces would have, if any.
        """
        put = Put(key, value, if_match, create, fence, ttl, content_type, keep_ttl)
        return await self._write(put, consistency, w, idempotency_key, timeout)

    async def delete(
        self,
        key: str,
        *,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Deletes a key; deleting what is not there succeeds. The conditions are those of put()."""
        return await self._write(Delete(key, if_match, fence), consistency, w, idempotency_key, timeout)

    async def compare_and_set(
        self,
        key: str,
        expected: MaybeVersioned | Data,
        value: Data | None,
        *,
        fence: Fence | Fencing | None = None,
        ttl: float | None = None,
        content_type: str | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Writes the value if the key is as expected, as one step; value None deletes. Always strong.

        expected: bytes or text that the value must equal; a Value, whose version must still be there; None, the key
        must be absent. Raises VersionMismatch where it is not so, Exists where it should have been absent.
        """
        if value is None and (ttl is not None or content_type is not None):
            raise ValueError("a deletion has no ttl and no content_type")
        if_match = expected if expected is None or isinstance(expected, Versioned) else UNSET
        write: Put | Delete = normalize_operation(
            Delete(key, if_match, fence)
            if value is None
            else Put(key, value, if_match, False, fence, ttl, content_type)
        )
        options = self._call_options("strong", timeout, idempotency_key)
        expected_bytes = None if expected is None or isinstance(expected, Versioned) else to_bytes(expected)
        store = await self._open_store()
        if expected_bytes is None:
            return await store.write(write, options)
        if idempotency_key is not None:
            return await compare_and_write(store, write, expected_bytes, options)
        with without_idempotency_key():
            return await write_if_value_equals(store, write, expected_bytes, options)

    async def update(
        self,
        key: str,
        function: UpdateFunction,
        *,
        fence: Fence | Fencing | None = None,
        ttl: float | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        keep_content_type: bool = False,
        timeout: float = UPDATE_TIMEOUT_S,
    ) -> Written | None:
        """Writes what the function makes of the key's value, as one step: nobody else's write is lost. Always strong.

        function: told what get() returns, it returns the new value, or None to leave the key as it is; then so does
        this. It is called anew each time that another wrote in between, so it should do nothing else. timeout: for all
        tries together; then VersionMismatch says that it was given up.

        As with put(), the new value has only the `ttl` and `content_type` given here. With keep_ttl it expires when the
        old value would have, and with keep_content_type it has the old value's type. `ttl` and `content_type` then
        apply only if the key did not exist.
        """
        attempts = UpdateAttempts(timeout)
        while True:
            found = await self.get(key, consistency="strong")
            if (value := function(found)) is None:
                return None
            try:
                with without_idempotency_key():
                    return await self.put(
                        key,
                        value,
                        if_match=found,
                        fence=fence,
                        ttl=ttl,
                        keep_ttl=keep_ttl,
                        content_type=found.content_type if keep_content_type and found is not None else content_type,
                        consistency="strong",
                    )
            except VersionMismatch as error:
                attempts.record_conflict(error)

    async def incr(
        self,
        key: str,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: float | None = None,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Adds to a value that is a whole number, else NotANumber, or to 0; the sum. Always strong, as all edits are.

        min, max: a sum beyond them is OutOfRange. ttl: of a key that this makes; one that is there keeps its own.
        """
        total: int = await self._atomic_update(
            Incr(key, by, min, max, ttl, if_match, fence), w, idempotency_key, timeout
        )
        return total

    async def append(
        self,
        key: str,
        value: Data,
        *,
        ttl: float | None = None,
        content_type: str | None = None,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Puts this behind the value. ttl, content_type: of a key that this makes."""
        operation = Append(key, value, ttl, content_type, if_match, fence)
        written: Written = await self._atomic_update(operation, w, idempotency_key, timeout)
        return written

    async def touch(
        self,
        key: str,
        ttl: float | None,
        *,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Lets the value last so many seconds from now, None for ever, under a new version; whether there is one."""
        try:
            await self._atomic_update(Touch(key, ttl, if_match, fence), w, idempotency_key, timeout)
        except NotFound:
            return False
        return True

    async def getset(
        self,
        key: str,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Value | None:
        """Writes as put() does; the value that it replaces."""
        operation = GetSet(key, value, ttl, content_type, keep_ttl, if_match, fence)
        old: Value | None = await self._atomic_update(operation, w, idempotency_key, timeout)
        return old

    async def txn(
        self,
        operations: Iterable[TxnStep],
        compare: Iterable[Compare] = (),
        *,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> list[Any]:
        """Carries all operations out at one moment, or none; for each what the call of its name gives. Always strong.

        Each sees those before it; 100 keys may change. Raises ConditionFailed, with its `key`, where a comparison or
        an operation does not hold.
        """
        operations = [*operations]
        options = self._call_options("strong", timeout, idempotency_key, w=w)
        comparisons = [normalize_comparison(one) for one in compare]
        steps = [normalize_operation(one) for one in operations]
        try:
            return await (await self._open_store()).txn(comparisons, steps, options)
        except Exists as error:
            index = error.fields.get("operation")
            raise error if index is None else exists_as_version_mismatch(operations[index], error) from None

    # ---------------------------------------------------------------------------------------------------------------

    async def _write(
        self,
        operation: Put | Delete,
        consistency: Consistency | None,
        w: Count | None,
        idempotency_key: str | None,
        timeout: float | None,
    ) -> Written:
        normalized = normalize_operation(operation)
        needs_strong = normalized.if_match is not UNSET or (isinstance(normalized, Put) and normalized.keep_ttl)
        options = self._call_options(consistency or ("strong" if needs_strong else None), timeout, idempotency_key, w=w)
        try:
            return await (await self._open_store()).write(normalized, options)
        except Exists as error:
            raise exists_as_version_mismatch(operation, error) from None

    async def _atomic_update(
        self, operation: AtomicUpdate, w: Count | None, idempotency_key: str | None, timeout: float | None
    ) -> Any:
        normalized = normalize_operation(operation)
        options = self._call_options("strong", timeout, idempotency_key, w=w)
        try:
            return await (await self._open_store()).edit(normalized, options)
        except Exists as error:
            raise exists_as_version_mismatch(operation, error) from None

    def _call_options(
        self,
        consistency: Consistency | None,
        timeout: float | None,
        idempotency_key: str | None = None,
        *,
        r: Count | None = None,
        w: Count | None = None,
    ) -> CallOptions:
        if consistency is None and timeout is None and idempotency_key is None and r is None and w is None:
            return self._default_options
        level: Any = optional(to_text, "consistency", consistency or self._consistency)
        return CallOptions(
            level,
            optional(to_replica_count, "r", r),
            optional(to_replica_count, "w", w),
            optional(to_seconds, "timeout", timeout),
            optional(to_idempotency_key, "idempotency_key", idempotency_key),
            session=self._session,
        )

    @abstractmethod
    async def _open_store(self) -> Store:
        """The store, opened if it was not."""


def exists_as_version_mismatch(operation: TxnStep, result: Result) -> Result | VersionMismatch:
    """The result; one error for all that if_match refuses, whether there was a value or not."""
    if not isinstance(result, Exists) or isinstance(operation, Get) or operation.if_match is not None:
        return result
    detail = f"{result.detail} if_match=None says that nothing was there; without if_match, any value is written over."
    return VersionMismatch(detail, status=result.status, receipt=result.receipt, **result.fields)
