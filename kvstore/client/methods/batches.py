"""The methods that read or write many given keys: batch(), and get_many() and put_many() on top of it.

The synchronous client shows these docstrings too, so they must not assume `await`.
"""

from collections.abc import Iterable, Mapping, Sequence, Sized
from typing import Any, Unpack, overload

from kvstore.api.rules import validation
from kvstore.backends.arguments import normalize_batch_operation, to_bytes, to_text, with_bound
from kvstore.backends.store import BatchResults
from kvstore.client.methods.base import ClientBase, exists_as_version_mismatch
from kvstore.client.methods.overloads import BatchOptions
from kvstore.client.methods.result_keys import with_namespace
from kvstore.cluster.runtime.workers import in_batches
from kvstore.errors import BadRequest, KvstoreError, NotApplied, OutcomeUnknown, TooLarge
from kvstore.values import (
    BatchStep,
    Consistency,
    Count,
    Data,
    Delete,
    Duration,
    Get,
    Operation,
    PartialUpdate,
    Put,
    Value,
    Written,
)

KeysAndValues = Mapping[str, Data] | Iterable[tuple[str, Data]]
KEYS_PER_BATCH = 500
BYTES_PER_BATCH = 2 << 20
"""get_many() and put_many() stay well below the limits of a batch, so that a batch fits into the default timeout."""
KEYS_PER_FIRST_READ = 100
"""The size of the first batch of get_many(). The sizes of its values determine the size of the next batch."""


class AsyncBatches(ClientBase):
    """The methods of AsyncClient that send many independent operations in few requests."""

    @overload
    async def batch(
        self, operations: Sequence[Get], **options: Unpack[BatchOptions]
    ) -> list[Value | KvstoreError | None]: ...
    @overload
    async def batch(
        self, operations: Sequence[Put | Delete], **options: Unpack[BatchOptions]
    ) -> list[Written | KvstoreError]: ...
    @overload
    async def batch(
        self, operations: Sequence[Operation], **options: Unpack[BatchOptions]
    ) -> list[Value | Written | KvstoreError | None]: ...
    @overload
    async def batch(self, operations: Sequence[BatchStep], **options: Unpack[BatchOptions]) -> BatchResults: ...
    async def batch(
        self,
        operations: Sequence[BatchStep],
        *,
        consistency: Consistency | None = None,
        r: Count | None = None,
        max_staleness: Duration | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Run many independent operations in one request. Unlike a transaction, a batch is not atomic.

        Operations on the same key take effect in the order given. One that fails does not affect the others.

        Args:
            operations: Up to 1,000 operations, with at most 16 MiB of values in total.
            consistency: The consistency level: "strong", "weak" or "eventual". The default is the client's level. A
                batch with an `Incr`, `Append` or `Patch` has the same default as `incr()`.
            r: How many replicas must respond: a number, "one", "local" (a majority at the node's site), "quorum" or
                "all". The default is a majority at the strong level, and one at the others.
            max_staleness: The bound on staleness, as for `get()`. The batch must contain only gets. The `age` in each
                receipt is the highest of the batch.
            w: How many replicas must have the write on disk: a number, "one", "local" (a majority at the node's site),
                "quorum" or "all". The default is a majority at the strong level, and one at the others.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            One result per operation, in order. The result of a `Get` is a `Value` or None, that of an `Incr` is the new
                number, and that of any other write is a `Written`. The result of an operation that failed, or whose
                outcome is unknown, is a `KvstoreError`.

        Raises:
            TooLarge: The batch exceeds a size limit.
            NotApplied: The whole batch was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: Each write in the batch may or may not have been applied.
            ReadFailed: The batch contains only reads, and it failed or timed out.
        """
        operations = [*operations]
        if max_staleness is not None:
            validation.require_only_gets(any(isinstance(each, Put | Delete | PartialUpdate) for each in operations))
        if (
            self._consistency
            and not consistency
            and any(issubclass(kind, PartialUpdate) for kind in set(map(type, operations)))
        ):
            consistency = "strong"
        options = self._call_options(consistency, timeout, idempotency_key, r=r, w=w)
        if max_staleness is not None:
            fence = next((each.fence for each in operations if isinstance(each, Get) and each.fence is not None), None)
            options = with_bound(options, max_staleness, consistency=consistency, fence=fence)
        steps = [*map(normalize_batch_operation, operations)]
        sent = [step for step in steps if not isinstance(step, BadRequest)]
        store = await self._open_store()
        results = await store.batch(sent, options)
        if len(sent) < len(steps):
            received = iter(results)
            results = [step if isinstance(step, BadRequest) else next(received) for step in steps]
        for index, result in enumerate(results):
            if not isinstance(result, Written):
                results[index] = exists_as_version_mismatch(operations[index], result)
            elif result.level != "strong":  # A mirror needs the key only of a weaker write.
                with_namespace(result, store)
        return results

    async def get_many(
        self,
        keys: Iterable[str],
        *,
        consistency: Consistency | None = None,
        r: Count | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> dict[str, Value]:
        """Read any number of keys, in as many batches as needed. The result is not a snapshot.

        Args:
            keys: The keys to read.
            consistency: The consistency level, as for `batch()`.
            r: How many replicas must respond, as for `batch()`.
            max_staleness: The bound on staleness, as for `get()`.
            timeout: The time limit of each batch. The default is the client's timeout.

        Returns:
            The values by key, in the order of `keys`. A key that does not exist is left out.

        Raises:
            KvstoreError: A key could not be read. The error is that of `get()`.
        """
        wanted = distinct_keys(keys)
        found: dict[str, Value] = {}
        unread = wanted[::-1]
        batch_keys = min(KEYS_PER_FIRST_READ, KEYS_PER_BATCH)
        while unread:
            gets = [Get(unread.pop()) for _ in range(min(batch_keys, len(unread)))]
            results = await self.batch(gets, consistency=consistency, r=r, max_staleness=max_staleness, timeout=timeout)
            batch_keys = _keys_per_read([len(result.value) for result in results if isinstance(result, Value)])
            did_not_fit = []
            for get, result in zip(gets, results, strict=True):
                if isinstance(result, Value):
                    found[get.key] = result
                elif isinstance(result, TooLarge) and len(gets) > 1:  # The response has reached its size limit.
                    did_not_fit.append(get.key)
                elif result is not None:
                    raise result
            if did_not_fit:
                unread += reversed(did_not_fit)
                batch_keys = max(1, min(batch_keys, len(gets) - len(did_not_fit)))
        return {key: found[key] for key in wanted if key in found}

    async def put_many(
        self,
        values: KeysAndValues,
        *,
        ttl: Duration | None = None,
        content_type: str | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Write any number of keys, in as many batches as needed. Unlike a transaction, the call is not atomic.

        The keys and the types of the values are checked before anything is written.

        Args:
            values: The keys and their values, as a mapping or as pairs. If a key is repeated, its last value counts.
            ttl: The time to live of each value. By default the values never expire.
            content_type: The media type to store with each value, as for `put()`.
            consistency: The consistency level, as for `batch()`.
            w: How many replicas must have each write on disk, as for `batch()`.
            timeout: The time limit of each batch. The default is the client's timeout.

        Raises:
            TypeError: A value is neither bytes nor str.
            NotApplied: No key was written.
            OutcomeUnknown: Some keys may have been written, and others not. The error's `fields["written"]` is the
                number of confirmed writes, and its `__cause__` is the failure. You can call `put_many()` again.
        """
        by_key = values_by_key(values)
        written = 0
        all_puts = (Put(key, value, ttl=ttl, content_type=content_type) for key, value in by_key.items())
        for puts in in_batches(all_puts, lambda put: len(to_bytes(put.value)), BYTES_PER_BATCH, KEYS_PER_BATCH):
            try:
                results = await self.batch(puts, consistency=consistency, w=w, timeout=timeout)
            except KvstoreError as error:
                results = [error] * len(puts)
            pairs = zip(puts, results, strict=True)
            failures = [(put.key, result) for put, result in pairs if isinstance(result, KvstoreError)]
            written += len(puts) - len(failures)
            if not failures:
                continue
            key, cause = next((each for each in failures if not isinstance(each[1], NotApplied)), failures[0])
            if not written and isinstance(cause, NotApplied):
                raise cause
            reason = cause.detail if isinstance(cause, NotApplied) else "It was not confirmed, and may be applied."
            detail = (
                f"Partial write: {written:,} of {len(by_key):,} keys are confirmed, and the others may be missing. "
                f"The write of {key!r} failed: {reason}"
            )
            raise OutcomeUnknown(detail, written=written, key=key) from cause


def distinct_keys(keys: Iterable[str]) -> list[str]:
    """Return the keys as text, in their order and without repetitions. Raise TypeError for a single key."""
    if isinstance(keys, str | bytes):
        raise TypeError("get_many() takes a list of keys, not one key. Use get() for one key.")
    return [*dict.fromkeys(to_text("a key", key) for key in keys)]


def values_by_key(values: KeysAndValues) -> dict[str, bytes]:
    """Check the keys and values of put_many(), and return the last value of each key."""
    checked = {}
    for pair in values.items() if isinstance(values, Mapping) else values:
        if isinstance(pair, str | bytes | Mapping) or not isinstance(pair, Sized) or len(pair) != 2:
            raise TypeError("put_many() takes a mapping or pairs of a key and a value. Nothing was written.")
        name, value = pair
        key = to_text("a key", name)
        validation.key(key.encode())
        checked[key] = to_bytes(value)
    return checked


def _keys_per_read(sizes: Sequence[int]) -> int:
    """Return how many keys to read in one batch, given the sizes of the values in the previous batch."""
    if not any(sizes):
        return KEYS_PER_BATCH
    return max(1, min(KEYS_PER_BATCH, BYTES_PER_BATCH * len(sizes) // sum(sizes)))
