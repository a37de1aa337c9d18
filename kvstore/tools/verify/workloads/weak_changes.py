"""The workload of weak increments and appends, which a node stores in its outbox and later applies exactly once."""

import asyncio
import time
from contextlib import suppress
from functools import partial
from typing import Any

from kvstore.backends.cluster.nodes import Request
from kvstore.errors import KvstoreError
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.atomic_operations import BY_MAX
from kvstore.tools.verify.workloads.keys import WEAK_LEVELS, read_counter, read_elements
from kvstore.tools.verify.workloads.worker import Completion, RotatingKeyWorkload, WorkloadClient

PAUSE_EVERY_S = 2.0
"""How often the clients pause to let the outboxes drain. A lost disk excuses only the changes since it last drained."""
PAUSE_S_MAX = 0.5
"""A healthy node delivers its changes within this time."""
DELIVERY_TIMEOUT_S = 30.0
"""The wait before the final reads. It has a limit, because a node with other clients may always have waiting writes."""
POLL_EVERY_S = 0.2
"""A node normally delivers a change within this time."""


class WeakChangeWorkload(RotatingKeyWorkload):
    """Increments a counter and appends unique elements to a log, and reads both once the changes are delivered."""

    name = "weak-changes"
    steps_per_key = 40  # An unknown increment can hide a duplicate, so each counter should have few.
    _next_pause_s = 0.0
    _pause: asyncio.Future[None] | None = None
    _last_pause: asyncio.Future[None] | None = None

    async def step(self, worker: WorkloadClient) -> None:
        if self._next_pause_s <= time.monotonic():
            self._next_pause_s = time.monotonic() + PAUSE_EVERY_S
            self._pause = asyncio.ensure_future(self._drain_all(worker, PAUSE_S_MAX))
        if self._pause is not None:
            await self._pause
        await self.change(worker, self.next_key())

    async def change(self, worker: WorkloadClient, key: str) -> None:
        level = worker.rng.choice(WEAK_LEVELS)
        if worker.rng.random() < 0.5:
            by = worker.rng.randint(1, BY_MAX)
            request = partial(worker.client.incr, key, by, consistency=level)
            await worker.call(OperationKind.INCREMENT, key, request, value=by, level=level, outbox=True)
        else:
            log, element = f"{key}/log", worker.new_value()
            append = partial(worker.client.append, log, f"{element} ", consistency=level)
            await worker.call(OperationKind.ADD, log, append, value=element, level=level, outbox=True)

    async def finish(self, worker: WorkloadClient) -> bool:
        self._last_pause = self._last_pause or asyncio.ensure_future(self._drain_all(worker, DELIVERY_TIMEOUT_S))
        await self._last_pause
        return await super().finish(worker)

    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        counter = await read_counter(worker, key)
        return await read_elements(worker, f"{key}/log") if counter.is_ok else counter

    async def _drain_all(self, worker: WorkloadClient, timeout_s: float) -> None:
        addresses = self._members.addresses
        await asyncio.gather(*(self._drain(worker.fork(), name, timeout_s) for name in addresses))

    async def _drain(self, worker: WorkloadClient, node: str, timeout_s: float) -> None:
        """Wait until a node has no undelivered writes, and record the state of its outbox."""
        if (nodes := self._members.nodes) is None:
            return
        recorder = worker.journal.recorder
        request = Request("GET", "/metrics", only=self._members.addresses[node], is_timed=False)
        call = recorder.begin(worker.process, OperationKind.DRAIN, node, workload=self.name)
        state = "unreachable"
        with suppress(TimeoutError, KvstoreError):
            async with asyncio.timeout(timeout_s):
                while b"\nkvstore_undelivered_writes 0" not in (await nodes.send(request, timeout_s)).body:
                    state = "waiting"
                    await asyncio.sleep(POLL_EVERY_S)
                state = "empty"
        recorder.ok(call, value=state)
