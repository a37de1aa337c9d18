"""EngineStore: any engine as a Store."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from copy import copy
from itertools import zip_longest
from typing import Any
from weakref import WeakValueDictionary

import msgspec

from kvstore import values
from kvstore.api import validation
from kvstore.api.error_mapping import lock_lost
from kvstore.api.idempotency import fingerprints, legacy
from kvstore.api.idempotency.fingerprints import Fingerprints
from kvstore.backends import local_ops
from kvstore.backends.credentials import Credentials
from kvstore.backends.engines import layout, locks, watch
from kvstore.backends.engines.address import resolve_engine
from kvstore.backends.engines.batches import EngineBatch
from kvstore.backends.engines.calls import EngineCall, contention_error
from kvstore.backends.engines.engine import Engine, Write
from kvstore.backends.engines.idempotency import IdempotencyRecord
from kvstore.backends.engines.layout_version import LayoutVersion
from kvstore.backends.engines.leases import LeaseCache
from kvstore.backends.engines.reads import PageScanner, wall_ms
from kvstore.backends.engines.transactions import OptimisticTransaction, is_blind, may_change, with_commit_version
from kvstore.backends.events import EventBatch
from kvstore.backends.local_ops import ValidatedOp
from kvstore.backends.store import BatchResults, CallOptions, PageCount
from kvstore.backends.version_filter import VersionFilter, record_in_session
from kvstore.cluster.model import operations as edits
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks import vote
from kvstore.cluster.model.locks.state import LockRequest, token_digest
from kvstore.errors import BadRequest, KvstoreError, LockHeld, OutcomeUnknown, TooLarge, Unsupported

REVISION_MAX = 1 << 48
"""No engine makes this many commits. The versions of a cluster or a file contain a time, and are far higher."""


class EngineStore:
    """The engine at an address. The methods are described in client/store.py."""

    def __init__(
        self, address: Sequence[str], credentials: Credentials, timeout_s: float, idempotent: bool, is_patient: bool
    ) -> None:
        """idempotent: whether every write bears a mark (marks.py). is_patient: see Call. Raises ValueError."""
        self._made_of = address, credentials, timeout_s, idempotent, is_patient
        self._make, self._address = resolve_engine(address, credentials)
        self.timeout_s = timeout_s
        self._idempotent = idempotent
        self._is_patient = is_patient
        self._engine: Engine | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as what it was made of, for a process that is given it."""
        return EngineStore, self._made_of

    async def open(self) -> None:
        """Nothing is sent before the first call."""
        self._engine, self._leases = self._make(self._address), LeaseCache()
        self._layout_version = LayoutVersion()
        self._loop = asyncio.get_running_loop()
        self._turns: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._cleaning: set[asyncio.Task[None]] = set()
        self._has_locked = False
        """Whether a lock request has reached the engine. From then on, a failure means an outage and not a typo."""

    async def close(self) -> None:
        """Closes the connections, once the lines of locks are left."""
        if self._engine is None or self._loop is not asyncio.get_running_loop():
            return
        while self._cleaning:
            await asyncio.wait(self._cleaning)
        await self._engine.close()

    # -- keys and values -------------------------------------------------------------------------------------------

    async def read(self, what: values.Get, terms: CallOptions) -> values.Value | None:
        """The value; None where there is none."""
        wanted = VersionFilter(what.key, terms, REVISION_MAX)
        (found,) = await self._carried_out([local_ops.validate_operation(what, self._level(terms))], terms)
        return await wanted.apply(found, lambda: self._revision(terms))

    async def exists(self, key: str, terms: CallOptions) -> bool:
        """Whether it has a value."""
        return await self.read(values.Get(key), terms) is not None

    async def write(self, what: values.Put | values.Delete, terms: CallOptions) -> values.Written:
        """Puts or deletes."""
        written: values.Written
        if isinstance(what, values.Put) and what.keep_ttl:
            (written,) = await self.txn([], [what], terms)
        else:
            (written,) = await self._carried_out([local_ops.validate_operation(what, self._level(terms))], terms)
        return written

    async def edit(self, what: values.Edit, terms: CallOptions) -> Any:
        """A transaction of one step."""
        return (await self.txn([], [what], terms))[0]

    async def txn(
        self, compare: Sequence[values.Compare], steps: Sequence[values.Step], terms: CallOptions
    ) -> list[Any]:
        """All or nothing."""
        validation.require_strong("change that depends on the value", self._level(terms), "written")
        return await self._carried_out(local_ops.validate_transaction(compare, steps), terms)

    async def batch(self, operations: Sequence[values.Operation], terms: CallOptions) -> BatchResults:
        """One result for each, in order."""
        level = self._level(terms)
        key = terms.idempotency_key
        validation.operations(len(operations))
        local_ops.check_size(operations)
        call = self._call(terms.timeout_s, is_read=all(isinstance(one, values.Get) for one in operations))
        steps: list[ValidatedOp | KvstoreError] = []
        for operation in operations:
            try:
                steps.append(await self._checked(call, local_ops.validate_operation(operation, level)))
            except BadRequest as refusal:
                steps.append(refusal)
        if key is not None:  # before any part: the key may have come with another call
            steps = await self._as_first_checked(copy(call), key, operations, steps)
        return await EngineBatch(call, self._leases, steps, level, key, self._idempotent).run()

    async def _as_first_checked(
        self,
        call: EngineCall,
        key: str,
        operations: Sequence[values.Operation],
        steps: list[ValidatedOp | KvstoreError],
    ) -> list[ValidatedOp | KvstoreError]:
        """Record which operations of a batch are refused, and return the steps of the first call with this key.

        Refusals depend on the level and on the engine's settings. They also decide how the batch is split into commits,
        and a retry finds the marks of those commits only if it is split in the same way.
        """
        refusals = [step if isinstance(step, KvstoreError) else None for step in steps]
        request = Fingerprints(
            fingerprints.batch_fingerprint(operations), legacy.engine_batch(steps), tuple, not any(refusals)
        )
        first = await self._marked(
            call, IdempotencyRecord(key, request), [len(steps), *refusals] if any(refusals) else [len(steps)]
        )
        if not first:  # an older release recorded it, with the same refusals
            return steps
        return [
            refusal or local_ops.validate_operation(one, Level.STRONG)
            for one, refusal in zip_longest(operations, first[1:])
        ]

    async def page(
        self, prefix: str, after: str | None, limit: int, terms: CallOptions, *, with_values: bool
    ) -> values.Page:
        """A part of the keys with this prefix."""
        listing = PageScanner(
            self._call(terms.timeout_s, is_read=True),
            self._level(terms),
            *local_ops.validate_page_bounds(prefix, after),
        )
        return await listing.page(validation.limit(limit), with_values)

    async def count_page(self, prefix: str, after: str | None, terms: CallOptions) -> PageCount:
        """Counts a page."""
        listing = PageScanner(
            self._call(terms.timeout_s, is_read=True),
            self._level(terms),
            *local_ops.validate_page_bounds(prefix, after),
        )
        keys, following = await listing.keys()
        return len(keys), following

    async def delete_page(self, prefix: str, after: str | None, terms: CallOptions) -> PageCount:
        """Deletes a page, as a batch."""
        level = self._level(terms)
        bounds = local_ops.validate_page_bounds(prefix, after)
        call = self._call(terms.timeout_s)
        request = Fingerprints(fingerprints.prefix_delete_fingerprint(*bounds), legacy.engine_prefix_delete(*bounds))
        mark = IdempotencyRecord(terms.idempotency_key, request)
        if mark.has_caller_key and (found := await call.read_cell(mark.key)):
            deleted, following = mark.results(found)
            return deleted, following
        keys, following = await PageScanner(call, Level.STRONG, *bounds).keys()
        steps = [local_ops.validate_operation(values.Delete(key), level) for key in keys]
        results = await EngineBatch(call, self._leases, steps, level, None, self._idempotent).run()
        if (deleted := sum(isinstance(one, values.Written) for one in results)) < len(keys):
            detail = f"{deleted:,} keys are deleted, and others may be left. Delete the prefix again."
            raise OutcomeUnknown(detail, deleted=deleted)
        if mark.has_caller_key:
            call.is_outcome_unknown = True  # whatever fails now, keys are deleted
            with call.writing(mark.idempotency_key):
                await self._marked(call, mark, [deleted, following])
        return deleted, following

    def changes(self, prefix: str, after: str | None, *, with_values: bool) -> AsyncGenerator[EventBatch]:
        """Whichever program makes them."""
        return watch.changes(
            self._call(None, is_read=True), local_ops.validate_page_bounds(prefix, None)[0], after, with_values
        )

    async def _carried_out(self, planned: Sequence[ValidatedOp], terms: CallOptions) -> list[Any]:
        call = self._call(terms.timeout_s, is_read=not any(step.edit.writes for step in planned))
        mark = self._mark(planned, terms)
        try:
            results = await self._committed(call, planned, mark, terms)
        except (TooLarge, Unsupported):  # the engine's limits may have been different when the first call was applied
            if mark is None or not mark.has_caller_key or (found := await call.read_cell(mark.key)) is None:
                raise
            results = with_commit_version(found.revision, mark.results(found))
        if results and isinstance(results[0], KvstoreError):
            raise results[0]
        record_in_session(terms, results)
        return results

    async def _committed(
        self, call: EngineCall, planned: Sequence[ValidatedOp], mark: IdempotencyRecord | None, terms: CallOptions
    ) -> list[Any]:
        for step in planned:
            await self._checked(call, step)
        # A strong read can't fall behind, unless the engine was restored: see Wanted.
        level = Level.STRONG if terms.session is not None or terms.at_least else self._level(terms)
        transaction = OptimisticTransaction(call, self._leases, [planned], level, mark)
        async with self._turn(call, {key for key, edit, _ in planned if edit.writes and not is_blind(edit)}):
            return await transaction.run()

    async def _revision(self, terms: CallOptions) -> int:
        call = self._call(terms.timeout_s, is_read=True)
        return (await call.retry(call.engine.read, [layout.DELETED])).revision

    async def _checked(self, call: EngineCall, step: ValidatedOp) -> ValidatedOp:
        layout.check_not_reserved(step.key)
        if step.edit.ttl_ms:
            await self._leases.check_ttl(call, step.edit.ttl_ms)
        return step

    def _mark(self, planned: Sequence[ValidatedOp], terms: CallOptions) -> IdempotencyRecord | None:
        if terms.idempotency_key is not None:
            return IdempotencyRecord(terms.idempotency_key, _fingerprints_of(planned))
        if not self._idempotent or not any(may_change(step.edit) for step in planned):
            return None
        for step in planned:
            match step.edit.action:
                case (
                    edits.GetAction() | edits.SetAction(returns_old=True)
                ):  # values are not stored a second time unasked
                    return IdempotencyRecord()
        return IdempotencyRecord(secrets.token_hex(16), _fingerprints_of(planned), is_generated=True)

    async def _marked(self, call: EngineCall, mark: IdempotencyRecord, results: list[Any]) -> list[Any]:
        """Commits the mark alone, unless it is there. The results that it holds."""
        while (found := await call.read_cell(mark.key)) is None:
            if await call.commit({mark.key: 0}, [mark.write(results, await self._leases.for_idempotency_record(call))]):
                return results
            self._leases.invalidate()
        return mark.results(found)

    @asynccontextmanager
    async def _turn(self, call: EngineCall, keys: set[bytes]) -> AsyncIterator[None]:
        """This client's calls change a key one after the other, rather than spoil each other's tries."""
        async with AsyncExitStack() as turns:
            try:
                async with asyncio.timeout(call.remaining_s):
                    for key in sorted(keys):
                        await turns.enter_async_context(self._turns.setdefault(key, asyncio.Lock()))
            except TimeoutError:
                raise contention_error() from None
            yield

    # -- locks -----------------------------------------------------------------------------------------------------

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float | None
    ) -> values.Lease:
        """Takes the lock. When the call is cancelled, or fails, what may have been granted is given back."""
        token = secrets.token_hex(24)
        call = self._call(timeout_s)
        ttl_ms = validation.lease_ms(ttl_s * 1000)
        wish = LockRequest(validation.owner("owner", owner), token_digest(token), ttl_ms, validation.permits(permits))
        name = validation.lock_name(name.encode())
        wait_s = validation.total_wait_s(wait_s)
        wait = locks.EngineLockWaiter(call, name, wish, wait_s, was_reached=self._has_locked)
        try:
            grant = await wait.acquire()
        except BaseException as error:
            leaving = self._loop.create_task(wait.cancel())
            self._cleaning.add(leaving)
            leaving.add_done_callback(self._cleaning.discard)
            if isinstance(error, LockHeld):
                await asyncio.wait([leaving])
            raise
        finally:
            self._has_locked |= wait.was_reached
        return values.Lease(name, owner, token, grant.fence, ttl_s)

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Begins the lease anew."""
        call = self._call(timeout_s)
        if not await call.retry(call.engine.renew, await _lease_of(call, name, token)):
            raise lock_lost()

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Gives the lock back, by ending its lease."""
        call = self._call(timeout_s)
        lease = await _lease_of(call, name, token)
        call.is_outcome_unknown = True  # of any try that fails from here on
        with call.writing():
            await call.retry(call.engine.revoke, lease)

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        """The lock as it stands; None where nobody holds it."""
        key = layout.lock_key(validation.lock_name(name.encode()))
        return next(iter(await locks.list_held_locks(self._call(timeout_s, is_read=True), key)), None)

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        """All locks with this prefix that somebody holds."""
        local_ops.validate_page_bounds(prefix, None)
        return await locks.list_held_locks(self._call(timeout_s, is_read=True), layout.lock_prefix(prefix))

    # -- votes -----------------------------------------------------------------------------------------------------

    async def propose(self, name: str, candidate: str, value: Any, *, timeout_s: float | None) -> values.Decision:
        """Decides the vote if nobody has."""
        proposal = validation.proposal(validation.owner("candidate", candidate), msgspec.json.encode(value))
        key = _vote_key(name)
        call = self._call(timeout_s)
        ours = vote.VoteDecision(proposal, wall_ms())
        with call.writing():
            while (found := await call.read_cell(key)) is None:
                if await call.commit({key: 0}, [Write(key, msgspec.json.encode(ours))]):
                    return local_ops.vote_result(name, ours, True)
        decided = layout.decode(found, vote.VoteDecision)
        return local_ops.vote_result(name, decided, call.is_outcome_unknown and decided == ours)

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        """What the vote decided; None while nothing is."""
        found = await self._call(timeout_s, is_read=True).read_cell(_vote_key(name))
        return None if found is None else local_ops.vote_result(name, layout.decode(found, vote.VoteDecision), False)

    # ---------------------------------------------------------------------------------------------------------------

    def _call(self, timeout_s: float | None, *, is_read: bool = False) -> EngineCall:
        assert self._engine is not None, "open() comes first"
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        return EngineCall(self._engine, self._address.name, timeout_s, self._is_patient, is_read, self._layout_version)

    def _level(self, terms: CallOptions) -> Level:
        """Strong unless another is named. Raises BadRequest."""
        for count, said in (("r", terms.r), ("w", terms.w)):
            if said is not None:
                raise Unsupported(
                    f"{count}={said} is not supported by {self._address.name}, which decides itself how many members "
                    f"answer; nothing was done. Leave {count} out, and choose a level.",
                    feature=count,
                )
        return Level.STRONG if terms.consistency is None else validation.level(terms.consistency)


def _fingerprints_of(planned: Sequence[ValidatedOp]) -> Fingerprints:
    return Fingerprints(
        fingerprints.atomic_write_fingerprint(step[:2] for step in planned), legacy.engine_steps(planned)
    )


async def _lease_of(call: EngineCall, name: str, token: str) -> int:
    place = await call.read_cell(
        layout.lock_key(validation.lock_name(name.encode()), token_digest(validation.token(token)))
    )
    if place is None or place.value != locks.HOLDS:
        raise lock_lost()
    return place.lease


def _vote_key(name: str) -> bytes:
    return layout.VOTE + validation.lock_name(name.encode()).encode()
