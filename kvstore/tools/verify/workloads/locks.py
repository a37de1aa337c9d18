"""Workloads for locks and votes.

- lock: Workers compete for locks, write with their fencing tokens, and sometimes sleep until their lease has expired.
- vote: Workers propose candidates concurrently. One candidate must win permanently, and all workers must see the same
  winner.
"""

import asyncio
from functools import partial

from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import write_fields
from kvstore.tools.verify.workloads.worker import Completion, FinalReads, Workload, WorkloadClient
from kvstore.values import Decision, Fence, LockLease

LOCKS = 2
"""The number of locks. It is small, so that workers compete for them."""
LEASE_S = 2.0
"""The TTL of a lock lease. It is short, so that leases can expire many times in one run."""
WAIT_S = 1.0
"""How long a worker waits for a lock. It is short, because a waiting worker produces no other operations."""
SLEEP_SHARE = 0.05
"""The fraction of lock holders that simulate a long pause, and then write with their expired fencing token."""
SLEEP_S = 1.6 * LEASE_S
"""How long a lock holder's simulated pause lasts. It is longer than the lease."""
RENEW_SHARE = 0.3
"""The probability that a lock holder that does not pause renews its lease."""


class LockWorkload(Workload):
    """Competes for a few locks. Each lock protects one key by means of fencing tokens."""

    name = "lock"

    async def step(self, worker: WorkloadClient) -> None:
        """Acquire a lock, write the protected key with the fencing token, and release the lock."""
        number = worker.rng.randrange(LOCKS)
        owner = f"p{worker.process}"
        lock = self._key(number)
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
"""The number of proposals in each vote."""
READ_SHARE = 0.25
"""The fraction of the vote workload's iterations that read a result instead of proposing a candidate."""


class VoteWorkload(Workload):
    """A test workload that runs one vote (a one-time choice among proposed candidates) after another.

    Votes cannot be deleted, so they remain in the store after the test, under the test's key prefix.
    """

    name = "vote"

    _proposals = 0

    async def step(self, worker: WorkloadClient) -> None:
        """Propose a candidate in the current vote, or read the result of a random vote."""
        if self._proposals and worker.rng.random() < READ_SHARE:
            await self._read_result(worker, worker.rng.randrange(self._count))
            return
        name = self._key(self._proposals // CANDIDATES)
        candidate = f"c{self._proposals}"
        self._proposals += 1
        request = partial(worker.client.vote, name, candidate)
        await worker.call(OperationKind.VOTE, name, request, _winner_fields, value=candidate)

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        return (self._read_result(worker, number) for number in range(self._count))

    @property
    def _count(self) -> int:
        return -(-self._proposals // CANDIDATES)

    async def _read_result(self, worker: WorkloadClient, number: int) -> Completion[Decision | None]:
        name = self._key(number)
        return await worker.call(OperationKind.RESULT, name, partial(worker.client.vote_result, name), _winner_fields)


def _winner_fields(decision: Decision | None) -> dict[str, str | None]:
    return {"value": None if decision is None else decision.winner}
