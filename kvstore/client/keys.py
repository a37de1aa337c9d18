"""The methods for single keys and for transactions, which clients and sessions have in common.

The synchronous client shows these docstrings too, so they must not assume `await`.
"""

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
    """The base class of AsyncClient and AsyncSession, with the methods for single keys and for transactions."""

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
        """Read the value of a key.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            at_least: The oldest acceptable version of the key, given as a string or as the result of an earlier read or
                write. At any consistency level, the read never returns a version older than `at_least`.
            newer_than: A version of the key that you already have, given as a string or as the result of an earlier
                read or write. The read returns None unless the key's version is newer than `newer_than`.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. After a read with a
                fencing token, writes to the key with an older token of the same lock are rejected. Pass `fence` to a
                read if you will write something based on the value while you hold the lock. A read with `fence`
                requires the strong consistency level.
            consistency: The consistency level: "strong", "weak" or "eventual". By default, the call uses the client's
                consistency level.
            r: How many replicas must respond: a number, "one", "quorum" or "all". By default, a strong request waits
                for a majority of the replicas, and a weak or eventual request waits for one replica.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The value with its version and metadata, or None if the key does not exist.

        Raises:
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            VersionLost: The store no longer has the version that `at_least` or the session requires.
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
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
        """Check whether a key exists, without fetching its value.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            consistency: The consistency level: "strong", "weak" or "eventual". By default, the call uses the client's
                consistency level.
            r: How many replicas must respond: a number, "one", "quorum" or "all". By default, a strong request waits
                for a majority of the replicas, and a weak or eventual request waits for one replica.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            True if the key exists.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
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
        """Write a value under a key, replacing any existing value.

        A write with `if_match`, `create` or `keep_ttl` uses the strong consistency level, whatever the client's default
        level is. A write with `fence` requires the strong consistency level.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            value: The value, as bytes or as a str, which is stored as UTF-8. By default, a value can be at most 1 MiB.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string as `if_match`. With `if_match=None` the key must not exist, and with `if_match="*"` the key must
                exist. Without `if_match`, the write is unconditional.
            create: If True, write only if the key does not exist. `create` cannot be combined with `if_match`.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            ttl: The value's time to live in seconds, from 0.1 seconds to ten years. By default the value never expires.
            keep_ttl: If True and the key exists, the new value expires when the old value would have, and `ttl` is
                ignored.
            content_type: The media type to store with the value. The default content type is
                "application/octet-stream".
            consistency: The consistency level: "strong", "weak" or "eventual". By default, the call uses the client's
                consistency level.
            w: How many replicas must have the write on disk before the call returns: a number, "one", "quorum" or
                "all". By default, a strong request waits for a majority of the replicas, and a weak or eventual request
                waits for one replica.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The new version of the key, and how many replicas have stored it.

        Raises:
            TypeError: The value is neither bytes nor str, or another argument has the wrong type.
            VersionMismatch: The `if_match` condition does not hold.
            Exists: `create` is True, and the key already exists.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            TooLarge: The value exceeds the size limit.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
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
        """Delete a key. Deleting a key that does not exist succeeds.

        A delete with `if_match` uses the strong consistency level, whatever the client's default level is. A delete
        with `fence` requires the strong consistency level.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string as `if_match`. With `if_match=None` the key must not exist, and with `if_match="*"` the key must
                exist. Without `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            consistency: The consistency level: "strong", "weak" or "eventual". By default, the call uses the client's
                consistency level.
            w: How many replicas must have the write on disk before the call returns: a number, "one", "quorum" or
                "all". By default, a strong request waits for a majority of the replicas, and a weak or eventual request
                waits for one replica.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The version of the deletion, and how many replicas have stored it.

        Raises:
            VersionMismatch: The `if_match` condition does not hold.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
        """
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
        """Atomically write or delete a key if the key has the expected value or version.

        `compare_and_set()` always uses the strong consistency level.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            expected: The value or version that the key must have. If `expected` is bytes or a str, the key's current
                value must equal it. If `expected` is the result of an earlier read or write, the key must still have
                that version. If `expected` is None, the key must not exist.
            value: The new value, as bytes or as a str. With `value=None`, the key is deleted.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            ttl: The value's time to live in seconds, from 0.1 seconds to ten years. By default the value never expires.
            content_type: The media type to store with the value. The default content type is
                "application/octet-stream".
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The new version of the key, and how many replicas have stored it.

        Raises:
            VersionMismatch: The key does not have the expected value or version.
            Exists: `expected` is None, and the key exists.
            ValueError: `value` is None, and `ttl` or `content_type` is given.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
        """
        if value is None and (ttl is not None or content_type is not None):
            raise ValueError("ttl and content_type cannot be used when value is None, which deletes the key.")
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
        """Read a key, compute its new value with a function, and write the result without losing concurrent writes.

        If another client writes the key between the read and the write, `update()` reads the key again and recomputes
        the new value. An update always uses the strong consistency level. Like `put()`, `update()` drops the key's old
        TTL and content type by default.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            function: The update function, which receives the key's current `Value`, or None if the key does not exist.
                The update function returns the new value, or None to leave the key unchanged. The update function runs
                in the caller's thread and may run several times, so it should have no side effects.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            ttl: The value's time to live in seconds, from 0.1 seconds to ten years. By default the value never expires.
            keep_ttl: If True and the key exists, the new value expires when the old value would have, and `ttl` is
                ignored.
            content_type: The media type to store with the value. The default content type is
                "application/octet-stream".
            keep_content_type: If True and the key exists, the new value keeps the old value's content type, and
                `content_type` is ignored.
            timeout: The seconds after which the update stops retrying. Each individual read and write of the update
                uses the client's default timeout.

        Returns:
            The new version of the key, or None if the function returned None.

        Raises:
            VersionMismatch: Other clients kept writing the key until the timeout, so the update wrote nothing.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            ReadFailed: Reading the key failed or timed out, so the update wrote nothing.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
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
        """Atomically add to a counter, which is stored as a decimal integer.

        `incr()` always uses the strong consistency level.

        Args:
            key: The key of the counter. A counter that does not exist yet starts at 0.
            by: The amount to add to the counter, which may be negative.
            min: The lowest value that the counter may reach. By default the counter has no minimum.
            max: The highest value that the counter may reach. By default the counter has no maximum.
            ttl: The seconds until the key expires, if this call creates the key. An existing key keeps its expiry time.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string as `if_match`. With `if_match=None` the key must not exist, and with `if_match="*"` the key must
                exist. Without `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            w: How many replicas must have the write on disk before the call returns: a number, "quorum" or "all". The
                write always waits for at least a majority of the replicas, which is also the default.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The new value of the counter.

        Raises:
            NotANumber: The current value is not a decimal integer.
            OutOfRange: The result would be below `min` or above `max`.
            VersionMismatch: The `if_match` condition does not hold.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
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
        """Atomically append data to the value of a key.

        `append()` always uses the strong consistency level.

        Args:
            key: The key to append to, which is created if it does not exist.
            value: The data to append, as bytes or as a str, which is stored as UTF-8.
            ttl: The seconds until the key expires, if this call creates the key. An existing key keeps its expiry time.
            content_type: The media type of the value, if this call creates the key.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string as `if_match`. With `if_match=None` the key must not exist, and with `if_match="*"` the key must
                exist. Without `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            w: How many replicas must have the write on disk before the call returns: a number, "quorum" or "all". The
                write always waits for at least a majority of the replicas, which is also the default.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The new version of the key, and how many replicas have stored it.

        Raises:
            TooLarge: The combined value would exceed the size limit.
            VersionMismatch: The `if_match` condition does not hold.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
        """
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
        """Set or remove the TTL of a key without changing its value.

        `touch()` gives the key a new version, and always uses the strong consistency level.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            ttl: The key's new time to live in seconds, from 0.1 seconds to ten years. With `ttl=None`, the key never
                expires.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string as `if_match`. With `if_match=None` the key must not exist, and with `if_match="*"` the key must
                exist. Without `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            w: How many replicas must have the write on disk before the call returns: a number, "quorum" or "all". The
                write always waits for at least a majority of the replicas, which is also the default.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            True if the TTL was changed, and False if the key does not exist.

        Raises:
            VersionMismatch: The `if_match` condition does not hold.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
        """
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
        """Atomically write a value and return the value that it replaces.

        `getset()` always uses the strong consistency level.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            value: The value, as bytes or as a str, which is stored as UTF-8. By default, a value can be at most 1 MiB.
            ttl: The value's time to live in seconds, from 0.1 seconds to ten years. By default the value never expires.
            keep_ttl: If True and the key exists, the new value expires when the old value would have, and `ttl` is
                ignored.
            content_type: The media type to store with the value. The default content type is
                "application/octet-stream".
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string as `if_match`. With `if_match=None` the key must not exist, and with `if_match="*"` the key must
                exist. Without `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            w: How many replicas must have the write on disk before the call returns: a number, "quorum" or "all". The
                write always waits for at least a majority of the replicas, which is also the default.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The previous value, or None if the key did not exist.

        Raises:
            VersionMismatch: The `if_match` condition does not hold.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            TooLarge: The value exceeds the size limit.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
        """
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
        """Run a transaction: apply all operations atomically, or none.

        `txn()` always uses the strong consistency level.

        A transaction can have 1,000 comparisons and operations in total, and can change 100 keys.

        Args:
            operations: The operations of the transaction, as `Get`, `Put`, `Delete`, `Incr`, `Append`, `Touch` and
                `GetSet` objects. Each operation of a transaction sees the effects of the operations before it.
            compare: The conditions of the transaction, as `Compare` objects. The transaction is applied only if all of
                its conditions hold.
            w: How many replicas must have the write on disk before the call returns: a number, "quorum" or "all". The
                write always waits for at least a majority of the replicas, which is also the default.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            One result per operation, in order. Each operation has the same result as the matching client method, so a
                `Get` gives what `get()` would return.

        Raises:
            ConditionFailed: A comparison does not hold, or an operation failed, such as a `Touch` of a key that does
                not exist. The transaction wrote nothing, and the error's `key` attribute says which key caused the
                failure.
            TooLarge: The transaction exceeds a size limit.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
        """
        operations = [*operations]
        options = self._call_options("strong", timeout, idempotency_key, w=w)
        comparisons = [normalize_comparison(comparison) for comparison in compare]
        steps = [normalize_operation(operation) for operation in operations]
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
        """Return the backend, and open it first if necessary."""


def exists_as_version_mismatch(operation: TxnStep, result: Result) -> Result | VersionMismatch:
    """Convert an Exists error to VersionMismatch if the operation had `if_match=None`. Return other results unchanged.

    A caller who passes the result of get() as `if_match` then has to catch only one error, whether or not the key
    existed.
    """
    if not isinstance(result, Exists) or isinstance(operation, Get) or operation.if_match is not None:
        return result
    detail = f"{result.detail} if_match=None requires that the key does not exist. Omit if_match to overwrite the key."
    return VersionMismatch(detail, status=result.status, receipt=result.receipt, **result.fields)
