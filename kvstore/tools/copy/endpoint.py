"""Reads and writes the keys under a prefix in one store for a copy, and retries while nodes are unavailable.

Each write is conditional on the version that it replaces. So a write is safe to retry, and a write that a paused node
applies late cannot overwrite a newer value.
"""

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from time import monotonic
from typing import Protocol

from msgspec.structs import replace

from kvstore import errors
from kvstore.api.bodies.copy_state import PROMOTED
from kvstore.api.failures.outages import OUTAGES
from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.api.limits import LIST_LIMIT_MAX, OPERATIONS_MAX, TTL_S_MIN
from kvstore.backends.cluster.store import HttpStore
from kvstore.backends.copy_state import CopyState
from kvstore.backends.engines.store import EngineStore
from kvstore.backends.halving import send_halving_if_too_large
from kvstore.backends.history import to_table
from kvstore.backends.optional_members import history_store_of
from kvstore.backends.store import BatchResults, CallOptions, Store
from kvstore.cluster.model.policies import Policy, PolicyTable
from kvstore.cluster.runtime.workers import for_each_concurrently, in_batches
from kvstore.errors import KvstoreError
from kvstore.tools.bulk_writer import BulkWriter, Outcome, RetryPolicy
from kvstore.tools.copy.pairs import KeyPair, KeyState, Pages
from kvstore.tools.errors import is_token_rejected
from kvstore.values import Delete, Entry, Get, Put, Touch, Value

_STRONG = CallOptions("strong", ignores_policy_r=True)
ATTEMPT_TIMEOUT_S = 20.0
"""The maximum timeout of a single attempt."""
RETRY_PAUSE_S = 0.2
REJECTIONS = (errors.BadRequest, errors.NotAllowed, errors.QuotaExceeded)
"""The errors with which a store rejects a key until its operator changes something."""
PROBE_REJECTIONS = (*REJECTIONS, errors.DiskFull)
"""The errors after which a copy gives up writing a temporary test key (a probe) to a store."""
PROBE_PREFIX = ".kvstore-copy-"
PROBE_TTL_S = 60
SAMPLE_KEYS = 100
EXPIRING_MAX = 200
"""The maximum number of keys with a TTL that a copy writes in one batch.

An engine such as etcd may have to create a lease for each such key. That takes time, which would make the keys in a
large batch expire late.
"""
CONCURRENT_TOUCHES = 32
"""A batch cannot contain touches, so a copy sends this many at once."""
is_probe = re.compile(re.escape(PROBE_PREFIX) + "[0-9a-f]{16}$").search
Write = Put | Delete | Touch


class WriteGuard(Protocol):
    async def before_write(self, operations: Sequence[Write]) -> None:
        """Prevent an attempt to write by raising an error. A change of a policy has no operations."""

    def after_write(self, operations: Sequence[Write], results: BatchResults) -> None: ...


class StoreEndpoint:
    """An open store that is the source or the target of a copy. Its methods raise KvstoreError."""

    def __init__(self, store: Store, prefix: str, timeout_s: float, on_retry: Callable[[Exception], None]) -> None:
        """Wrap an open store for use in a copy.

        Each request is retried for `timeout_s` seconds, unless it has met corrupt data. `on_retry` gets the error
        before each retry.
        """

        def note_retry(error: Exception) -> None:
            self.last_retry_s = monotonic()
            on_retry(error)

        self.last_retry_s = -inf
        self.store = store
        self.prefix = prefix
        self.timeout_s = timeout_s
        self._retries = RetryPolicy(OUTAGES, timeout_s, RETRY_PAUSE_S, note_retry, lasting_code="damaged")
        self.retry = self._retries.run
        self._options = replace(_STRONG, timeout_s=min(ATTEMPT_TIMEOUT_S, timeout_s))
        self._ttl_s_min = TTL_S_MIN
        """The shortest TTL that the store accepts. An engine reports its own minimum when it rejects a shorter TTL."""
        self._sends_touches = not isinstance(store, EngineStore)
        """Whether a new TTL is copied with a touch. A put would add the value to the history, and thus to a quota."""
        self.after_read: Callable[[Iterable[tuple[str, str]], bool], Awaitable[None]] | None = None
        """Is awaited before pages() or read() returns a result, and can prevent that by raising an error.

        It gets each key with its version, which is empty for a missing key, and whether the keys were read by name. The
        read is repeated after a transient error.
        """
        self.write_guard: WriteGuard | None = None

    @property
    def copy_state(self) -> CopyState:
        return self.store.copy_state(self.prefix, min(ATTEMPT_TIMEOUT_S, self.timeout_s))

    async def sample_keys(self) -> set[tuple[str, str]]:
        """Return the first keys and their versions.

        Only a rate limit is retried, so that a wrong address fails quickly.
        """
        after = None
        while True:  # A page can be empty if it begins with many deleted keys.
            read = partial(self.store.page, self.prefix, after, SAMPLE_KEYS, _STRONG)
            try:
                page = await read()
            except errors.Overloaded as error:
                if not is_rate_limited(error):
                    raise
                page = await self.retry(read)
            if page.entries or (after := page.next) is None:
                return {(entry.key, entry.version) for entry in page.entries}

    async def ping(self) -> None:
        """Check that the store serves strong reads, without retries. A listing needs a quorum of every partition."""
        await self.store.page(self.prefix, None, 1, _STRONG)

    async def first_lasting_keys(self, limit: int) -> list[str]:
        """Return those of the first `limit` keys that have no TTL, without retries."""
        page = await self.store.page(self.prefix, None, limit, self._options)
        return [entry.key for entry in page.entries if entry.expires_in is None]

    async def exists(self, key: str) -> bool:
        return await self.store.exists(key, self._options)

    async def is_same_as(self, target: StoreEndpoint) -> bool:
        """Return True if this endpoint and `target` are the same store, even under different addresses.

        The first few keys of both are compared. Unless they clearly differ, a temporary key is written to `target` and
        looked up in this store.
        """
        before = await self.sample_keys()
        in_target = await target.sample_keys()
        after = await self.sample_keys()
        if before == after != in_target and not before & in_target:
            return False
        async with target.probe() as key:
            return await self.retry(partial(self.exists, key))

    @asynccontextmanager
    async def probe(self) -> AsyncIterator[str]:
        """Write a unique temporary key to the store, yield its name, and delete it on exit.

        A copy skips such keys. The write is not retried if the disk is full.
        """
        key = self.prefix + PROBE_PREFIX + secrets.token_hex(8)
        await self.retry(partial(self.store.write, Put(key, b"", ttl=PROBE_TTL_S), self._options), PROBE_REJECTIONS)
        try:
            yield key
        finally:
            await self.retry(partial(self.store.write, Delete(key), self._options), PROBE_REJECTIONS)

    async def count(self) -> int:
        """Return the approximate number of keys.

        The count uses weak consistency, because a strongly consistent count would cost as much as reading all keys.
        """
        total = 0
        after = None
        options = CallOptions("weak", timeout_s=ATTEMPT_TIMEOUT_S, ignores_policy_r=True)
        while True:
            page_count, after = await self.retry(partial(self.store.count_page, self.prefix, after, options))
            total += page_count
            if after is None:
                return total

    async def pages(self) -> Pages:
        """Yield all keys and their values in pages, and fetch the next page while the caller processes one."""
        fetching = self._fetch(None)
        try:
            while True:
                items, after = await fetching
                if after is not None:
                    fetching = self._fetch(after)
                if items:
                    yield items
                if after is None:
                    return
        finally:
            if not fetching.cancel() and not fetching.cancelled():
                fetching.exception()  # Retrieve the exception, so that asyncio does not log it.

    def _fetch(self, after: str | None) -> asyncio.Task[tuple[list[KeyState], str | None]]:
        async def attempt() -> tuple[list[KeyState], str | None]:
            page = await self.store.page(self.prefix, after, LIST_LIMIT_MAX, replace(self._options, with_values=True))
            items = [_item(entry) for entry in page.entries if not is_probe(entry.key)]
            if self.after_read:
                await self.after_read([(item.key, item.version) for item in items], False)
            return items, page.next

        return asyncio.ensure_future(self.retry(attempt))

    async def read(self, keys: Sequence[str]) -> dict[str, KeyState | None]:
        """Read keys and return their states, with None for a key that does not exist.

        The result has at least one key. It omits keys whose read failed or that did not fit into one response.
        """

        async def attempt() -> dict[str, KeyState | None]:
            items = await self._read_once(keys)
            if self.after_read:
                await self.after_read([(key, item.version if item else "") for key, item in items.items()], True)
            return items

        return await self.retry(attempt)

    async def versions(self, keys: Sequence[str]) -> dict[str, str]:
        """Return the versions of those keys that exist, without retries and without calling `after_read`."""
        items: dict[str, KeyState | None] = {}
        while unread := [key for key in keys if key not in items]:
            items |= await self._read_once(unread)
        return {key: item.version for key, item in items.items() if item}

    async def _read_once(self, keys: Sequence[str]) -> dict[str, KeyState | None]:
        items: dict[str, KeyState | None] = {}
        results = await self.store.batch([Get(key) for key in keys], self._options)
        for key, result in zip(keys, results, strict=True):
            if isinstance(result, Value):
                items[key] = _item(result)
            elif result is None or _is_invalid_key(result):
                items[key] = None
        if not items:
            raise next(entry for entry in results if isinstance(entry, KvstoreError))
        return items

    async def write(self, pairs: Sequence[KeyPair], exempt_policies: tuple[bytes, ...] = ()) -> dict[str, KvstoreError]:
        """Write or delete each key to match the source. Return the error for each key that the store rejects."""
        refused: dict[str, KvstoreError] = {}

        async def settle(outcomes: list[Outcome[KeyPair, Write]]) -> list[KeyPair]:
            resend = []
            conflicts = []
            for pair, operation, result in outcomes:
                if isinstance(result, KvstoreError) and (result.code == PROMOTED or is_token_rejected(result)):
                    raise result
                if shortest_s := _required_ttl_s(operation, result):
                    self._ttl_s_min = shortest_s
                    resend.append(pair)
                elif isinstance(operation, Touch) and isinstance(result, errors.Unsupported):
                    self._sends_touches = False
                    resend.append(pair)
                elif isinstance(result, REJECTIONS):
                    refused[pair.key] = result
                elif isinstance(result, errors.ConditionFailed):
                    conflicts.append(pair)
            return resend + await self._recheck(conflicts)

        send = partial(send_halving_if_too_large, partial(self._send, exempt_policies=exempt_policies))
        expected = (*REJECTIONS, errors.ConditionFailed)
        writer = BulkWriter(self._operation, send, settle, self._retries, expected=expected)
        for batch in in_batches(pairs, lambda pair: pair.has_ttl, EXPIRING_MAX, OPERATIONS_MAX):
            await writer.write(batch)
        return refused

    async def _recheck(self, conflicts: list[KeyPair]) -> list[KeyPair]:
        """Re-read keys whose conditional write failed, and return those that still have to be written.

        Usually an earlier attempt succeeded and its response was lost. A delete is not retried, so that a value that
        another client has just written is kept.
        """
        found = await self.read([pair.key for pair in conflicts]) if conflicts else {}
        unread = [pair for pair in conflicts if pair.key not in found]
        current = [pair._replace(found=found[pair.key]) for pair in conflicts if pair.key in found]
        return unread + [pair for pair in current if pair.wanted and pair.difference]

    def _operation(self, pair: KeyPair) -> Write:
        key, wanted, found = pair
        version = found.version if found else None
        if wanted is None:
            return Delete(key, version)
        ttl_s = None if wanted.expires_s == inf else max(self._ttl_s_min, round(wanted.expires_s - monotonic(), 1))
        if self._sends_touches and found and (found.value, found.content_type) == (wanted.value, wanted.content_type):
            return Touch(key, ttl_s, version)
        return Put(key, wanted.value, version, ttl=ttl_s, content_type=wanted.content_type)

    async def _send(self, operations: Sequence[Write], exempt_policies: tuple[bytes, ...] = ()) -> BatchResults:
        """Send the puts and deletes and then the touches, and return the results in the order of the operations."""
        if self.write_guard:
            await self.write_guard.before_write(operations)
        writes = [operation for operation in operations if not isinstance(operation, Touch)]
        written = await self._send_batch(writes, exempt_policies) if writes else []
        by_key = {operation.key: result for operation, result in zip(writes, written, strict=True)}

        async def touch(operation: Touch) -> None:
            try:
                await self.store.edit(operation, self._options)
                by_key[operation.key] = None
            except KvstoreError as error:
                by_key[operation.key] = error

        touches = [operation for operation in operations if isinstance(operation, Touch)]
        await for_each_concurrently(touches, touch, CONCURRENT_TOUCHES)
        results = [by_key[operation.key] for operation in operations]
        if self.write_guard:
            self.write_guard.after_write(operations, results)
        return results

    async def _send_batch(self, operations: Sequence[Put | Delete], exempt_policies: tuple[bytes, ...]) -> BatchResults:
        """Send the operations as a batch. Send a single operation as a plain write, which has no JSON overhead."""
        if len(operations) > 1 or exempt_policies:  # Only a batch can be exempt.
            return await self.store.batch(operations, replace(self._options, exempt_policies=exempt_policies))
        try:
            return [await self.store.write(operations[0], self._options)]
        except KvstoreError as error:
            return [error]

    async def policies(self) -> PolicyTable:
        """Return the policies that the access token may manage. Raises Unsupported if the store cannot have any."""
        listed = await self.retry(history_store_of(self.store, self._options.timeout_s).policies)
        return to_table(listed)

    async def replica_count(self) -> int:
        """Return the N of a cluster, or 0 for any other store."""
        return await self.retry(self.store.replica_count) if isinstance(self.store, HttpStore) else 0

    async def write_policy(self, prefix: str, policy: Policy | None, timeout_s: float) -> None:
        """Set the policy of a prefix, or remove it if `policy` is None, without retries and whatever is lost."""
        if self.write_guard:
            await self.write_guard.before_write([])
        history = history_store_of(self.store, min(timeout_s, self.timeout_s))
        if policy is None:
            await history.remove_policy(prefix, accept_loss=True)
        else:
            await history.set_policy(prefix, policy, accept_loss=True)


def _is_invalid_key(result: object) -> bool:
    """Return True if a read failed because the key is invalid in this store, which means that it cannot exist there."""
    return isinstance(result, errors.BadRequest) and not isinstance(result, errors.TooLarge)


def _required_ttl_s(operation: Write, result: object) -> float:
    """Return the store's minimum TTL if a write was rejected because its TTL is shorter, or else 0."""
    if isinstance(result, KvstoreError) and result.fields.get("feature") == "ttl" and isinstance(operation, Put):
        shortest_s: float = result.fields.get("limit", 0)
        return shortest_s if isinstance(operation.ttl, int | float) and operation.ttl < shortest_s else 0
    return 0


def _item(entry: Entry | Value) -> KeyState:
    expires_s = inf if entry.expires_in is None else monotonic() + entry.expires_in
    return KeyState(entry.key, entry.value or b"", entry.content_type, expires_s, entry.version)
