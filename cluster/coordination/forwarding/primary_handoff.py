"""Moves the primary role from one node to another so that the two do not propose at the same time.

Two proposers on one key never lose a write, but the proposer that is overtaken cannot tell whether its write was
applied. That cannot be avoided when a node crashes. It can be avoided when both nodes are running: during a shutdown,
when a node falls sick or returns, or after partitions have moved. One of the two then holds back its writes briefly
while the old primary finishes its proposals, and the old primary redirects any writes that still reach it.

The handoff only prevents unknown outcomes and is not needed for safety, so every wait in it is short.
"""

import asyncio
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from kvstore.cluster.coordination.forwarding.forwarding import Resubmit
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.model.changes import Compute
from kvstore.cluster.protocol.messages.rebalancing import PrimaryHandoffRequest, RebalancingAck
from kvstore.cluster.protocol.messages.replication import Respond
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.cluster.write_path.batch import PendingWrite
from kvstore.storage.keyspace import partition_of

HOLD_S = 0.4
"""The longest time that a write is held back during a primary handoff. It allows for many quorum rounds, and is well
within the one second that a request may take."""
REDIRECT_S = 1.0
"""How long a previous primary redirects writes. By then all nodes know the new primary."""
REDIRECTS_MAX = 3
"""How many times one write may be redirected to another primary. The limit prevents a loop, because two nodes may each
regard the other as primary until the next heartbeat.
"""
POLL_S = 0.002
"""The polling interval of a node that waits for the primary role to move to or from another node."""


class PrimaryHandoff:
    """Holds back or redirects this node's strong writes while the node gains or loses the primary role."""

    def __init__(self, services: NodeServices, primary: Primary, resubmit: Resubmit) -> None:
        self._context = services.context
        self._primary = primary
        self._hooks = services.hooks
        self._resubmit = resubmit
        self._services = services
        self._topology = services.topology
        self._own_id = services.node_id
        self._now_s = services.context.clock.monotonic_s
        self._holds: list[Container[int]] = []
        """The partitions whose writes are held back, with one set for each transfer of the primary role that is in
        progress.
        """
        self._held: dict[bytes, PendingWrite] = {}
        self._redirect_until_s = float("-inf")
        self._pauses = 0
        self._is_stepping_down = False
        self._has_stepped_down = False

    def take_over(self, partitions: Container[int], previous_primaries: Collection[int]) -> None:
        """Hold back writes to the partitions until their previous primaries have finished their proposals."""
        peers = [node_id for node_id in previous_primaries if node_id != self._own_id]

        async def wait_for_peers() -> None:
            await asyncio.gather(*map(self._request_handoff, peers))
            self._release_hold(partitions)

        if peers:
            self._hold(partitions)
            self._services.tasks.spawn(wait_for_peers(), "take over as primary")

    async def _request_handoff(self, node_id: int) -> None:
        """Ask a previous primary to finish its proposals, and wait for the reply for at most HOLD_S.

        A returning node can become healthy before it is connected to the node that replaced it, so this method first
        waits for that connection.
        """
        is_alive = partial(self._context.transport.is_alive, node_id)
        deadline_s = self._now_s() + HOLD_S
        await poll_until(is_alive, HOLD_S, POLL_S)
        if is_alive():
            await self._services.send(node_id, PrimaryHandoffRequest(self._own_id), deadline_s - self._now_s())

    def on_replicas_changed(self, previous_primaries: Sequence[int | None]) -> None:
        """Take over or give up the primary role after partitions have moved, given each one's primary until now."""
        primaries = map(self._context.peer_health.primary_of, self._topology().replica_ids)
        pairs = enumerate(zip(previous_primaries, primaries, strict=True))
        gained = {partition: old for partition, (old, new) in pairs if new == self._own_id != old}
        self.start_redirecting()
        self.take_over(gained, sorted({node_id for node_id in gained.values() if node_id is not None}))

    async def handle(self, request: PrimaryHandoffRequest, respond: Respond, token: int) -> None:
        """Reply to a new primary once this node has no running proposal for that node's keys, or after HOLD_S."""

        def is_drained() -> bool:
            peer_health = self._context.peer_health
            is_well = request.node_id not in peer_health.sick
            is_known = is_well and peer_health.is_writable(request.node_id, needs_space=False)
            primaries = map(self._primary_of, self._active_keys())
            return is_known and not self._pauses and request.node_id not in primaries

        self.start_redirecting()
        await poll_until(is_drained, HOLD_S, POLL_S)
        respond(token, RebalancingAck())

    async def step_down(self, announce: Callable[[], None]) -> None:
        """Give up the primary role at shutdown: finish running writes, call `announce`, and redirect the others."""

        def announce_for_good() -> None:
            self._has_stepped_down = True
            announce()

        self._is_stepping_down = True
        await self.step_aside(announce_for_good)

    async def step_aside(self, announce: Callable[[], None]) -> None:
        """Finish running writes, call `announce`, which must change the primaries, and redirect the other writes."""
        all_partitions = range(self._topology().partitions)
        self._hold(all_partitions)
        await poll_until(self.is_idle, HOLD_S, POLL_S)
        announce()
        self._release_hold(all_partitions)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Hold back all writes, and redirect none, while the nodes may disagree about the primaries."""
        all_partitions = range(self._topology().partitions)
        self._pauses += 1
        self._hold(all_partitions)
        try:
            yield
        finally:
            self._pauses -= 1
            self._release_hold(all_partitions)

    def is_idle(self) -> bool:
        """Return True if this node has no running proposal."""
        return not self._active_keys()

    def _active_keys(self) -> list[bytes]:
        return [key for key in self._primary.queues if key not in self._held]

    def _primary_of(self, key: bytes) -> int | None:
        node_ids = self._context.peer_health.writable(self._topology().replicas_of(key), needs_space=False)
        return next((node_id for node_id in node_ids if node_id not in self._excluded), None)

    @property
    def _excluded(self) -> tuple[int, ...]:
        """The node ids that must not be chosen as primary: this node's own id, once it has stepped down."""
        return (self._own_id,) if self._has_stepped_down else ()

    def start_redirecting(self) -> None:
        """For REDIRECT_S, pass on the writes of keys that have another primary."""
        self._redirect_until_s = self._now_s() + REDIRECT_S
        self._hooks.may_propose = self._may_start

    def _hold(self, partitions: Container[int]) -> None:
        self._holds.append(partitions)
        self._hooks.may_propose = self._may_start

    def _release_hold(self, partitions: Container[int]) -> None:
        self._holds.remove(partitions)
        held = self._held
        self._held = {}
        for write in held.values():
            self._primary.resume(write)

    def _may_start(self, write: PendingWrite) -> bool:
        """Return True if this node may propose the write now. Otherwise hold the write back or redirect it."""
        now_s = self._now_s()
        key = write.key
        is_sick = bool(self._context.peer_health.own_sickness)
        is_redirecting = self._has_stepped_down or is_sick or now_s < self._redirect_until_s
        is_local_only = isinstance(write.change, Compute)  # A Compute holds a function, which cannot be sent.
        may_redirect = is_redirecting and write.batch.redirects < REDIRECTS_MAX and not is_local_only
        is_overdue = write.deadline_s <= now_s  # The other nodes would reject it, and it would come back even later.
        if may_redirect and not (is_overdue or self._pauses) and self._primary_of(key) not in (None, self._own_id):
            redirected = write.detach(write.report)
            redirected.redirects += 1
            self._primary.release(key)
            self._resubmit(redirected, (0,), self._excluded)
            return False
        if self._is_stepping_down and is_local_only:  # If it were held back, it would compete with the next primary.
            return True
        partition = partition_of(key, self._topology().partitions)
        if write.deadline_s > now_s + 2 * HOLD_S and any(partition in hold for hold in self._holds):
            self._held[key] = write
            return False
        if not is_redirecting and not self._holds:
            self._hooks.may_propose = None
        return True
