"""Tells the observers that are connected to this node about each new leader of their elections.

The node subscribes to an election at every member, so a change of the lock manager needs no handover. The member that
commits a change reports it (leader_publisher.py). An observer starts from a strong read, and then gets the reports that
are later than what it has seen, so its terms do not go back even if it moves to another node.

A report is lost if its sender or the link fails. The node therefore also rechecks each observed lock, as a lock manager
does for a lock with waiters. One recheck serves all observers of the election.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from typing import Protocol

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.locks.managed_lock import RECHECK_S, RETRY_DELAY_S
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters
from kvstore.cluster.locks.waiters import ANNOUNCE_INTERVAL_S, ANNOUNCED_MAX, MANAGER_CHECK_S
from kvstore.cluster.model.locks.leadership import Leadership
from kvstore.cluster.model.locks.register import NotChanged
from kvstore.cluster.model.locks.state import decode, lock_key
from kvstore.cluster.protocol.messages.locks import InspectLocks, LeaderChanged, ObserveElections

SUBSCRIBE_TIMEOUT_S = 0.5
"""How long the first observer of an election waits for a slow member. After a second, clients try another node."""
REPORT_DELAY_S = 0.5
"""How long the result of a recheck is held back, so that it does not overtake reports and skip their leaders."""
UNAVAILABLE_AFTER_S = 3.0
"""Observers are sent to another node once rechecks have failed for this long. A failed peer is bypassed sooner."""
UNREADABLE = "the election cannot be read from a majority of its replicas"


class LeaderSubscriber(Protocol):
    def on_leader(self, leadership: Leadership) -> None:
        """Receive the current leadership, or a change of it."""

    def end(self, reason: str) -> None:
        """Learn that this node cannot follow the election. The subscriber must still unsubscribe."""


@dataclass(eq=False, slots=True)
class _Observer:
    subscriber: LeaderSubscriber
    last: Leadership | None = None
    early: list[Leadership] = field(default_factory=list)
    """The reports that have arrived during the observer's first read."""

    def offer(self, leadership: Leadership) -> None:
        if self.last is None:
            self.early.append(leadership)
        elif leadership.is_after(self.last):
            self.move_to(leadership)

    def move_to(self, leadership: Leadership) -> None:
        before, self.last = self.last, leadership
        stays_vacant = before is not None and before.leader is None and leadership.leader is None
        if leadership != before and not stays_vacant:
            self.subscriber.on_leader(leadership)


@dataclass(slots=True)
class _Election:
    task: asyncio.Task[None]
    subscribed: asyncio.Event = field(default_factory=asyncio.Event)
    observers: dict[_Observer, None] = field(default_factory=dict)


class ElectionObservers:
    """Follows an election from the arrival of its first observer until its last one has left."""

    def __init__(self, services: NodeServices, registers: ReplicatedRegisters) -> None:
        self._services = services
        self._registers = registers
        self._now_s = services.context.clock.monotonic_s
        self._elections: dict[bytes, _Election] = {}
        self._renewer: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._elections)

    async def subscribe(self, name: str, subscriber: LeaderSubscriber, timeout_s: float) -> Callable[[], None]:
        """Send the subscriber the current leadership and then each change, until the returned function is called.

        Raises NotChanged if the election cannot be read.
        """
        key, tasks = lock_key(name), self._services.tasks
        if (election := self._elections.get(key)) is None:
            election = self._elections[key] = _Election(tasks.spawn(self._follow(key), "follow an election"))
            self._renewer = tasks.keep_running(self._renewer, self._renew, "renew election subscriptions")
        observer = _Observer(subscriber)
        election.observers[observer] = None
        try:
            await election.subscribed.wait()
            observer.move_to(await self._read(key, timeout_s))
        except BaseException:
            self._unsubscribe(key, observer)
            raise
        for leadership in observer.early:
            observer.offer(leadership)
        observer.early.clear()
        return partial(self._unsubscribe, key, observer)

    def on_report(self, report: LeaderChanged) -> None:
        if (election := self._elections.get(report.key)) is not None:
            for observer in list(election.observers):
                observer.offer(report.leadership)

    def _unsubscribe(self, key: bytes, observer: _Observer) -> None:
        observers = self._elections[key].observers
        del observers[observer]
        if not observers:
            self._elections.pop(key).task.cancel()

    def _publishers(self) -> list[int]:
        services = self._services
        return list(filter(services.context.transport.is_alive, services.topology().by_node_id))

    async def _renew(self) -> None:
        """Renew all subscriptions regularly, and at once when a member appears, because it may have restarted."""
        while self._elections:
            node_ids = self._publishers()
            for keys in batched(list(self._elections), ANNOUNCED_MAX):
                self._services.notify(node_ids, ObserveElections(self._services.node_id, list(keys)))
            due_s = self._now_s() + ANNOUNCE_INTERVAL_S
            while self._now_s() < due_s and self._publishers() == node_ids:  # noqa: ASYNC110 - there is no such event
                await asyncio.sleep(MANAGER_CHECK_S)

    async def _follow(self, key: bytes) -> None:
        election, request = self._elections[key], ObserveElections(self._services.node_id, [key])
        await self._services.broadcast(self._publishers(), request, SUBSCRIBE_TIMEOUT_S)
        election.subscribed.set()
        while True:
            await asyncio.sleep(RECHECK_S)
            await self._recheck(key, election)

    async def _recheck(self, key: bytes, election: _Election) -> None:
        before = {observer: observer.last for observer in election.observers if observer.last is not None}
        leadership = await self._read_with_retries(key)
        await asyncio.sleep(REPORT_DELAY_S)
        for observer in filter(election.observers.__contains__, before):
            if leadership is None:
                observer.subscriber.end(UNREADABLE)
            elif observer.last is before[observer]:  # The read is newer, even if the lock has lost its term since.
                observer.move_to(leadership)
            else:
                observer.offer(leadership)

    async def _read_with_retries(self, key: bytes) -> Leadership | None:
        deadline_s = self._now_s() + UNAVAILABLE_AFTER_S
        while (left_s := deadline_s - self._now_s()) > 0:
            try:
                return await self._read(key, left_s)
            except NotChanged:
                await asyncio.sleep(RETRY_DELAY_S)
        return None

    async def _read(self, key: bytes, timeout_s: float) -> Leadership:
        """Read the lock, and show its lease to the lock manager, which expires only the leases that it has seen."""
        services = self._services
        value = await self._registers.of(key).read(timeout_s)
        leadership = Leadership.of(decode(value))
        manager_id = services.context.peer_health.primary_of(services.topology().replicas_of(key))
        if value is not None and leadership.leader is not None and manager_id is not None:
            services.notify([manager_id], InspectLocks([(key, value)]))
        return leadership
