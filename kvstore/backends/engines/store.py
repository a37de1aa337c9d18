"""The Store implementation for etcd and other engines, built only on the Engine interface in engine.py."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from copy import copy
from functools import partial
from itertools import zip_longest
from typing import Any
from weakref import WeakValueDictionary

import msgspec

from kvstore import errors, values
from kvstore.api.failures.error_mapping import lock_lost_error
from kvstore.api.failures.outages import WRITE_OUTAGES
from kvstore.api.idempotency import fingerprints
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.operations import returns_stored_value
from kvstore.api.paths import is_generated_key
from kvstore.api.rules import validation
from kvstore.backends import local_ops
from kvstore.backends.credentials import Credentials
from kvstore.backends.engines import layout, locks, observe, votes, watch
from kvstore.backends.engines.address import resolve_engine
from kvstore.backends.engines.batches import EngineBatch
from kvstore.backends.engines.calls import EngineCall, contention_error
from kvstore.backends.engines.copy_state import EngineCopyState
from kvstore.backends.engines.engine import Engine
from kvstore.backends.engines.idempotency import IdempotencyRecord
from kvstore.backends.engines.layout_version import LayoutVersion
from kvstore.backends.engines.leases import LeaseCache
from kvstore.backends.engines.mirrors.revision_feed import RevisionFeed
from kvstore.backends.engines.policies import EnginePolicies
from kvstore.backends.engines.promotion import PromotionCondition
from kvstore.backends.engines.reads import Moment, PageScanner
from kvstore.backends.engines.server_clock import wall_ms
from kvstore.backends.engines.sweeper import EngineSweeper
from kvstore.backends.engines.tenancy import TenantCache
from kvstore.backends.engines.transactions import OptimisticTransaction, is_blind, replayed_results
from kvstore.backends.engines.usage import read_usage_page
from kvstore.backends.events import EventBatch, Freshness
from kvstore.backends.list_cursor import ListCursor
from kvstore.backends.local_ops import BatchItem, ValidatedOp
from kvstore.backends.local_store import LocalStore
from kvstore.backends.orphaned_locks import ACQUIRE_ADVICE, RELEASE_ADVICE, try_release
from kvstore.backends.stalls import STALL_TIMEOUTS
from kvstore.backends.store import BatchResults, CallOptions, LeaderReport, PageCount, StoreIdentity
from kvstore.backends.version_filter import VersionFilter
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.outcomes import BreakResult
from kvstore.cluster.model.locks.state import LockGrant, LockRequest, token_digest
from kvstore.cluster.model.locks.vote import VoteDecision
from kvstore.cluster.model.usage import UsagePage, UsageQuery
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import wait_until_ended

REVISION_MAX = 1 << 48
"""A number higher than any revision that an engine such as etcd will ever reach.

Versions from a cluster or a file contain a timestamp and are far higher, so this bound tells them from engine
revisions.
"""


class EngineStore(LocalStore):
    """A store whose data is in an engine such as etcd. The Store protocol documents each method in full."""

    def __init__(
        self, address: Sequence[str], credentials: Credentials, timeout_s: float, idempotent: bool, retry: bool
    ) -> None:
        """Parse the address without connecting. Raise ValueError if the address is invalid.

        Args:
            address: One or more URLs of the engine's members, such as `etcd://host1,host2`.
            credentials: The TLS settings.
            timeout_s: The default timeout of a call.
            idempotent: Whether every write commits an idempotency record, which makes the write safe to retry.
            retry: Whether a call keeps retrying while all members refuse connections.
        """
        super().__init__(timeout_s)
        self._constructor_arguments = address, credentials, timeout_s, idempotent, retry
        self._engine_factory, self._address = resolve_engine(address, credentials)
        self._idempotent = idempotent
        self._retries_unreachable = retry
        self._engine: Engine | None = None
        self._promotion: PromotionCondition | None = None
        self._floor = locks.TokenFloor()
        self._sweeper = EngineSweeper(self._call, self.cleanups)
        self.on_invalid_key: Callable[[bytes, bool], None] | None = None
        """See EngineCall.on_invalid_key. Without it, a listing logs a warning."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the constructor arguments, so that another process opens its own connections."""
        return EngineStore, self._constructor_arguments

    def identity(self) -> StoreIdentity:
        address = self._address
        members = sorted({f"{host}:{port}" for host, port in address.members})
        return StoreIdentity((address.name, *members, address.user))

    async def open(self) -> None:
        """Create the engine object on the running event loop. Nothing is sent until the first call."""
        self._engine = self._engine_factory(self._address)
        self._leases = LeaseCache()
        self._revision_feed = RevisionFeed(self._engine)
        self._layout_version = LayoutVersion()
        self._tenant_cache = TenantCache()
        self._loop = asyncio.get_running_loop()
        self._key_locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._was_reached = False
        """True once a lock request has reached the engine. A later failure is then an outage, not a wrong address."""
        await super().open()

    async def close(self) -> None:
        """Close the connections to the engine, after all cancelled lock requests have left their queues."""
        if self._engine is None or self._loop is not asyncio.get_running_loop():
            return
        try:
            await super().close()
        finally:
            await self._engine.close()

    # -- keys and values -------------------------------------------------------------------------------------------

    async def read(self, operation: values.Get, options: CallOptions) -> values.Value | None:
        """Return the value of a key, or None if the key does not exist."""
        version_filter = VersionFilter(operation.key, options, REVISION_MAX)
        validated = local_ops.validate_operation(operation, self._consistency_level(options))
        (found,) = self._finish(await self._run_transaction([validated], options), options)
        timeout_s = options.timeout_s
        return await version_filter.apply(found, lambda: self._call(timeout_s, is_read=True).current_revision())

    async def page(self, prefix: str, after: str | None, limit: int, options: CallOptions) -> values.ListPage:
        """Return one page of the keys with a prefix."""
        scanner = await self._scanner(ListCursor(prefix, after, options.listing), options)
        count = validation.limit(limit) if options.snapshot is None else min(limit, LIST_LIMIT_MAX)
        return await scanner.page(count, options.with_values)

    async def count_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """Count one page of the keys with a prefix, without fetching their values."""
        scanner = await self._scanner(ListCursor(prefix, after), options)
        keys, next_after = await scanner.keys()
        return len(keys), next_after

    async def unlisted_keys(self) -> list[bytes]:
        """Return the first keys outside the range that listings and watches read, if the user may see them."""
        call = self._call(None, is_read=True)
        keys: list[bytes] = []
        for first, end in layout.UNLISTED_RANGES:
            with suppress(errors.NotAllowed):
                found = await call.retry(partial(call.engine.scan, first, end, LIST_LIMIT_MAX, with_values=False))
                keys += [cell.key for cell in found.cells]
        return keys

    async def usage_page(self, query: UsageQuery, *, timeout_s: float | None) -> UsagePage:
        return await read_usage_page(self._call(timeout_s, is_read=True), query)

    async def delete_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """List one page of the keys with a prefix, and delete those keys as a batch."""
        level = self._consistency_level(options)
        bounds = local_ops.validate_page_bounds(prefix, after)
        call = self._call(options.timeout_s)
        request = fingerprints.prefix_delete_fingerprint(*bounds)
        record = IdempotencyRecord(options.idempotency_key, request)
        if record.has_caller_key and (found := await record.find(call)):
            deleted, next_after = record.results(found)
            return deleted, next_after
        keys, next_after = await PageScanner(call, Level.STRONG, ListCursor(prefix, after)).keys()
        deletes = [local_ops.validate_operation(values.Delete(key), level) for key in keys]
        # Only the batch can safely repeat a commit whose outcome is unknown, so it gets all the time of a stall.
        call = self._call((1 + STALL_TIMEOUTS) * (options.timeout_s or self.timeout_s))
        results = await EngineBatch(call, self._leases, deletes, level, None, self._idempotent).run()
        if (deleted := sum(isinstance(result, values.Written) for result in results)) < len(keys):
            raise errors.OutcomeUnknown(
                f"Prefix delete incomplete: at least {deleted:,} keys were deleted, and others may remain. "
                "Delete the prefix again.",
                deleted=deleted,
            )
        if record.has_caller_key:
            try:
                await self._store_record(call, record, [deleted, next_after])
            except errors.KvstoreError as error:  # The keys are deleted, so no error may say that nothing was applied.
                unknown = call.unknown_outcome_error(record.idempotency_key)
                raise errors.OutcomeUnknown(unknown.detail, deleted=deleted, **unknown.fields) from error
        return deleted, next_after

    def changes(
        self, prefix: str, after: str | None, *, with_values: bool, freshness: Freshness | None = None
    ) -> AsyncGenerator[EventBatch]:
        """Stream the changes to the keys with a prefix, including the changes that other programs make."""
        encoded_prefix, _ = local_ops.validate_page_bounds(prefix, None)
        call = self._call(None, is_read=True)
        return watch.changes(call, encoded_prefix, after, with_values, freshness, self._revision_feed)

    def copy_state(self, prefix: str, timeout_s: float) -> EngineCopyState:
        return EngineCopyState(partial(self._call, timeout_s), prefix)

    def history_store(self, timeout_s: float) -> EnginePolicies:
        return EnginePolicies(partial(self._call, timeout_s))

    def reject_writes_if_promoted(self) -> None:
        self._promotion = PromotionCondition()

    async def _run_batch(
        self, operations: Sequence[values.BatchStep], items: Sequence[BatchItem], level: Level, options: CallOptions
    ) -> BatchResults:
        key = options.idempotency_key
        is_read = all(isinstance(operation, values.Get) for operation in operations)
        call = self._call(options.timeout_s, is_read=is_read)
        checked = list(items)
        for index, item in enumerate(items):
            if isinstance(item, ValidatedOp):
                try:
                    await self._check_supported(call, item)
                except errors.BadRequest as error:
                    checked[index] = error
        if key is not None:  # This comes before any commit, because the key may belong to a different request.
            checked = await self._items_of_first_call(copy(call), key, operations, checked)
        level = level if options.session is None else Level.STRONG
        return await EngineBatch(call, self._leases, checked, level, key, self._idempotent).run()

    async def _items_of_first_call(
        self, call: EngineCall, key: str, operations: Sequence[values.BatchStep], items: list[BatchItem]
    ) -> list[BatchItem]:
        """Return a batch's operations as they were validated on the first call with this idempotency key.

        A retry must split the batch into the same commits as the first call, or it would not find their idempotency
        records. The split depends on which operations are invalid, and that can change with the consistency level and
        the engine's settings. The first call therefore stores which operations were invalid.
        """
        invalid = [item if isinstance(item, errors.KvstoreError) else None for item in items]
        request = fingerprints.batch_fingerprint(operations)
        results = [len(items), *invalid] if any(invalid) else [len(items)]
        first_results = await self._store_record(call, IdempotencyRecord(key, request), results)
        return [
            error or local_ops.validate_operation(operation, Level.STRONG)
            for operation, error in zip_longest(operations, first_results[1:])
        ]

    async def _run_transaction(self, operations: Sequence[ValidatedOp], options: CallOptions) -> list[Any]:
        call = self._call(options.timeout_s, is_read=not any(operation.edit.writes for operation in operations))
        record = self._idempotency_record(operations, options)
        try:
            for operation in operations:
                await self._check_supported(call, operation)
            # A strong read satisfies any session or `at_least`, unless the engine was restored. See VersionFilter.
            needs_strong = options.session is not None or options.at_least
            level = Level.STRONG if needs_strong else self._consistency_level(options)
            transaction = OptimisticTransaction(call, self._leases, [operations], level, record)
            contended_keys = {key for key, edit, _ in operations if edit.writes and not is_blind(edit)}
            async with await self._lock_keys(call, contended_keys):
                return await transaction.run()
        except errors.TooLarge, errors.Unsupported:  # The first call may have met other limits of the engine.
            if record is None or not record.has_caller_key or (found := await record.find(call)) is None:
                raise
            return replayed_results(record, found)
        except (errors.Unavailable, errors.NoNodeReachable, errors.NotAllowed) as error:
            # Unlike the other outages, these errors claim that nothing was written.
            if is_generated_key(options.idempotency_key):  # The first call may have been applied.
                raise call.unknown_outcome_error(options.idempotency_key) from error
            raise

    async def _scanner(self, cursor: ListCursor, options: CallOptions) -> PageScanner:
        call = self._call(options.timeout_s, is_read=True)
        level = self._consistency_level(options)
        level = level if options.session is None else Level.STRONG
        if (snapshot := options.snapshot) is None:
            return PageScanner(call, level, cursor)
        if not snapshot.id:
            # The time is taken first. A later time could hide a value whose TTL was extended after the revision.
            started_ms = wall_ms()
            snapshot.last_version = await call.current_revision()
            snapshot.id = f"{snapshot.last_version} {started_ms + call.clock_offset_ms}"
        return PageScanner(call, level, cursor, Moment(*map(int, snapshot.id.split())))

    async def _check_supported(self, call: EngineCall, operation: ValidatedOp) -> None:
        """Raise Unsupported if the operation names a reserved key, or a TTL that is too short for the engine."""
        layout.check_not_reserved(operation.key)
        if operation.edit.ttl_ms:
            await self._leases.check_ttl(call, operation.edit.ttl_ms)

    def _idempotency_record(self, operations: Sequence[ValidatedOp], options: CallOptions) -> IdempotencyRecord | None:
        """Return the idempotency record to commit with the operations, or None if they need no record."""
        if options.idempotency_key is not None:
            return IdempotencyRecord(options.idempotency_key, local_ops.fingerprint(operations))
        if not self._idempotent or not any(local_ops.may_change(operation.edit) for operation in operations):
            return None
        if any(returns_stored_value(operation.edit) for operation in operations):
            return IdempotencyRecord()  # Store a second copy of a value only if the caller gave a key.
        return IdempotencyRecord(None, local_ops.fingerprint(operations), is_generated=True)

    async def _store_record(self, call: EngineCall, record: IdempotencyRecord, results: list[Any]) -> list[Any]:
        """Commit an idempotency record by itself unless it already exists, and return the results that it holds."""
        while (found := await record.find(call)) is None:
            lease = await self._leases.for_idempotency_record(call)
            if await call.commit({record.key: 0}, [record.write(results, lease)]):
                return results
            self._leases.invalidate()
        return record.results(found)

    async def _lock_keys(self, call: EngineCall, keys: set[bytes]) -> AsyncExitStack:
        """Make this client's calls on the same keys run one at a time, so that their commits do not conflict."""
        async with AsyncExitStack() as stack:
            try:
                async with timers.timeout(call.remaining_s):
                    for key in sorted(keys):
                        await stack.enter_async_context(self._key_locks.setdefault(key, asyncio.Lock()))
            except TimeoutError:
                raise contention_error() from None
            return stack.pop_all()

    # -- locks -----------------------------------------------------------------------------------------------------

    async def _acquire(self, name: str, request: LockRequest, wait_s: float, timeout_s: float | None) -> LockGrant:
        waiter = locks.EngineLockWaiter(
            self._call(timeout_s), self._floor, name, request, wait_s, was_reached=self._was_reached
        )
        try:
            with ACQUIRE_ADVICE:
                return await waiter.acquire()
        except BaseException as error:
            cleanup = self.cleanups.keep_trying(partial(try_release, lambda: waiter.cancel(self._call(timeout_s))))
            if isinstance(error, errors.LockHeld):
                await wait_until_ended(cleanup)
            raise
        finally:
            self._was_reached |= waiter.was_reached

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Restart the lease of a held lock. Raise LockLost if the caller's lock token no longer holds it."""
        call = self._call(timeout_s)
        if not await call.retry(call.engine.renew, await _holder_lease(call, name, token)):
            raise lock_lost_error()

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Release a held lock by revoking its lease. Raise LockLost if the caller's lock token no longer holds it.

        After a temporary error, keep trying in the background.
        """
        try:
            with RELEASE_ADVICE:
                await self._release(name, token, timeout_s)
        except WRITE_OUTAGES:
            self.cleanups.retry(partial(try_release, partial(self._release, name, token, None)))
            raise

    async def _release(self, name: str, token: str, timeout_s: float | None) -> None:
        call = self._call(timeout_s)
        lease = await _holder_lease(call, name, token)
        call.is_outcome_unknown = True  # Any revoke request that fails from here on may still have been applied.
        with call.writing():
            await call.retry(call.engine.revoke, lease)

    async def break_lock(self, name: str, fences: Sequence[int], *, timeout_s: float | None) -> BreakResult:
        """Remove the holders that have these fencing tokens, and raise the lock's fencing token if there were any."""
        return await locks.break_lock(self._call(timeout_s), validation.lock_name(name.encode()), fences)

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        """Return the holders of a lock and the number of its waiters, or None if the lock is free."""
        key = layout.lock_key(validation.lock_name(name.encode()))
        return next(iter(await locks.list_held_locks(self._call(timeout_s, is_read=True), key)), None)

    def leaders(self, name: str) -> AsyncGenerator[LeaderReport]:
        return observe.leaders(self._call(None, is_read=True), validation.lock_name(name.encode()))

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        """Return all held locks whose names start with `prefix`."""
        local_ops.validate_page_bounds(prefix, None)
        return await locks.list_held_locks(self._call(timeout_s, is_read=True), layout.lock_prefix(prefix))

    # -- votes -----------------------------------------------------------------------------------------------------

    async def propose(
        self, name: str, candidate: str, value: Any, *, ttl_s: float | None = None, timeout_s: float | None
    ) -> values.Decision:
        """Propose a candidate in a vote, and return the vote's result. The first proposal wins."""
        proposal = validation.proposal(validation.owner("candidate", candidate), msgspec.json.encode(value))
        ttl_ms = 0 if ttl_s is None else validation.ttl_ms(ttl_s * 1000)
        voted = await votes.propose(self._call(timeout_s), _vote_key(name), proposal, ttl_ms)
        return local_ops.vote_result(name, voted.decision, voted.is_new)

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        """Return the result of a vote, or None if no candidate has been proposed yet."""
        found = await votes.decision(self._call(timeout_s, is_read=True), _vote_key(name))
        return None if found is None else local_ops.vote_result(name, found, False)

    async def votes(
        self, prefix: str, first: bytes, *, timeout_s: float | None
    ) -> tuple[dict[str, VoteDecision], bytes | None]:
        """Return one page of the votes with a prefix, for a copy, and the `first` of the next page."""
        return await votes.page(self._call(timeout_s, is_read=True), prefix, first)

    # -- call options ----------------------------------------------------------------------------------------------

    def _call(self, timeout_s: float | None, *, is_read: bool = False) -> EngineCall:
        assert self._engine is not None, "open() must be called first"
        timeout_s = self._timeout_or_default(timeout_s)
        name = self._address.name
        return EngineCall(
            self._engine,
            name,
            timeout_s,
            self._retries_unreachable,
            is_read,
            self._layout_version,
            self._promotion,
            self._sweeper.note_commit,
            tenant_cache=self._tenant_cache,
            on_invalid_key=self.on_invalid_key,
        )

    def _consistency_level(self, options: CallOptions) -> Level:
        for argument, count in (("r", options.r), ("w", options.w)):
            if count is not None:
                raise errors.Unsupported(
                    f"Unsupported argument {argument}={count}: {self._address.name} chooses its own quorum size. "
                    f"Nothing was done. Omit {argument}, and set a consistency level instead.",
                    feature=argument,
                )
        return Level.STRONG if options.consistency is None else validation.level(options.consistency)


async def _holder_lease(call: EngineCall, name: str, token: str) -> int:
    """Return the id of the lease under which a lock token holds a lock. Raise LockLost if it does not hold it."""
    claim_key = layout.lock_key(validation.lock_name(name.encode()), token_digest(validation.token(token)))
    claim = await call.read_cell(claim_key)
    if claim is None or claim.value != locks.HOLDS:
        raise lock_lost_error()
    return claim.lease


def _vote_key(name: str) -> bytes:
    return layout.VOTE + validation.lock_name(name.encode()).encode()
