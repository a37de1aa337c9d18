"""The methods that read, write and delete one key, which clients and sessions have in common.

The synchronous client shows these docstrings too, so they must not assume `await`.
"""

from typing import Any

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from kvstore.backends.arguments import (
    JSON_CONTENT_TYPE,
    normalize_operation,
    normalize_plain_write,
    optional,
    to_bytes,
    to_fence,
    to_json_bytes,
    to_text,
    to_version,
    with_bound,
)
from kvstore.client.methods.atomic_operations import AsyncAtomicOperations
from kvstore.client.methods.base import exists_as_version_mismatch
from kvstore.client.methods.compare_and_set import compare_and_write, write_if_value_equals
from kvstore.client.methods.result_keys import namespace_of, reject_result_of_other_key, with_namespace
from kvstore.client.methods.update import (
    UPDATE_TIMEOUT_S,
    UpdateAttempts,
    UpdateFunction,
    encode_update,
    without_idempotency_key,
)
from kvstore.errors import Exists, VersionLost
from kvstore.values import (
    ANY_JSON,
    Consistency,
    Count,
    Data,
    Delete,
    Duration,
    Fence,
    Fencing,
    Get,
    MaybeVersioned,
    Put,
    Value,
    Versioned,
    Written,
)
from kvstore.values.json_types import type_and_default


class AsyncKeys(AsyncAtomicOperations):
    """The base class of AsyncClient and AsyncSession. It adds reads and writes of one key to the atomic operations."""

    async def get(
        self,
        key: str,
        *,
        at_least: MaybeVersioned | str = None,
        newer_than: MaybeVersioned | str = None,
        fence: Fence | Fencing | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Value | None:
        """Read the value of a key.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            at_least: The oldest acceptable version of the key, given as a string or as the result of an earlier read or
                write. It applies at every consistency level.
            newer_than: A version of the key that you already have, given as a string or as the result of an earlier
                read or write. The read returns None unless the key has a newer one.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. After a read with a
                fencing token, writes to the key with an older token of the same lock are rejected. Pass `fence` to a
                read if you will write something based on the value while you hold the lock. Such a read must be strong.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is the client's level.
            r: How many replicas must respond: a number, "one", "local" (a majority at the node's site), "quorum" or
                "all". The default is a majority at the strong level, and one at the others.
            max_staleness: Lets the node answer from its memory, with a result that reflects every strong write that was
                acknowledged more than this many seconds before the call. It replaces the client's level, and cannot be
                combined with `consistency`, `r` or `fence`. A local file and etcd read at the strong level.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            The value with its version and metadata, or None if the key does not exist.

        Raises:
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            VersionLost: The store has lost the version that `at_least` or the session requires.
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        operation = Get(to_text("a key", key), to_fence(fence))
        options = self._call_options(consistency, timeout, r=r)
        if max_staleness is not None:
            options = with_bound(options, max_staleness, consistency=consistency, fence=fence)
        if at_least is not None or newer_than is not None:
            min_version = optional(to_version, "at_least", at_least)
            known_version = optional(to_version, "newer_than", newer_than)
            is_estimate = getattr(getattr(at_least, "receipt", None), "estimate", False)
            options = replace(options, at_least=min_version, newer_than=known_version, follows_change=is_estimate)
        store = await self._open_store()
        try:
            return await store.read(operation, options)
        except VersionLost:
            reject_result_of_other_key(at_least, namespace_of(store) + operation.key)
            raise

    async def exists(
        self,
        key: str,
        *,
        consistency: Consistency | None = None,
        r: Count | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Check whether a key exists, without fetching its value.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is the client's level.
            r: How many replicas must respond: a number, "one", "local" (a majority at the node's site), "quorum" or
                "all". The default is a majority at the strong level, and one at the others.
            max_staleness: The bound on staleness, as for `get()`.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            True if the key exists.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        key = to_text("a key", key)
        options = self._call_options(consistency, timeout, r=r)
        if max_staleness is not None:
            options = with_bound(options, max_staleness, consistency=consistency)
        return await (await self._open_store()).exists(key, options)

    async def put(
        self,
        key: str,
        value: Data,
        *,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        create: bool = False,
        fence: Fence | Fencing | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Written:
        """Write a value under a key, replacing any existing value.

        A write with `if_match`, `create` or `keep_ttl` is strong, whatever the client's level is. One with `fence`
        requires the strong level.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            value: The value, as bytes or as a str, which is stored as UTF-8. By default, a value can be at most 1 MiB.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string. With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist. Without
                `if_match`, the write is unconditional.
            create: If True, write only if the key does not exist. `create` cannot be combined with `if_match`.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            ttl: The value's time to live, from 0.1 seconds to ten years. By default the value never expires.
            keep_ttl: If True and the key exists, the new value expires when the old value would have, and `ttl` is
                ignored.
            content_type: The media type to store with the value. The default is "application/octet-stream".
            consistency: The consistency level: "strong", "weak" or "eventual". The default is the client's level.
            w: How many replicas must have the write on disk: a number, "one", "local" (a majority at the node's site),
                "quorum" or "all". The default is a majority at the strong level, and one at the others.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            The new version of the key, and how many replicas have stored it.

        Raises:
            TypeError: The value is neither bytes nor str, or another argument has the wrong type.
            VersionMismatch: The `if_match` condition does not hold.
            Exists: `create` is True, and the key already exists.
            Fenced: A later holder of the lock in `fence` has already used the key.
            LockLost: The lock in `fence` is no longer held.
            TooLarge: The value exceeds the size limit.
            QuotaExceeded: The write would exceed the quota of a prefix.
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
        timeout: Duration | None = None,
    ) -> Written:
        """Delete a key. Deleting a key that does not exist succeeds.

        A delete with `if_match` is strong, whatever the client's level is. One with `fence` requires the strong level.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            if_match: Write only if the key has not changed since it was read. Pass the result of `get()` or a version
                string. With `if_match=None` the key must not exist, and with `if_match="*"` the key must exist. Without
                `if_match`, the write is unconditional.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is the client's level.
            w: How many replicas must have the write on disk: a number, "one", "local" (a majority at the node's site),
                "quorum" or "all". The default is a majority at the strong level, and one at the others.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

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

    async def get_json[Decoded = Any](
        self,
        key: str,
        type: type[Decoded] = ANY_JSON,
        *,
        fence: Fence | Fencing | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Decoded | None:
        """Read a key, and decode its value as JSON.

        To get the version too, or to tell a missing key from the JSON value `null`, call `get()` and `Value.json()`.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            type: The type to check the data against and convert it to, such as a dataclass, a msgspec struct, a
                pydantic model or `list[int]`. By default the result consists of plain dictionaries and lists. A value
                that is not a type, such as `False`, is taken as the result for a key that does not exist.
            fence: The fencing token to send, as for `get()`.
            consistency: The consistency level, as for `get()`.
            r: How many replicas must respond, as for `get()`.
            max_staleness: The bound on staleness, as for `get()`.
            timeout: The time limit, as for `get()`.

        Returns:
            The decoded data, or None if the key does not exist.

        Raises:
            ValueError: The value is not valid JSON, or does not have the type.
            KvstoreError: The read failed, as for `get()`.
        """
        found = await self.get(
            key, fence=fence, consistency=consistency, r=r, max_staleness=max_staleness, timeout=timeout
        )
        kind, default = type_and_default(type)
        decoded: Decoded | None = default if found is None else found.json(kind)
        return decoded

    async def put_json(
        self,
        key: str,
        data: object,
        *,
        if_match: MaybeVersioned | str | UnsetType = UNSET,
        create: bool = False,
        fence: Fence | Fencing | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Written:
        """Encode data as JSON, and write it with the content type "application/json".

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            data: The data to store. Besides the types of JSON, it may contain dataclasses, msgspec structs, pydantic
                models, enums, sets, dates, UUIDs, decimals and bytes. `get_json()` restores those, given their type.
            if_match: The version that the key must have, as for `put()`.
            create: If True, write only if the key does not exist.
            fence: The fencing token to send, as for `put()`.
            ttl: The value's time to live. By default the value never expires.
            keep_ttl: If True and the key exists, keep its expiry time and ignore `ttl`.
            consistency: The consistency level, as for `put()`.
            w: How many replicas must have the write on disk, as for `put()`.
            idempotency_key: Your own identifier for this write, as for `put()`.
            timeout: The time limit, as for `put()`.

        Returns:
            The new version of the key, and how many replicas have stored it.

        Raises:
            TypeError: The data contains an object that cannot be encoded.
            ValueError: The data contains NaN or infinity, which JSON cannot represent.
            KvstoreError: The write failed, as for `put()`.
        """
        put = Put(key, to_json_bytes(data), if_match, create, fence, ttl, JSON_CONTENT_TYPE, keep_ttl)
        return await self._write(put, consistency, w, idempotency_key, timeout)

    async def compare_and_set(
        self,
        key: str,
        expected: MaybeVersioned | Data,
        value: Data | None,
        *,
        fence: Fence | Fencing | None = None,
        ttl: Duration | None = None,
        content_type: str | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Written:
        """Atomically write or delete a key if the key has the expected value or version.

        `compare_and_set()` is always strong.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            expected: The value or version that the key must have. Bytes or a str must equal the current value, and the
                result of a read or write must have the current version. None means that the key must not exist.
            value: The new value, as bytes or as a str. With `value=None`, the key is deleted.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            ttl: The value's time to live, from 0.1 seconds to ten years. By default the value never expires.
            content_type: The media type to store with the value. The default is "application/octet-stream".
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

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
        write: Put | Delete = Delete(key, if_match, fence)
        if value is not None:
            write = Put(key, value, if_match, False, fence, ttl, content_type)
        write = normalize_operation(write)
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
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        keep_content_type: bool = False,
        timeout: Duration = UPDATE_TIMEOUT_S,
    ) -> Written | None:
        """Read a key, compute its new value with a function, and write the result without losing concurrent writes.

        If another client writes the key between the read and the write, `update()` reads the key again and recomputes
        the new value. An update is always strong. Like `put()`, `update()` drops the key's old TTL and content type by
        default.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL.
            function: A function that receives the key's current `Value`, or None if the key does not exist, and returns
                the new value, or None to leave the key unchanged. It runs in the caller's thread and may run several
                times, so it should have no side effects. A pydantic model that it returns is stored as JSON.
            fence: The fencing token to send, given as a held lock, a won election or a `Fence`. A write with a fencing
                token is rejected if a later holder of the same lock has already used the key.
            ttl: The value's time to live, from 0.1 seconds to ten years. By default the value never expires.
            keep_ttl: If True and the key exists, the new value expires when the old value would have, and `ttl` is
                ignored.
            content_type: The media type to store with the value. The default is "application/octet-stream".
            keep_content_type: If True and the key exists, the new value keeps the old value's content type, and
                `content_type` is ignored.
            timeout: The seconds after which the update stops retrying. Each read and write has the client's timeout.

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
            data, media_type = encode_update(value, found if keep_content_type else None, content_type)
            with attempts.write():
                return await self.put(
                    key, data, if_match=found, fence=fence, ttl=ttl, keep_ttl=keep_ttl, content_type=media_type
                )

    async def _write(
        self,
        operation: Put | Delete,
        consistency: Consistency | None,
        w: Count | None,
        idempotency_key: str | None,
        timeout: Duration | None,
    ) -> Written:
        normalized = normalize_plain_write(operation) or normalize_operation(operation)
        needs_strong = normalized.if_match is not UNSET or (isinstance(normalized, Put) and normalized.keep_ttl)
        options = self._call_options(consistency or ("strong" if needs_strong else None), timeout, idempotency_key, w=w)
        store = await self._open_store()
        try:
            return with_namespace(await store.write(normalized, options), store)
        except Exists as error:
            raise exists_as_version_mismatch(operation, error) from None
