"""The methods that the store evaluates atomically: incr(), append(), patch(), touch(), getset() and txn().

The synchronous client shows these docstrings too, so they must not assume `await`.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Literal, Unpack, overload

from msgspec import UNSET, UnsetType

from kvstore.api.rules import validation
from kvstore.backends.arguments import normalize_comparison, normalize_operation, optional, to_seconds
from kvstore.client.methods.base import ClientBase, exists_as_version_mismatch
from kvstore.client.methods.overloads import PatchOptions, TxnOptions
from kvstore.client.methods.result_keys import with_namespace
from kvstore.errors import Exists, NotFound
from kvstore.process.unpatched import monotonic
from kvstore.values import (
    Append,
    AtomicUpdate,
    Compare,
    Consistency,
    Count,
    Data,
    Delete,
    Duration,
    Fence,
    Fencing,
    Get,
    GetSet,
    Incr,
    MaybeVersioned,
    PartialUpdate,
    Patch,
    Put,
    Touch,
    TxnStep,
    Value,
    Written,
)

EXPIRY_TOLERANCE_S = 1.0
"""Two expiry times count as equal if they are this close, because etcd rounds a TTL to whole seconds."""


class AsyncAtomicOperations(ClientBase):
    """The atomic operations of clients and sessions. They are strong unless the call itself names a level."""

    async def incr(
        self,
        key: str,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Atomically add to a counter, which is stored as a decimal integer.

        A weak or eventual increment needs no quorum. One node stores it on its disk, and later applies it exactly once
        to the value that the key has by then. Until then, only weak reads of the key at that node include it. `min`,
        `max`, `if_match`, `fence` and keys with history need the strong level.

        Args:
            key: The key of the counter. A counter that does not exist yet starts at 0.
            by: The amount to add to the counter, which may be negative.
            min: The lowest value that the counter may reach.
            max: The highest value that the counter may reach.
            ttl: The time until the key expires, if this call creates the key. An existing key keeps its expiry time.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string. With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist. Without
                `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is that of the prefix's
                policy, or else "strong". A client that has a level of its own always defaults to "strong". A call
                with `idempotency_key` is always strong.
            w: How many replicas must have the write on disk: a number, "quorum" or "all". A strong write waits for at
                least a majority of the replicas, and a weak one for exactly one node.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            The new value of the counter. At the weak and eventual levels, it is the node's estimate.

        Raises:
            NotANumber: The current value is not a decimal integer.
            OutOfRange: The result would be below `min` or above `max`.
            VersionMismatch: The `if_match` condition does not hold.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
        """
        operation = Incr(key, by, min, max, ttl, if_match, fence)
        total: int = await self._atomic_update(operation, w, idempotency_key, timeout, consistency)
        return total

    async def append(
        self,
        key: str,
        value: Data,
        *,
        ttl: Duration | None = None,
        content_type: str | None = None,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Written:
        """Atomically append data to the value of a key.

        A weak or eventual append works like a weak `incr()`. A client's appends keep their order while it can reach
        its node.

        Args:
            key: The key, which is created if it does not exist.
            value: The data to append, as bytes or as a str, which is stored as UTF-8.
            ttl: The time until the key expires, if this call creates the key. An existing key keeps its expiry time.
            content_type: The media type of the value, if this call creates the key.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string. With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist. Without
                `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is that of the prefix's
                policy, or else "strong". A client that has a level of its own always defaults to "strong". A call
                with `idempotency_key` is always strong.
            w: How many replicas must have the write on disk: a number, "quorum" or "all". A strong write waits for at
                least a majority of the replicas, and a weak one for exactly one node.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            The new version of the key, and how many replicas have stored it. The version of a weak or eventual append
                is provisional, and matches no condition. Pass the result to `get(at_least=...)` to read the append.

        Raises:
            TooLarge: The combined value would exceed the size limit.
            VersionMismatch: The `if_match` condition does not hold.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
        """
        operation = Append(key, value, ttl, content_type, if_match, fence)
        written: Written = await self._atomic_update(operation, w, idempotency_key, timeout, consistency)
        return written

    @overload
    async def patch(
        self,
        key: str,
        value: Mapping[str, Any] | Data,
        *,
        return_document: Literal[True],
        **options: Unpack[PatchOptions],
    ) -> Value: ...
    @overload
    async def patch(
        self,
        key: str,
        value: Mapping[str, Any] | Data,
        *,
        return_document: Literal[False] = False,
        **options: Unpack[PatchOptions],
    ) -> Written: ...
    async def patch(
        self,
        key: str,
        value: Mapping[str, Any] | Data,
        *,
        return_document: bool = False,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Written | Value:
        """Change some fields of a JSON document with a merge patch (RFC 7396). The key keeps its expiry time.

        A weak or eventual patch needs no quorum. One node stores it and shows it in its own weak reads, and delivers it
        later. The document then equals all its puts, deletes and patches in the order of time, so edits of different
        fields all survive.

        Args:
            key: The key, which is created if it does not exist.
            value: The patch, as a dict or as JSON text. None removes a field, a dict is merged into its field, and
                any other value replaces the field. A patch may be nested 32 levels deep.
            return_document: If True, return the new document. This needs the strong level.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string. With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist. Without
                `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is that of the prefix's
                policy, or else "strong". A client that has a level of its own always defaults to "strong". A call
                with `idempotency_key` is always strong.
            w: How many replicas must have the write on disk: a number, "quorum" or "all". A patch with more than one
                is strong, and waits for at least a majority.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            The new version of the key, or with `return_document` the new value. The version of a weak or eventual patch
                is provisional, and matches no condition.

        Raises:
            NotAnObject: The current value is not a JSON object.
            TooLarge: The document would exceed 1 MiB, or a lower size limit.
            VersionMismatch: The `if_match` condition does not hold.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            NotApplied: The write was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: The write may or may not have been applied, for example after a timeout.
        """
        operation = Patch(key, value, if_match, fence)
        if not return_document:
            written: Written = await self._atomic_update(operation, w, idempotency_key, timeout, consistency)
            return written
        level = validation.level(consistency or "strong")
        validation.require_strong("patch that returns the document", level, "written")
        results = await self.txn([operation, Get(key)], w=w, idempotency_key=idempotency_key, timeout=timeout)
        document: Value = results[1]
        return document

    async def touch(
        self,
        key: str,
        ttl: Duration | None,
        *,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Set or remove the TTL of a key without changing its value.

        `touch()` gives the key a new version, and is always strong.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            ttl: The key's new time to live, from 0.1 seconds to ten years. With `ttl=None`, the key never
                expires.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string. With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist. Without
                `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            w: How many replicas must have the write on disk: a number, "quorum" or "all". The default and the minimum
                is a majority.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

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

    async def get_and_touch(
        self, key: str, ttl: Duration | None, *, fence: Fence | Fencing | None = None, timeout: Duration | None = None
    ) -> Value | None:
        """Read a key and set its TTL, for example to extend a login session on each use.

        The returned value is the one that has the new TTL, even if other clients write the key at the same time.
        `get_and_touch()` gives the key a new version, and is always strong.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            ttl: The key's new time to live, from 0.1 seconds to ten years. With `ttl=None`, the key never expires.
            fence: The fencing token to send, as for `touch()`.
            timeout: The time limit of the write, and of the read that follows it, as for `touch()`.

        Returns:
            The value with its new version and expiry, or None if the key does not exist.

        Raises:
            KvstoreError: The call failed, as for `touch()` or `get()`. The TTL may still have been set, and it is safe
                to repeat the call.
        """
        # Concurrent transactions on one key conflict, whereas concurrent touches share a round. A transaction is
        # therefore used only if the read shows that another client has changed the expiry after the touch.
        ttl_s = optional(to_seconds, "ttl", ttl)
        began_s = monotonic()
        if not await self.touch(key, ttl_s, fence=fence, timeout=timeout):
            return None
        options = self._call_options("strong", timeout)
        found = await (await self._open_store()).read(normalize_operation(Get(key, fence)), options)
        if found is not None and not _has_ttl(found, ttl_s, monotonic() - began_s):
            try:
                found = (await self.txn([Touch(key, ttl_s, fence=fence), Get(key, fence)], timeout=timeout))[1]
            except NotFound:
                return None
        return found

    async def getset(
        self,
        key: str,
        value: Data,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        fence: Fence | Fencing | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Value | None:
        """Atomically write a value and return the value that it replaces.

        `getset()` is always strong.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            value: The value, as bytes or as a str, which is stored as UTF-8. By default, a value can be at most 1 MiB.
            ttl: The value's time to live, from 0.1 seconds to ten years. By default the value never expires.
            keep_ttl: If True and the key exists, the new value expires when the old value would have, and `ttl` is
                ignored.
            content_type: The media type to store with the value. The default is "application/octet-stream".
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string. With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist. Without
                `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            w: How many replicas must have the write on disk: a number, "quorum" or "all". The default and the minimum
                is a majority.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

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

    @overload
    async def txn(
        self, operations: Iterable[Get], compare: Iterable[Compare] = (), **options: Unpack[TxnOptions]
    ) -> list[Value | None]: ...
    @overload
    async def txn(
        self,
        operations: Iterable[Put | Delete | Append | Patch],
        compare: Iterable[Compare] = (),
        **options: Unpack[TxnOptions],
    ) -> list[Written]: ...
    @overload
    async def txn(
        self, operations: Iterable[Incr], compare: Iterable[Compare] = (), **options: Unpack[TxnOptions]
    ) -> list[int]: ...
    @overload
    async def txn(
        self, operations: Iterable[TxnStep], compare: Iterable[Compare] = (), **options: Unpack[TxnOptions]
    ) -> list[Any]: ...
    async def txn(
        self,
        operations: Iterable[TxnStep],
        compare: Iterable[Compare] = (),
        *,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> list[Any]:
        """Run a transaction: apply all operations atomically, or none.

        `txn()` is always strong.

        A transaction can have 1,000 comparisons and operations in total, and can change 100 keys.

        Args:
            operations: The operations, each of which sees the effects of those before it.
            compare: The conditions that must all hold for the transaction to be applied.
            w: How many replicas must have the write on disk: a number, "quorum" or "all". The default and the minimum
                is a majority.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            One result per operation, in order. Each is that of the matching client method, such as `get()` for a `Get`.

        Raises:
            ConditionFailed: A comparison does not hold, or an operation failed, such as a `Touch` of a key that does
                not exist. Nothing was written, and the error's `key` names the cause.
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

    async def _atomic_update(
        self,
        operation: AtomicUpdate,
        w: Count | None,
        idempotency_key: str | None,
        timeout: Duration | None,
        consistency: Consistency | None = None,
    ) -> Any:
        normalized = normalize_operation(operation)
        if not consistency and (self._consistency or not isinstance(operation, PartialUpdate)):
            consistency = "strong"  # Only the call itself or the prefix's policy may weaken such an operation.
        options = self._call_options(consistency, timeout, idempotency_key, w=w)
        store = await self._open_store()
        try:
            return with_namespace(await store.edit(normalized, options), store)
        except Exists as error:
            raise exists_as_version_mismatch(operation, error) from None


def _has_ttl(found: Value, ttl_s: float | None, elapsed_s: float) -> bool:
    """Return True if a value's expiry fits a TTL that was set at most `elapsed_s` ago."""
    if ttl_s is None or found.expires_in is None:
        return ttl_s == found.expires_in
    return -EXPIRY_TOLERANCE_S <= ttl_s - found.expires_in <= elapsed_s + EXPIRY_TOLERANCE_S
