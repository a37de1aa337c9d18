"""Locks and votes, by several clients.

lock    they take turns, write under their fences, and now and then sleep through their lease
vote    they propose at the same moment; one wins, for ever, and everyone is told the same
"""

from __future__ import annotations

import asyncio
from functools import partial

from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import write_fields
from kvstore.tools.verify.workloads.worker import Completion, FinalReads, Workload, WorkloadClient
from kvstore.values import Decision, Fence, LockLease

LOCKS = 2
LEASE_S = 2.0
WAIT_S = 1.0
"""For the lock, at most; who waits longer has nothing to do meanwhile."""
SLEEP_SHARE = 0.05
SLEEP_S = 1.6 * LEASE_S
"""How often a holder is like one that is paused for longer than its lease, and writes once it is awake."""
RENEW_SHARE = 0.3


class LockWorkload(Workload):
    """A few locks, each of which guards a key by fences."""

    name = "lock"

    async def step(self, worker: WorkloadClient) -> None:
        """Takes a lock, writes under it, gives it back."""
        number = worker.rng.randrange(LOCKS)
        owner = f"p{worker.process}"
        lock = f"{self._prefix}lock-{number}"
        request = partial(
            worker.store.acquire, lock, owner=owner, ttl_s=LEASE_S, wait_s=WAIT_S, permits=1, timeout_s=None
        )
        taken = await worker.call(
            OperationKind.ACQUIRE, lock, request, lambda lease: {"fence": lease.fence}, owner=owner, ttl=LEASE_S
        )
        if taken.result is not None:
            await self._hold(worker, lock, f"{self._prefix}guarded-{number}", taken.result)

    async def _hold(self, worker: WorkloadClient, lock: str, guarded: str, lease: LockLease) -> None:
        await self._write(worker, lock, guarded, lease)
        if worker.rng.random() < SLEEP_SHARE:
            await asyncio.sleep(SLEEP_S)
            await self._write(worker, lock, guarded, lease)
        elif worker.rng.random() < RENEW_SHARE:
            request = partial(worker.store.renew, lock, lease.token, timeout_s=None)
            await worker.call(OperationKind.RENEW, lock, request, fence=lease.fence, ttl=LEASE_S)
            await self._write(worker, lock, guarded, lease)
        request = partial(worker.store.release, lock, lease.token, timeout_s=None)
        await worker.call(OperationKind.RELEASE, lock, request, fence=lease.fence)

    async def _write(self, worker: WorkloadClient, lock: str, guarded: str, lease: LockLease) -> None:
        value = worker.new_value()
        fence = Fence(lock, lease.fence)
        request = partial(worker.client.put, guarded, value, fence=fence, consistency="strong")
        await worker.call(
            OperationKind.FENCED_PUT, guarded, request, write_fields, value=value, lock=lock, fence=lease.fence
        )


CANDIDATES = 4
"""Proposals for each vote."""
READ_SHARE = 0.25


class VoteWorkload(Workload):
    """One vote after another. Votes can't be deleted: their names hold the run's id, and they stay."""

    name = "vote"

    _proposals = 0

    async def step(self, worker: WorkloadClient) -> None:
        """Proposes, or asks who won."""
        if self._proposals and worker.rng.random() < READ_SHARE:
            await self._read_result(worker, worker.rng.randrange(self._count))
            return
        name = self._vote_name(self._proposals // CANDIDATES)
        candidate = f"c{self._proposals}"
        self._proposals += 1
        await worker.call(
            OperationKind.VOTE,
            name,
            lambda: worker.client.vote(name, candidate),
            lambda decision: {"value": decision.winner},
            value=candidate,
        )

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """Asks who won, vote by vote."""
        return (self._read_result(worker, number) for number in range(self._count))

    def _vote_name(self, number: int) -> str:
        return f"{self._prefix}vote-{number}"

    @property
    def _count(self) -> int:
        return -(-self._proposals // CANDIDATES)

    async def _read_result(self, worker: WorkloadClient, number: int) -> Completion[Decision | None]:
        name = self._vote_name(number)
        return await worker.call(
            OperationKind.RESULT,
            name,
            lambda: worker.client.vote_result(name),
            lambda decision: {"value": None if decision is None else decision.winner},
        )
