"""The mirror workload: each worker has a mirror with `max_staleness` of the keys that the workers write.

Recording every possible read would flood the history, so a mirror is read when a violation is most likely to show:
when a key has changed in it, and as soon as its bound has passed since a write was acknowledged.
"""

import asyncio
import sys
import time
from collections import deque
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from functools import cache, partial
from typing import Any

from kvstore.client.mirrors.mirror import AsyncMirror
from kvstore.errors import ConditionFailed, KvstoreError
from kvstore.tools.verify.history import Invocation, OperationKind
from kvstore.tools.verify.workloads.keys import KEYS_AT_ONCE, RegisterWorkload, delete, put, write_fields
from kvstore.tools.verify.workloads.worker import MemberClients, WorkloadClient, as_failure
from kvstore.values import Compare, Delete, Put, Written

BOUNDS_S = (1.0, 0.5)
"""The mirrors take turns with these bounds, which are shorter than most faults."""
TRANSACTION_SHARE = 0.3
DELETE_SHARE = 0.25
REJECTED_SHARE = 0.3
"""The fraction of transactions that have a false condition. No mirror may show their writes."""
POLL_S = 0.02
"""The interval at which due reads are made, and so about the smallest excess over the bound that a run can detect."""
RETRY_S = 0.2
"""The pause after a mirror has failed to load."""
CATCH_UP_TIMEOUT_S = 30.0
"""How long a mirror may stay unavailable after the writes have stopped."""


class MirrorWorkload(RegisterWorkload):
    """Moves on to new keys often, because a later write of a key would hide that a mirror has lost an earlier one."""

    name = "mirror"
    calls_per_key = 5
    share = 0.5
    group_size = 3

    def __init__(self, prefix: str, members: MemberClients) -> None:
        super().__init__(prefix, members)
        self._readers: dict[WorkloadClient, _Reader] = {}

    def background_tasks(self, worker: WorkloadClient) -> Iterable[Coroutine[Any, Any, None]]:
        bound_s = BOUNDS_S[len(self._readers) % len(BOUNDS_S)]
        self._readers[worker] = _Reader(worker.fork(), self._key(""), bound_s)
        yield self._readers[worker].run()

    async def step(self, worker: WorkloadClient) -> None:
        """Run a strong put, a strong delete, or a transaction on two keys."""
        count = 2 if worker.rng.random() < TRANSACTION_SHARE else 1
        keys = [self._key_after(self._calls, index) for index in worker.rng.sample(range(KEYS_AT_ONCE), count)]
        self._calls += 1
        if count > 1:
            is_ok = await _transact(worker, keys)
        elif worker.rng.random() < DELETE_SHARE:
            is_ok = (await delete(worker, keys[0], "strong")).is_ok
        else:
            is_ok = (await put(worker, keys[0], worker.new_value())).is_ok
        for reader in self._readers.values() if is_ok else ():
            reader.read_after_bound(keys)

    async def finish(self, worker: WorkloadClient) -> bool:
        """Write once more, and read every key from the worker's mirror."""
        if not await self._readers[worker].finish():  # A write before the mirror's load would test only the listing.
            return False
        written = await put(worker, self._key_after(self._calls, 0), worker.new_value())
        self._readers[worker].read_after_bound(self._all_keys())
        return await self._readers[worker].finish() and written.is_ok


async def _transact(worker: WorkloadClient, keys: list[str]) -> bool:
    """Write the keys in one transaction, and record that as one concurrent operation on each key."""
    values = [None if worker.rng.random() < DELETE_SHARE else worker.new_value() for _ in keys]
    steps = [Delete(key) if value is None else Put(key, value) for key, value in zip(keys, values, strict=True)]
    compare = [Compare(f"{keys[0]}/never", exists=True)] if worker.rng.random() < REJECTED_SHARE else []

    @cache
    def transaction() -> asyncio.Task[list[Written]]:
        """The first operation creates the task, which therefore starts only after all operations are recorded."""
        return asyncio.ensure_future(worker.client.txn(steps, compare))

    async def result_of(index: int) -> Written:
        try:
            return (await transaction())[index]
        except ConditionFailed as refusal:
            raise as_failure(refusal) from refusal

    async def record(index: int) -> bool:
        caller = worker.fork() if index else worker
        kind = OperationKind.DELETE if values[index] is None else OperationKind.PUT
        done = await caller.call(kind, keys[index], partial(result_of, index), write_fields, value=values[index])
        return done.is_ok

    return all(await asyncio.gather(*map(record, range(len(keys)))))


class _Reader:
    """Reads one mirror, and records the reads. They are not requests, so they do not count as the effect of a fault."""

    def __init__(self, worker: WorkloadClient, prefix: str, bound_s: float) -> None:
        self._worker = worker
        self._recorder = worker.journal.recorder
        self._prefix = prefix
        self._bound_s = bound_s
        self._due: deque[tuple[float, str]] = deque()
        """The keys to read, each after the time at which it is due. A key stays until a read of it has returned."""
        self._has_read_all = asyncio.Event()

    def read_after_bound(self, keys: Iterable[str]) -> None:
        self._due.extend((time.monotonic() + self._bound_s, key) for key in keys)
        self._has_read_all.clear()

    async def finish(self) -> bool:
        """Wait for the remaining reads. Return False if the mirror stays unavailable."""
        try:
            await asyncio.wait_for(self._has_read_all.wait(), CATCH_UP_TIMEOUT_S)
        except TimeoutError:
            self._recorder.fail(self._begin_read(self._prefix), error="timeout")
            return False
        return True

    async def run(self) -> None:
        while True:
            try:
                await self._follow()
            except KvstoreError as error:
                self._recorder.fail(self._begin_read(self._prefix), error=error.code)
            await asyncio.sleep(RETRY_S)

    async def _follow(self) -> None:
        """Load a mirror and read it forever. Raise KvstoreError if it cannot load."""
        mirror: AsyncMirror = self._worker.client.mirror(
            self._prefix,
            max_staleness=self._bound_s,
            max_bytes=sys.maxsize,
            on_change=lambda key, old, new: self._read(mirror, key),
        )
        async with mirror:
            while True:
                await asyncio.sleep(POLL_S)
                while self._due and self._due[0][0] < time.monotonic():
                    if self._read(mirror, self._due[0][1]):
                        self._due.popleft()
                    else:
                        await _wait_until_readable(mirror)
                if not self._due:
                    self._has_read_all.set()

    def _read(self, mirror: AsyncMirror, key: str) -> bool:
        call = self._begin_read(key)
        try:
            found = mirror.get(key)
        except KvstoreError as error:
            self._recorder.fail(call, error=error.code)
            return False
        self._recorder.ok(call, value=found and found.value.decode(errors="replace"), version=found and found.version)
        return True

    def _begin_read(self, key: str) -> Invocation:
        worker = self._worker
        fields = {"workload": worker.workload, **({} if worker.node is None else {"node": worker.node})}
        return self._recorder.begin(
            worker.process, OperationKind.MIRROR_READ, key, max_staleness=self._bound_s, **fields
        )


async def _wait_until_readable(mirror: AsyncMirror) -> None:
    while True:
        await asyncio.sleep(POLL_S)
        with suppress(KvstoreError):
            len(mirror)
            return
