"""The Store implementation for a shared file.

Every call on keys runs in one SQLite transaction. Locks and votes use the same algorithms as a cluster, with a row of
the file as their atomic register.
"""

import os
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from kvstore import values
from kvstore.api.failures.error_mapping import lock_lost_error
from kvstore.api.idempotency import fingerprints
from kvstore.api.rules import validation
from kvstore.api.rules.usage_scan import UsageScan, UsageScope
from kvstore.backends import local_ops
from kvstore.backends.events import EventBatch, Freshness
from kvstore.backends.file import entries, idempotency, observe, snapshots, watch
from kvstore.backends.file import listing as file_listing
from kvstore.backends.file.backups import FileBackups
from kvstore.backends.file.boot_id import monotonic_clock_id
from kvstore.backends.file.calls import FileCall, client_errors
from kvstore.backends.file.copy_state import FileCopyState, read_promotion
from kvstore.backends.file.history import FileHistory
from kvstore.backends.file.lock_waiter import FileLockWaiter
from kvstore.backends.file.policies import WriteScope, blame_history
from kvstore.backends.file.register import FileLeaseTracker, LockRegister, VoteRegister
from kvstore.backends.file.sweeper import FileSweeper
from kvstore.backends.file.transaction_runner import TransactionRunner
from kvstore.backends.list_cursor import ListCursor, end_of_subtree
from kvstore.backends.local_ops import BatchItem, ValidatedOp
from kvstore.backends.local_store import LocalStore
from kvstore.backends.store import TIMEOUT_S, BatchResults, CallOptions, LeaderReport, PageCount, StoreIdentity
from kvstore.backends.version_filter import VersionFilter
from kvstore.cluster.model.consistency import Level, Site
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.outcomes import BreakResult
from kvstore.cluster.model.locks.state import LockGrant, LockRequest, lock_key, lock_name_of, token_digest
from kvstore.cluster.model.locks.vote import Vote, vote_key
from kvstore.cluster.model.usage import NATIVE_LAYOUT, UsagePage, UsageQuery
from kvstore.cluster.runtime.clock import Clock, SystemClock
from kvstore.errors import DiskFull, KvstoreError, LockHeld, Unavailable
from kvstore.scheduling import waits
from kvstore.scheduling.threads import WorkerThread, may_wait_for_threads
from kvstore.storage.engine import StorageError
from kvstore.storage.ranges import KeyRange
from kvstore.storage.row_sizes import SizeBlock
from kvstore.storage.shared_file.direct import DirectReadDeclined
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction

HolderMethod = Callable[[RegisterLock, bytes, float], Awaitable[LockGrant | None]]

CLEANUP_TIMEOUT_S = 5.0
"""The timeout for leaving a lock's queue in the background after an acquire has failed or was cancelled."""
LOCKS_PAGE = 1_000
"""The number of locks that a listing of locks reads per transaction."""
RECORD_LOOKUP_TIMEOUT_S = 0.25
"""The timeout for reading an idempotency record after a write has failed. It is short because it delays the error."""
READS_PER_YIELD = 16
"""A task yields to the event loop after this many reads.

A read of the file normally completes without suspending its task, so a polling loop would otherwise starve all other
tasks.
"""
_SITE = Site("", entries.REPLICAS, entries.REPLICAS)


class FileStore(LocalStore):
    """A store in one file that the processes of a host share. The Store protocol documents each method in full."""

    works_between_calls = False

    def __init__(
        self, path: str | os.PathLike[str], *, timeout_s: float = TIMEOUT_S, clock: Clock | None = None
    ) -> None:
        """Create the store without opening the file. Raise ValueError if the path is empty or ":memory:"."""
        if os.fsdecode(path) in ("", ":memory:"):
            raise ValueError(f"Invalid path {os.fsdecode(path)!r}: the file backend needs the path of a file on disk.")
        super().__init__(timeout_s)
        self._clock = clock or SystemClock()
        self._random = random.Random()
        self._clock_id = monotonic_clock_id()
        self._sweeper = FileSweeper(self._clock, self._clock_id)
        self._file = SharedFile(path)
        self._runner = TransactionRunner(self._file, self._sweeper.step)
        self._precondition: Callable[[ReadTransaction], None] | None = None
        self._read_count = 0
        self._leases = FileLeaseTracker(self._clock)
        self._spare_trackers: list[FileLeaseTracker] = []
        """The trackers for describing locks. A tracker is not thread-safe, so each call takes one for itself."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the absolute path and the timeout, so that another process opens the file for itself."""
        return partial(FileStore, timeout_s=self.timeout_s), (self._file.path,)

    def identity(self) -> StoreIdentity:
        return StoreIdentity((f"file:{os.path.realpath(self._file.path)}",))

    async def open(self) -> None:
        """Open or create the file now, so that an unusable file is reported before the first operation."""
        await super().open()
        await self._call(None).read(lambda file: None)

    async def close(self) -> None:
        """Close the file after all running transactions have finished."""
        await super().close()
        await self._runner.close()

    async def reopen(self) -> None:
        """Switch to the file that is now at the path, after the open one was removed or replaced."""
        replaced = self._runner
        self._file = SharedFile(self._file.path)
        self._runner = TransactionRunner(self._file, self._sweeper.step)
        await replaced.close()
        await self.open()

    def close_blocking(self) -> None:
        """Close the file after the running transaction has finished, and wait for that if it is safe."""
        self._file.close(may_wait=may_wait_for_threads())

    # -- keys and values -------------------------------------------------------------------------------------------

    async def read(self, operation: values.Get, options: CallOptions) -> values.Value | None:
        """Return the value of a key, or None if the key does not exist. Read on the calling thread if possible."""
        version_filter = VersionFilter(operation.key, options)
        self._read_count += 1
        if self._read_count % READS_PER_YIELD == 0:
            await waits.sleep(0)
        found = self.read_direct(operation.key, options, may_queue=False) if operation.fence is None else UNSET
        if found is UNSET:
            level = self._consistency_level(options)
            (found,) = await self._run_operation(local_ops.validate_operation(operation, level), level, options)
            if isinstance(found, KvstoreError):
                raise found
        assert found is not UNSET
        timeout_s = options.timeout_s
        return await version_filter.apply(found, lambda: self._call(timeout_s).read(ReadTransaction.last_version))

    def read_direct(self, key: str, options: CallOptions, may_queue: bool = True) -> values.Value | UnsetType | None:
        """Read a key from the file on the caller's thread. Return UNSET if the caller must use read() instead.

        If another thread is reading in the same way, wait for that thread only if `may_queue` is True.
        """
        try:
            level = self._consistency_level(options)
            encoded_key = validation.key(key.encode())
            record = self._file.read_direct(encoded_key, may_queue)
        except DirectReadDeclined, KvstoreError, UnicodeEncodeError:
            return UNSET
        now_ms = self._clock.wall_ms()
        if record is not None and record.is_expired(now_ms):
            return UNSET  # An expired value must be deleted on disk before it is reported as absent.
        return entries.to_value(encoded_key, record, level, now_ms)

    async def count_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """Count one page of the keys with a prefix."""
        self._consistency_level(options)
        rows_max = file_listing.COUNTED_ROWS_MAX if options.snapshot is None else snapshots.ROWS_MAX
        work = partial(file_listing.count_page, cursor=ListCursor(prefix, after), rows_max=rows_max)
        return await self._read_page(work, options)

    async def usage_page(self, query: UsageQuery, *, timeout_s: float | None) -> UsagePage:
        """Add up one page of the usage. Each block has its own short transaction, so that writers get their turns."""

        async def read(ranges: Sequence[KeyRange], limit: int) -> SizeBlock:
            of_registers = ranges[0].start.startswith(NATIVE_LAYOUT.internal)
            return await self._call(timeout_s).read(lambda file: file.sizes(ranges, limit, of_registers=of_registers))

        prefix, _ = local_ops.validate_page_bounds(query.prefix, None)
        scan = UsageScan(query, UsageScope.of(prefix), NATIVE_LAYOUT, read, self._clock.wall_ms())
        return await scan.page(self._clock.monotonic_s, self._timeout_or_default(timeout_s))

    async def delete_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """Delete one page of the keys with a prefix, in one transaction."""
        level = self._consistency_level(options)
        bounds = local_ops.validate_page_bounds(prefix, after)
        identify = partial(fingerprints.prefix_delete_fingerprint, *bounds)
        is_repeatable = options.idempotency_key is not None
        work = partial(file_listing.delete_page, bounds[0], ListCursor(prefix, after), level, is_repeatable)
        deleted, next_after = await self._write_once(identify, work, options, bounds[0])
        return deleted, next_after

    async def page(self, prefix: str, after: str | None, limit: int, options: CallOptions) -> values.ListPage:
        """Return one page of the keys with a prefix."""
        self._consistency_level(options)
        cursor = ListCursor(prefix, after, options.listing)
        with_values = options.with_values
        if options.snapshot is None:
            count, size = validation.limit(limit), file_listing.PAGE_VALUE_BYTES_MAX
            return await self._read_page(
                lambda file, now_ms: file_listing.page(file, now_ms, copy(cursor), count, with_values, size), options
            )
        build = await self._read_page(
            lambda file, now_ms: snapshots.page(file, now_ms, copy(cursor), limit, with_values), options
        )
        with client_errors(is_read=True):
            return build() if waits.is_blocking() else await WorkerThread("kvstore listing").submit(build)

    async def _read_page[T](self, work: Callable[[ReadTransaction, int], T], options: CallOptions) -> T:
        """Call `work` with a transaction and the current time, to read one page of a listing or a count."""
        call = self._call(options.timeout_s)
        if (snapshot := options.snapshot) is None:
            return await call.read(call.timed(work))
        join = partial(snapshots.join, snapshot, snapshot.id)
        return await call.read(lambda file: work(file, join(file, self._clock.wall_ms)))

    def changes(
        self, prefix: str, after: str | None, *, with_values: bool, freshness: Freshness | None = None
    ) -> AsyncGenerator[EventBatch]:
        """Stream the changes that any process makes to the keys with a prefix."""
        encoded_prefix, _ = local_ops.validate_page_bounds(prefix, None)
        return watch.changes(self._call(None), encoded_prefix, after, with_values, freshness)

    def history_store(self, timeout_s: float) -> FileHistory:
        return FileHistory(self._call(timeout_s))

    def copy_state(self, prefix: str, timeout_s: float) -> FileCopyState:
        return FileCopyState(self._call(timeout_s), self._file.path, prefix)

    def reject_writes_if_promoted(self) -> None:
        self._precondition = lambda file: read_promotion(file).check()

    def backups(self, timeout_s: float) -> FileBackups:
        return FileBackups(self._call(timeout_s))

    def _call(self, timeout_s: float | None) -> FileCall:
        return FileCall(self._runner, self._clock, self._timeout_or_default(timeout_s), self._precondition)

    def _consistency_level(self, options: CallOptions) -> Level:
        level = Level.STRONG if options.consistency is None else validation.level(options.consistency)
        if options.r is not None:
            validation.replicas("r", options.r, level, _SITE)
        if options.w is not None:
            validation.replicas("w", options.w, level, _SITE)
        return level

    async def _run_operation(self, operation: ValidatedOp, level: Level, options: CallOptions) -> list[Any]:
        return await self._run_batch(None, [operation], level, options)

    async def _run_batch(
        self, batch: Sequence[values.BatchStep] | None, items: Sequence[BatchItem], level: Level, options: CallOptions
    ) -> BatchResults:
        """Run independent operations in one transaction, which takes the write lock only if it has to.

        `batch` is None for a single operation, which has its own fingerprint and raises the error of a policy.
        """
        work = partial(entries.run_operations, items, level, _author_of(options), is_batch=batch is not None)
        valid = [item for item in items if isinstance(item, ValidatedOp)]
        if not any(local_ops.may_change(item.edit) for item in valid):
            call = self._call(options.timeout_s)
            return await call.read(call.timed(work))

        def identify() -> bytes:
            return local_ops.fingerprint(valid) if batch is None else fingerprints.batch_fingerprint(batch)

        return await self._write_once(identify, work, options, valid)

    async def _run_transaction(self, operations: Sequence[ValidatedOp], options: CallOptions) -> list[Any]:
        identify = partial(local_ops.fingerprint, operations)
        work = partial(entries.run_transaction, operations, _author_of(options))
        return await self._write_once(identify, work, options, operations)

    async def _write_once(
        self, identify: Callable[[], bytes], work: idempotency.Work, options: CallOptions, scope: WriteScope
    ) -> list[Any]:
        """Run `work` in a write transaction, or replay the results recorded under the call's idempotency key.

        `identify` computes the fingerprint of the request. It is called only if there is an idempotency key.
        """
        call = self._call(options.timeout_s)
        is_read = not isinstance(scope, bytes) and not any(operation.edit.writes for operation in scope)
        lookup = None
        if (key := options.idempotency_key) is not None:
            request = identify()
            work = partial(idempotency.run_once, key, request, work)
            lookup = partial(idempotency.recorded_results, key, request)
        try:
            return await call.write(call.timed(work), is_read=is_read)
        except Unavailable as error:  # The file is locked, read-only or full, but it may still be readable.
            with suppress(StorageError):
                if lookup and (results := await self._runner.read(lookup, RECORD_LOOKUP_TIMEOUT_S)) is not None:
                    return results
                if isinstance(error, DiskFull):
                    await self._runner.read(partial(blame_history, scope), RECORD_LOOKUP_TIMEOUT_S)
            raise

    # -- locks -----------------------------------------------------------------------------------------------------

    async def _acquire(self, name: str, request: LockRequest, wait_s: float, timeout_s: float | None) -> LockGrant:
        call = self._call(timeout_s)
        register = LockRegister(lock_key(name), call, self._clock_id, self._leases)
        waiter = FileLockWaiter(register, request, wait_s, self._random)
        try:
            with client_errors(is_read=False):
                return await waiter.acquire(call.timeout_s)
        except BaseException as error:
            if wait_s > 0 or not isinstance(error, LockHeld):
                self.cleanups.keep_trying(partial(waiter.cancel, CLEANUP_TIMEOUT_S))
            raise

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Restart the lease of a held lock. Raise LockLost if the caller's lock token no longer holds it."""
        await self._run_as_holder(RegisterLock.renew, name, token, timeout_s)

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Release a held lock. Raise LockLost if the caller's lock token no longer holds it."""
        await self._run_as_holder(RegisterLock.release, name, token, timeout_s)

    async def _run_as_holder(self, method: HolderMethod, name: str, token: str, timeout_s: float | None) -> None:
        digest = token_digest(validation.token(token))
        call = self._call(timeout_s)
        with client_errors(is_read=False):
            if await method(self._lock(call, name), digest, call.timeout_s) is None:
                raise lock_lost_error()

    async def break_lock(self, name: str, fences: Sequence[int], *, timeout_s: float | None) -> BreakResult:
        """Remove the holders that have these fencing tokens, and raise the lock's fencing token if there were any."""
        call = self._call(timeout_s)
        with client_errors(is_read=False):
            return await self._lock(call, name).break_holders(fences, call.timeout_s)

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        """Return the holders of a lock and the number of its waiters, or None if the lock is free."""
        key = lock_key(validation.lock_name(name.encode()))
        return self._describe_lock(key, await self._call(timeout_s).read(lambda file: file.register(key)))

    def leaders(self, name: str) -> AsyncGenerator[LeaderReport]:
        return observe.leaders(self._call(None), validation.lock_name(name.encode()), self._describe_lock)

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        """Return all held locks whose names start with `prefix`."""
        local_ops.validate_page_bounds(prefix, None)
        first = lock_key(prefix)
        read_page = partial(ReadTransaction.held_locks, bound=end_of_subtree(first), limit=LOCKS_PAGE)
        held: list[values.LockInfo] = []
        while True:
            found = await self._call(timeout_s).read(partial(read_page, first=first))
            held += [info for key, cell in found if (info := self._describe_lock(key, cell)) is not None]
            if len(found) < LOCKS_PAGE:
                return held
            first = found[-1][0] + b"\0"

    def _lock(self, call: FileCall, name: str) -> RegisterLock:
        key = lock_key(validation.lock_name(name.encode()))
        return RegisterLock(key, LockRegister(key, call, self._clock_id, self._leases), self._leases)

    def _describe_lock(self, key: bytes, cell: RegisterRow) -> values.LockInfo | None:
        """Describe a lock from its row in the file.

        Holders whose leases have expired are omitted, because any caller may take the lock over from them.
        """
        try:
            leases = self._spare_trackers.pop()
        except IndexError:
            leases = FileLeaseTracker(self._clock)
        register = LockRegister(key, self._call(None), self._clock_id, leases)
        state = register.observe(cell)
        expired = leases.expired_grants(key)
        live = [grant for grant in state.grants if grant.identity not in expired]
        left_s = {grant: int(leases.remaining_s(key, grant) * 10) / 10 for grant in live}
        self._spare_trackers.append(leases)
        return local_ops.describe_lock(lock_name_of(key), state, left_s, len(register.metadata.queue)) if live else None

    # -- votes -----------------------------------------------------------------------------------------------------

    async def propose(
        self, name: str, candidate: str, value: Any, *, ttl_s: float | None = None, timeout_s: float | None
    ) -> values.Decision:
        """Propose a candidate in a vote, and return the vote's result. The first proposal wins."""
        proposal = validation.proposal(validation.owner("candidate", candidate), msgspec.json.encode(value))
        ttl_ms = 0 if ttl_s is None else validation.ttl_ms(ttl_s * 1000)
        call = self._call(timeout_s)
        with client_errors(is_read=False):
            voted = await _vote(call, name).propose(proposal, call.timeout_s, ttl_ms)
        return local_ops.vote_result(name, voted.decision, voted.is_new)

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        """Return the result of a vote, or None if no candidate has been proposed yet."""
        call = self._call(timeout_s)
        with client_errors(is_read=True):
            decided = await _vote(call, name).decision(call.timeout_s)
        return None if decided is None else local_ops.vote_result(name, decided, False)


def _vote(call: FileCall, name: str) -> Vote:
    return Vote(VoteRegister(vote_key(validation.lock_name(name.encode())), call))


def _author_of(options: CallOptions) -> Author | None:
    if options.exempt_policies:
        return Author(None, exempt_policies=options.exempt_policies)
    return Author(None, is_registration=True) if options.is_registration else None
