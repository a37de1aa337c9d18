"""The mixed workload, which runs strong, weak and eventual operations on the same keys.

The strong operations must stay linearizable. If the nodes' clocks agree, a later write must also win over an earlier
one. Busy keys rarely test that rule, so the workload then takes a series of quiet keys through these stages:

1. A strong put leaves a prepared ballot, which grows old while the key is quiet.
2. A weak put goes to a random node. If that node is cut off, the other nodes do not learn of the write.
3. A strong put or delete follows more than a second later.
4. A strong read shows which write has won, once any partition has ended.
"""

import heapq
import time

from kvstore.tools.verify.checkers.write_order import MARGIN_S
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import WEAK_LEVELS, RegisterWorkload, delete, put, read
from kvstore.tools.verify.workloads.worker import FinalReads, MemberClients, WorkloadClient

NEW_KEY_EVERY_S = 0.2
"""The minimum interval between new quiet keys. Several keys then pass their stages during even a short partition."""
PAUSES_S = {1: MARGIN_S, 2: MARGIN_S + 0.1, 3: 20.0}
"""How long a key stays quiet after each stage. The last pause outlasts a partition and the delivery of weak writes."""


class MixedWorkload(RegisterWorkload):
    """Runs operations of all levels on a few busy keys and, if the clocks agree, on many quiet keys."""

    name = "mixed"
    weights = {  # noqa: RUF012 - never changed
        OperationKind.READ: 0.35,
        OperationKind.WEAK_READ: 0.1,
        OperationKind.CAS: 0.15,
        OperationKind.PUT: 0.15,
        OperationKind.WEAK_PUT: 0.25,
    }
    calls_per_key = 40
    _new_key_due_s = 0.0

    def __init__(self, prefix: str, members: MemberClients) -> None:
        super().__init__(prefix, members)
        self._quiet: list[tuple[float, int, str]] = []
        """A heap of the quiet keys, each as the time at which its next stage is due, that stage, and its name."""

    async def step(self, worker: WorkloadClient) -> None:
        """Run one operation on a busy key, and one stage of a quiet key if any is due."""
        await super().step(worker)
        now_s = time.monotonic()
        if self._quiet and self._quiet[0][0] <= now_s:
            _, stage, key = heapq.heappop(self._quiet)
            await self._run_stage(worker, stage, key)
        elif worker.clocks_agree and self._new_key_due_s <= now_s:
            self._new_key_due_s = now_s + NEW_KEY_EVERY_S
            await self._run_stage(worker, 1, self._key(f"quiet-{worker.new_value()}"))

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """Yield a strong read of every busy key, and of the quiet keys that no other test client has read."""
        yield from super().final_reads(worker)
        while self._quiet:
            yield read(worker, self._quiet.pop()[2])

    async def _run_stage(self, worker: WorkloadClient, stage: int, key: str) -> None:
        if stage not in PAUSES_S:
            await read(worker, key)
            return
        if stage == 2:
            pinned = worker.fork()
            pinned.node, pinned.client = worker.rng.choice(list(self._members.clients.items()))
            written = await put(pinned, key, worker.new_value(), worker.rng.choice(WEAK_LEVELS))
        elif stage == 3 and worker.rng.random() < 0.5:
            written = await delete(worker, key, "strong")
        else:
            written = await put(worker, key, worker.new_value())
        if written.is_ok:
            heapq.heappush(self._quiet, (time.monotonic() + PAUSES_S[stage], stage + 1, key))
