"""The lock proxy's record of a waiting client, and the task that keeps the lock managers informed of all waiters.

A lock manager loses its queues when its node fails. Each proxy therefore announces its waiters to the primary of the
lock's key, whenever the primary changes and also at regular intervals. Each waiter keeps its queue ticket.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import batched

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.locks.outcomes import WaiterConnection
from kvstore.cluster.protocol.messages.locks import LockQueueReply, LockStepOutcome, RegisterWaiters, WaiterEntry
from kvstore.cluster.protocol.messages.replication import PeerResult
from kvstore.cluster.runtime.tasks import set_result_once

MANAGER_CHECK_S = 0.1
"""How often a lock proxy checks whether the lock manager that it is waiting for has changed or failed."""
ANNOUNCE_INTERVAL_S = 2.0
"""How often a node tells the lock manager again about each of its waiting clients, even if the manager knows them."""
ANNOUNCED_MAX = 1_000
"""The maximum number of waiters in one RegisterWaiters message."""


class LockWaiter:
    """Tracks one client's request to acquire a lock, on the node that the client is connected to."""

    def __init__(self, entry: WaiterEntry, partition: int, client: WaiterConnection, waits: bool, now_s: float) -> None:
        self.entry = entry
        self.partition = partition
        self.client = client
        self.waits = waits
        self.outcome: asyncio.Future[LockStepOutcome | None] = asyncio.get_running_loop().create_future()
        """The outcome of the request, or None if the client disconnected or its wait timed out."""
        self.confirmed_s = now_s
        """The last time at which the waiting client was known to be connected, before it was granted the lock."""
        self.manager_id = -1
        """The id of the lock manager's node to which this waiting client was last announced, or -1 if there is none."""
        self.announced_s = float("-inf")
        """The monotonic time at which this waiting client was last announced to the lock manager."""
        self.attempts = 0
        """The number of acquire attempts so far, used to recognise replies to earlier attempts."""
        self.is_queued = False
        """True once a lock manager has replied to the acquire request that the client must wait."""
        self.is_wait_over = False
        """True once the client's waiting time has run out."""

    def finish(self, outcome: LockStepOutcome | None) -> None:
        """Set the outcome of the acquire request, unless it already has one."""
        set_result_once(self.outcome, outcome)

    def set_ticket(self, ticket: int) -> None:
        """Remember the waiter's ticket (its place in the lock's queue), so that the place survives a failover."""
        if ticket != self.entry.ticket:
            self.entry = replace(self.entry, ticket=ticket)


class WaiterAnnouncer:
    """Registers a node's waiting clients with the current lock managers, which keep their queues only in memory."""

    def __init__(self, services: NodeServices, waiters: Mapping[int, LockWaiter]) -> None:
        """Create the announcer. `waiters` is the lock proxy's live table of waiters, by waiter number."""
        self._services = services
        self._waiters = waiters
        self._task: asyncio.Task[None] | None = None

    def ensure_running(self) -> None:
        """Start the task that reports waiting clients to the lock managers, unless it is running.

        It ends when none waits.
        """
        self._task = self._services.tasks.keep_running(self._task, self._announce, "announce lock waiters")

    async def _announce(self) -> None:
        while self._waiters:
            await asyncio.sleep(MANAGER_CHECK_S)
            self._announce_due()

    def _announce_due(self) -> None:
        """Report a waiting client to its lock manager if the manager has changed or ANNOUNCE_INTERVAL_S has passed."""
        context = self._services.context
        now_s = context.clock.monotonic_s()
        replica_ids = self._services.topology().replica_ids
        partitions = {waiter.partition for waiter in self._waiters.values()}
        managers = {partition: context.peer_health.primary_of(replica_ids[partition]) for partition in partitions}
        due: defaultdict[int, list[LockWaiter]] = defaultdict(list)
        for waiter in self._waiters.values():
            manager_id = managers[waiter.partition]
            is_due = manager_id != waiter.manager_id or now_s - waiter.announced_s >= ANNOUNCE_INTERVAL_S
            if manager_id is not None and is_due:
                waiter.manager_id = manager_id
                waiter.announced_s = now_s
                due[manager_id].append(waiter)
        for manager_id, waiters in due.items():
            for chunk in batched(waiters, ANNOUNCED_MAX):
                message = RegisterWaiters([waiter.entry for waiter in chunk])
                context.transport.send(manager_id, message, partial(self._on_reply, chunk))

    def _on_reply(self, waiters: Sequence[LockWaiter], node_id: int, reply: PeerResult) -> None:
        if isinstance(reply, LockQueueReply):
            for number, ticket in reply.tickets:
                if number in self._waiters:
                    self._waiters[number].set_ticket(ticket)
        else:
            for waiter in waiters:
                waiter.manager_id = -1  # The next check announces the waiter again.
