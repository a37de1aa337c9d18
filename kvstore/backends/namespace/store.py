"""The Store behind `client.namespace()`.

Every method is written out, so that a method that is added to Store cannot reach the backend without the prefix.
"""

import copy
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from kvstore import values
from kvstore.backends.events import EventBatch, Freshness
from kvstore.backends.history import HistoryStore
from kvstore.backends.namespace.history import NamespacedHistory
from kvstore.backends.namespace.listing import Listing, NamespacedPageReader
from kvstore.backends.namespace.names import Names, RelativeErrors
from kvstore.backends.optional_members import history_store_of, optional_member
from kvstore.backends.store import (
    BatchResults,
    CallOptions,
    DirectReads,
    LeaderReport,
    PageCount,
    PrefetchingStore,
    Store,
    StoreIdentity,
)
from kvstore.cluster.model.locks.outcomes import BreakResult
from kvstore.errors import BadRequest, KvstoreError, Unsupported

if TYPE_CHECKING:
    from kvstore.backends.copy_state import CopyState
    from kvstore.cluster.model.usage import UsagePage, UsageQuery


class NamespacedStore:
    """The part of a backend under a prefix. It has the same optional interfaces as that backend."""

    def __init__(self, store: Store, prefix: str) -> None:
        names = Names(prefix)
        if isinstance(store, NamespacedStore):
            names = Names(store.namespace + prefix)
            store = store._store  # noqa: SLF001
        self._store: Store = store
        self._names = names
        self._errors = RelativeErrors(names)
        self.namespace: str = names.prefix
        self.timeout_s = store.timeout_s
        self.cleanups = optional_member(store, lambda full: full.cleanups)
        self.close_blocking = optional_member(store, lambda full: full.close_blocking)
        self.works_between_calls = optional_member(store, lambda full: full.works_between_calls)
        if optional_member(store, lambda full: full.read_direct):
            self.read_direct = partial(_read_direct, cast(DirectReads, store), names)
        if optional_member(store, lambda full: full.page_reader):
            self.page_reader = partial(NamespacedPageReader, cast(PrefetchingStore, store), names)

    def __reduce__(self) -> tuple[Any, ...]:
        """Give each copy a backend of its own, even if several namespaces are in one pickle."""
        return NamespacedStore, (copy.copy(self._store), self.namespace)

    def identity(self) -> StoreIdentity:
        address, token = self._store.identity()
        return StoreIdentity((*address, self.namespace), token)

    async def open(self) -> None:
        await self._store.open()

    async def close(self) -> None:
        await self._store.close()

    # -- keys ------------------------------------------------------------------------------------------------------

    async def read(self, operation: values.Get, options: CallOptions) -> values.Value | None:
        with self._errors:
            return self._names.relative_result(await self._store.read(self._names.full_step(operation), options))

    async def exists(self, key: str, options: CallOptions) -> bool:
        with self._errors:
            return await self._store.exists(self._names.full_key(key), options)

    async def write(self, operation: values.Put | values.Delete, options: CallOptions) -> values.Written:
        names = self._names
        with RelativeErrors(names, options.idempotency_key):
            return names.relative_result(
                await self._store.write(names.full_step(operation), names.full_options(options))
            )

    async def edit(self, operation: values.AtomicUpdate, options: CallOptions) -> Any:
        names = self._names
        with RelativeErrors(names, options.idempotency_key):
            return names.relative_result(
                await self._store.edit(names.full_step(operation), names.full_options(options))
            )

    async def txn(
        self, compare: Sequence[values.Compare], steps: Sequence[values.TxnStep], options: CallOptions
    ) -> list[Any]:
        names = self._names
        compare = [names.full_step(comparison) for comparison in compare]
        steps = [names.full_step(step) for step in steps]
        with RelativeErrors(names, options.idempotency_key):
            results = await self._store.txn(compare, steps, names.full_options(options))
        return [names.relative_result(result) for result in results]

    async def batch(self, operations: Sequence[values.BatchStep], options: CallOptions) -> BatchResults:
        names = self._names
        sent: list[values.BatchStep] = []
        refused: dict[int, BadRequest] = {}
        for index, operation in enumerate(operations):
            try:
                sent.append(names.full_step(operation))
            except BadRequest as error:
                refused[index] = error
        with RelativeErrors(names, options.idempotency_key):
            received = await self._store.batch(sent, names.full_options(options))
        results = (
            names.relative_error(result, options.idempotency_key)
            if isinstance(result, KvstoreError)
            else names.relative_result(result)
            for result in received
        )
        return [refused.get(index) or next(results) for index in range(len(operations))]

    # -- prefixes --------------------------------------------------------------------------------------------------

    async def page(self, prefix: str, after: str | None, limit: int, options: CallOptions) -> values.ListPage:
        full = Listing(self._names, prefix, after, options)
        return full.relative_page(await self._store.page(full.prefix, full.after, limit, full.options))

    async def count_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        full = Listing(self._names, prefix, after, options)
        count, cursor = await self._store.count_page(full.prefix, full.after, full.options)
        return count, full.relative_cursor(cursor)

    async def delete_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        full = Listing(self._names, prefix, after, options)
        with RelativeErrors(self._names, options.idempotency_key):
            count, cursor = await self._store.delete_page(full.prefix, full.after, full.options)
        return count, full.relative_cursor(cursor)

    async def changes(
        self, prefix: str, after: str | None, *, with_values: bool, freshness: Freshness | None = None
    ) -> AsyncGenerator[EventBatch]:
        """Pass on each batch without reading ahead, which `freshness` relies on."""
        names = self._names
        batches = self._store.changes(names.prefix + prefix, after, with_values=with_values, freshness=freshness)
        async with aclosing(batches):
            async for batch in batches:
                events = [names.relative_result(event) for event in batch.events if names.contains(event.key)]
                intents = [names.relative_result(intent) for intent in batch.intents if names.contains(intent.key)]
                yield replace(batch, events=events, intents=intents)

    def history_store(self, timeout_s: float) -> HistoryStore:
        return NamespacedHistory(history_store_of(self._store, timeout_s), self._names)

    # -- locks and votes -------------------------------------------------------------------------------------------

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float | None
    ) -> values.LockLease:
        full_name = self._names.full_lock_name(name)
        with self._errors:
            lease = await self._store.acquire(
                full_name, owner=owner, ttl_s=ttl_s, wait_s=wait_s, permits=permits, timeout_s=timeout_s
            )
        return replace(lease, name=name)

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        with self._errors:
            await self._store.renew(self._names.full_lock_name(name), token, timeout_s=timeout_s)

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        with self._errors:
            await self._store.release(self._names.full_lock_name(name), token, timeout_s=timeout_s)

    async def break_lock(self, name: str, fences: Sequence[int], *, timeout_s: float | None) -> BreakResult:
        with self._errors:
            return await self._store.break_lock(self._names.full_lock_name(name), fences, timeout_s=timeout_s)

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        with self._errors:
            info = await self._store.lock_info(self._names.full_lock_name(name), timeout_s=timeout_s)
        return self._names.relative_result(info, "name")

    async def leaders(self, name: str) -> AsyncGenerator[LeaderReport]:
        with self._errors:
            async with aclosing(self._store.leaders(self._names.full_lock_name(name))) as reports:
                async for report in reports:
                    yield replace(report, name=name) if isinstance(report, values.Leader) else report

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        held = await self._store.locks(self.namespace + prefix, timeout_s=timeout_s)
        return [self._names.relative_result(info, "name") for info in held if self._names.contains(info.name)]

    async def propose(
        self, name: str, candidate: str, value: Any, *, ttl_s: float | None = None, timeout_s: float | None
    ) -> values.Decision:
        full_name = self._names.full_lock_name(name)
        with self._errors:
            decision = await self._store.propose(full_name, candidate, value, ttl_s=ttl_s, timeout_s=timeout_s)
        return replace(decision, name=name)

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        with self._errors:
            decision = await self._store.decision(self._names.full_lock_name(name), timeout_s=timeout_s)
        return self._names.relative_result(decision, "name")

    # -- methods that only commands use, and that concern the whole store ------------------------------------------

    async def usage_page(self, query: UsageQuery, *, timeout_s: float | None) -> UsagePage:
        raise _needs_whole_store("usage")

    def copy_state(self, prefix: str, timeout_s: float) -> CopyState:
        raise _needs_whole_store("copy")

    def reject_writes_if_promoted(self) -> None:
        raise _needs_whole_store("copy")


def _read_direct(store: DirectReads, names: Names, key: str, options: CallOptions) -> values.Value | UnsetType | None:
    found = store.read_direct(names.prefix + key, options) if key else UNSET
    return replace(found, key=key) if isinstance(found, values.Value) else found


def _needs_whole_store(feature: str) -> Unsupported:
    return Unsupported(
        f"Unsupported feature: {feature} does not work in a namespace. Nothing was done.", feature=feature
    )
