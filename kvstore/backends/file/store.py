"""FileStore: a file as a Store. Each call is one atomic step; locks and votes are the cluster's own, over a row."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from kvstore import values
from kvstore.api import validation
from kvstore.api.error_mapping import lock_lost
from kvstore.api.idempotency import fingerprints, legacy
from kvstore.api.idempotency.fingerprints import Fingerprints
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends import local_ops
from kvstore.backends.events import EventBatch
from kvstore.backends.file import entries, idempotency, watch
from kvstore.backends.file.entries import NeedsWriteTransaction, storage_error
from kvstore.backends.file.register import (
    FileLeaseTracker,
    FileLockWaiter,
    FileRegister,
    LockRegister,
    monotonic_clock_id,
)
from kvstore.backends.file.transaction_runner import TransactionRunner
from kvstore.backends.store import TIMEOUT_S, BatchResults, CallOptions, PageCount
from kvstore.backends.version_filter import VersionFilter, record_in_session
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.locks import state as lock_state
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.register import MayBeChanged, RegisterError
from kvstore.cluster.model.locks.state import LockRequest, LockState, lock_key, lock_name_of, token_digest
from kvstore.cluster.model.locks.vote import Vote, vote_key
from kvstore.cluster.model.requests import WriteRequest
from kvstore.cluster.runtime.clock import Clock, SystemClock
from kvstore.errors import KvstoreError, LockHeld, OutcomeUnknown, Unavailable
from kvstore.storage.engine import StorageError
from kvstore.storage.shared_file.direct import DirectReadDeclined
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

T = TypeVar("T")

TOKEN_BYTES = 24
"""Of chance, in each token: nobody guesses 192 bits."""
GIVE_UP_S = 5.0
"""For leaving a lock's line behind the back of a call that was cancelled."""
LOCKS_PAGE = 1_000
LOOKUP_S = 0.25
"""The time for reading an idempotency record after a write has failed."""
READS_PER_YIELD = 16
"""A direct read never suspends its task. After this many, the task yields so that a polling loop starves no other."""


class FileStore:
    """The file at a path. The methods are described in client/store.py."""

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        timeout_s: float = TIMEOUT_S,
        clock: Clock | None = None,
        source: random.Random | None = None,
    ) -> None:
        """Touches nothing yet. Raises ValueError for a path that names no file."""
        if os.fsdecode(path) in ("", ":memory:"):
            raise ValueError(f"{os.fsdecode(path)!r} names no file; processes share a file on a disk")
        self._path = path
        self._clock = clock or SystemClock()
        self._random = source or random.Random()
        self.timeout_s = timeout_s
        self._file = SharedFile(path)
        self._runner = TransactionRunner(self._file, self._random)
        self._reads = 0
        self._era = monotonic_clock_id()
        self._times = FileLeaseTracker(self._clock)
        self._cleaning: set[asyncio.Task[None]] = set()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as what it was made of, for a process that is given it."""
        return partial(FileStore, timeout_s=self.timeout_s), (os.path.abspath(self._path),)

    async def open(self) -> None:
        """Opens the file, and makes it if need be: what is wrong with it is told at once."""
        self._cleaning = set()
        await self._read(lambda file: None, None)

    async def close(self) -> None:
        """Closes the file, once what is under way is done."""
        while self._cleaning:
            await asyncio.wait(self._cleaning)
        await self._runner.close()

    # -- keys and values -------------------------------------------------------------------------------------------

    async def read(self, what: values.Get, terms: CallOptions) -> values.Value | None:
        """The value; None where there is none."""
        wanted = VersionFilter(what.key, terms)
        self._reads += 1
        if self._reads % READS_PER_YIELD == 0:
            await asyncio.sleep(0)
        found = self.read_direct(what.key, terms, may_queue=False) if what.fence is None else UNSET
        if found is UNSET:
            (result,) = await self._carried_out(what, terms)
            if isinstance(result, KvstoreError):
                raise result
            assert not isinstance(result, values.Written)
            found = result
        return await wanted.apply(found, partial(self._read, ReadTransaction.last_version, terms.timeout_s))

    def read_direct(self, key: str, terms: CallOptions, may_queue: bool = True) -> values.Value | UnsetType | None:
        """See DirectReads. may_queue: whether to wait for the direct read of another thread."""
        try:
            level, encoded = entries.level_of(terms), validation.key(key.encode())
            record = self._file.read_direct(encoded, may_queue)
        except (DirectReadDeclined, KvstoreError, UnicodeEncodeError):
            return UNSET
        now_ms = self._clock.wall_ms()
        if record is not None and record.is_expired(now_ms):
            return UNSET  # it has to be deleted on disk before it is reported as absent
        return entries.value_of(encoded, record, level, now_ms)

    async def exists(self, key: str, terms: CallOptions) -> bool:
        """Whether it has a value."""
        return await self.read(values.Get(key), terms) is not None

    async def write(self, what: values.Put | values.Delete, terms: CallOptions) -> values.Written:
        """Puts or deletes."""
        if isinstance(what, values.Put) and what.keep_ttl:
            (written,) = await self.txn([], [what], terms)
        else:
            (written,) = await self._carried_out(what, terms)
        if isinstance(written, KvstoreError):
            raise written
        assert isinstance(written, values.Written)
        record_in_session(terms, [written])
        return written

    async def edit(self, what: values.Edit, terms: CallOptions) -> Any:
        """A transaction of one step."""
        return (await self.txn([], [what], terms))[0]

    async def txn(
        self, compare: Sequence[values.Compare], steps: Sequence[values.Step], terms: CallOptions
    ) -> list[Any]:
        """All or nothing."""
        validation.require_strong("change that depends on the value", entries.level_of(terms), "written")
        planned = local_ops.validate_transaction(compare, steps)
        is_read = not any(one.edit.writes for one in planned)

        def identify() -> Fingerprints:
            return Fingerprints(
                fingerprints.atomic_write_fingerprint(one[:2] for one in planned), legacy.file_transaction(planned)
            )

        results = await self._once(identify, partial(entries.transact, planned), terms, is_read=is_read)
        if results and isinstance(results[0], KvstoreError):
            raise results[0]
        record_in_session(terms, results)
        return results

    async def count_page(self, prefix: str, after: str | None, terms: CallOptions) -> PageCount:
        """Counts a page."""
        page = await self.page(prefix, after, LIST_LIMIT_MAX, terms, with_values=False)
        return len(page.entries), page.next

    async def delete_page(self, prefix: str, after: str | None, terms: CallOptions) -> PageCount:
        """Deletes a page, within one transaction."""
        entries.level_of(terms)
        bounds = local_ops.validate_page_bounds(prefix, after)

        def identify() -> Fingerprints:
            return Fingerprints(fingerprints.prefix_delete_fingerprint(*bounds), legacy.file_prefix_delete(*bounds))

        deleted, following = await self._once(identify, partial(entries.delete_page, *bounds), terms)
        return deleted, following

    async def page(
        self, prefix: str, after: str | None, limit: int, terms: CallOptions, *, with_values: bool
    ) -> values.Page:
        """A part of the keys with this prefix."""
        entries.level_of(terms)
        first, behind = local_ops.validate_page_bounds(prefix, after)
        count = validation.limit(limit)
        now_ms = self._clock.wall_ms()
        return await self._settled(
            lambda file: entries.page(file, first, behind, count, with_values, now_ms), terms.timeout_s
        )

    def changes(self, prefix: str, after: str | None, *, with_values: bool) -> AsyncGenerator[EventBatch]:
        """Whichever process makes them."""
        first = validation.text("prefix", prefix.encode(), KEY_BYTES_MAX, bytes_min=0)
        return watch.changes(partial(self._settled, timeout_s=None), self._clock, first, after, with_values)

    async def batch(self, operations: Sequence[values.Operation], terms: CallOptions) -> BatchResults:
        """One result for each, in order, within one transaction."""
        steps = entries.steps_of(operations, entries.level_of(terms))
        return await self._run_steps(steps, partial(fingerprints.batch_fingerprint, operations), terms)

    async def _carried_out(self, operation: values.Operation, terms: CallOptions) -> BatchResults:
        level = entries.level_of(terms)
        step = entries.step_of(operation, level)
        return await self._run_steps(
            [step],
            lambda: fingerprints.atomic_write_fingerprint([local_ops.validate_operation(operation, level)[:2]]),
            terms,
        )

    async def _run_steps(
        self, steps: Sequence[entries.Step], versioned: Callable[[], bytes], terms: CallOptions
    ) -> BatchResults:
        now_ms = self._clock.wall_ms()
        if not any(map(entries.may_change, steps)):
            return await self._settled(lambda file: entries.carry_out(file, steps, now_ms), terms.timeout_s)
        return await self._once(
            lambda: idempotency.fingerprints_of(versioned(), steps, entries.level_of(terms)),
            lambda file, at_ms: entries.carry_out(file, steps, at_ms),
            terms,
            is_read=not any(isinstance(step, WriteRequest) for step in steps),
        )

    async def _once(
        self, identify: Callable[[], Fingerprints], work: idempotency.Work, terms: CallOptions, *, is_read: bool = False
    ) -> list[Any]:
        """Writes, unless that was done under the call's idempotency key."""
        if (key := terms.idempotency_key) is None:
            return await self._write(lambda file: work(file, self._clock.wall_ms()), terms.timeout_s, is_read=is_read)
        request = identify()
        once = partial(idempotency.run_once, key, request, work)
        try:
            return await self._write(lambda file: once(file, self._clock.wall_ms()), terms.timeout_s, is_read=is_read)
        except Unavailable:  # the file is locked, read-only or full, but a record in it may still be readable
            with suppress(StorageError):
                if (
                    results := await self._runner.read(partial(idempotency.recorded_results, key, request), LOOKUP_S)
                ) is not None:
                    return results
            raise

    # -- locks -----------------------------------------------------------------------------------------------------

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float | None
    ) -> values.Lease:
        """Takes the lock. When the call is cancelled, or fails, what may have been granted is given back."""
        token = secrets.token_hex(TOKEN_BYTES)
        ttl_ms = validation.lease_ms(ttl_s * 1000)
        wait_s = validation.total_wait_s(wait_s)
        wish = LockRequest(validation.owner("owner", owner), token_digest(token), ttl_ms, validation.permits(permits))
        lock, register = self._lock(name)
        wait = FileLockWaiter(lock, register, self._times, wish, wait_s, self._random)
        try:
            grant = await wait.acquire(self._deadline(timeout_s))
        except BaseException as error:
            if wait_s > 0 or not isinstance(error, LockHeld):
                self._clean(wait.cancel(GIVE_UP_S))
            if isinstance(error, RegisterError):
                raise _register_error(error, False) from error
            raise
        return values.Lease(name, owner, token, grant.fence, ttl_s)

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Begins the lease anew."""
        await self._by_token(RegisterLock.renew, name, token, timeout_s)

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Gives the lock back."""
        await self._by_token(RegisterLock.release, name, token, timeout_s)

    async def _by_token(
        self,
        step: Callable[[RegisterLock, bytes, float], Coroutine[Any, Any, T]],
        name: str,
        token: str,
        timeout_s: float | None,
    ) -> None:
        digest = token_digest(validation.token(token))
        if await self._stepped(step(self._lock(name)[0], digest, self._deadline(timeout_s))) is None:
            raise lock_lost()

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        """The lock as it stands; None where nobody holds it."""
        key = lock_key(validation.lock_name(name.encode()))
        return self._shown(key, await self._read(lambda file: file.register(key), timeout_s))

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        """All locks with this prefix that somebody holds."""
        validation.text("prefix", prefix.encode(), KEY_BYTES_MAX, bytes_min=0)
        first = lock_key(prefix)
        bound = local_ops.prefix_end(first)
        assert bound is not None
        shown: list[values.LockInfo] = []
        while True:
            found = await self._read(
                partial(ReadTransaction.registers, first=first, bound=bound, limit=LOCKS_PAGE), timeout_s
            )
            shown += [info for key, cell in found if (info := self._shown(key, cell)) is not None]
            if len(found) < LOCKS_PAGE:
                return shown
            first = found[-1][0] + b"\0"

    # -- votes -----------------------------------------------------------------------------------------------------

    async def propose(self, name: str, candidate: str, value: Any, *, timeout_s: float | None) -> values.Decision:
        """Decides the vote if nobody has."""
        proposal = validation.proposal(validation.owner("candidate", candidate), msgspec.json.encode(value))
        voted = await self._stepped(self._vote(name).propose(proposal, self._deadline(timeout_s)))
        return local_ops.vote_result(name, voted.decision, voted.is_new)

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        """What the vote decided; None while nothing is."""
        decided = await self._stepped(self._vote(name).decision(self._deadline(timeout_s)), is_read=True)
        return None if decided is None else local_ops.vote_result(name, decided, False)

    # ---------------------------------------------------------------------------------------------------------------

    async def _read(self, work: Callable[[ReadTransaction], T], timeout_s: float | None) -> T:
        try:
            return await self._runner.read(work, self._deadline(timeout_s))
        except StorageError as error:
            raise storage_error(error, is_read=True) from error

    async def _settled(self, work: Callable[[ReadTransaction], T], timeout_s: float | None) -> T:
        """Reads; only where a value is over by now, which is to be deleted first, does that take a change."""
        with suppress(NeedsWriteTransaction):
            return await self._read(work, timeout_s)
        return await self._write(work, timeout_s, is_read=True)

    async def _write(
        self, work: Callable[[WriteTransaction], T], timeout_s: float | None, *, is_read: bool = False
    ) -> T:
        """is_read: whether the caller has asked to read, and is told so if it fails."""
        try:
            return await self._runner.write(work, self._deadline(timeout_s))
        except StorageError as error:
            raise storage_error(error, is_read) from error

    async def _stepped(self, step: Coroutine[Any, Any, T], *, is_read: bool = False) -> T:
        try:
            return await step
        except RegisterError as error:
            raise _register_error(error, is_read) from error

    def _lock(self, name: str) -> tuple[RegisterLock, LockRegister]:
        key = lock_key(validation.lock_name(name.encode()))
        register = LockRegister(key, self._runner, self._clock, self._era, self._times)
        return RegisterLock(key, register, self._times), register

    def _vote(self, name: str) -> Vote:
        return Vote(FileRegister(vote_key(validation.lock_name(name.encode())), self._runner, self._clock))

    def _shown(self, key: bytes, cell: RegisterRow) -> values.LockInfo | None:
        """The lock that the cell holds, without grants that are over: whoever comes may take them."""
        register = LockRegister(key, self._runner, self._clock, self._era, self._times)
        register.observe(cell)
        state: LockState = lock_state.decode(cell.value)
        self._times.observe(key, state)
        over = self._times.expired_grants(key)
        holders = tuple(
            values.Holder(
                grant.owner, grant.fence, grant.ttl_ms / 1000, int(self._times.remaining_s(key, grant) * 10) / 10
            )
            for grant in state.grants
            if grant.identity not in over
        )
        if not holders:
            return None
        first = holders[0]
        waiters = len(register.metadata.queue)
        return values.LockInfo(
            lock_name_of(key), first.owner, state.fence, first.ttl, first.expires_in, waiters, state.permits, holders
        )

    def _clean(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(_quietly(work))
        self._cleaning.add(task)
        task.add_done_callback(self._cleaning.discard)

    def _deadline(self, timeout_s: float | None) -> float:
        return self.timeout_s if timeout_s is None else timeout_s


def _register_error(error: RegisterError, is_read: bool) -> KvstoreError:
    why = getattr(error, "reason", error)
    if isinstance(error, MayBeChanged):
        return OutcomeUnknown(f"{why}")
    return storage_error(why if isinstance(why, StorageError) else StorageError(str(why)), is_read)


async def _quietly(work: Coroutine[Any, Any, None]) -> None:
    """What is left in the line is passed over soon, and a grant ends with its lease: nobody needs to hear of it."""
    try:
        await work
    except (RegisterError, StorageError):
        return
