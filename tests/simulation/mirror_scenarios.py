"""Schedules in which a mirror could miss a write or go back, and which random faults produce too rarely.

A `_Schedule` is the only proposer of one key, and chooses when each replica accepts each record. The mirrors use n2.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial, wraps
from itertools import chain, repeat
from typing import Any
from unittest.mock import patch

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.protocol.messages.replication import Accept, Accepted, AcceptMany, Unhealthy
from kvstore.cluster.protocol.messages.watches import ReadChangeLog
from kvstore.cluster.watching.coverage import SWEEP_S
from kvstore.storage.ballot import NONE, ballot_of
from kvstore.storage.record import Record
from tests.simulation.history import ClientOperation
from tests.simulation.mirror_clients import MirrorClient
from tests.simulation.mirror_store import MirrorStore
from tests.simulation.options import SimulationOptions
from tests.simulation.world import Script, SimulatedWorld
from tests.support import commands
from tests.support.write_requests import WriteRequest

OPTIONS = SimulationOptions(clients=0, anti_entropy_interval_s=20.0, catches_up=False)
KEY = "k0"
MIRROR_HOST = 2
SETTLE_S = 0.7
"""After this long, a long poll has ended, and the event feed has read the key of a pending entry."""
WITHIN_S = 8.0
"""An event feed that has too few logs without a gap waits 5 s for the others before it starts again."""
CHECK_INTERVAL_S = 0.2
"""Each step of a script sees several checks."""


class _Schedule(ExitStack):
    def __init__(self, world: SimulatedWorld) -> None:
        super().__init__()
        self.world = world
        self._writes: dict[int, tuple[ClientOperation, set[int]]] = {}
        for host in range(world.options.nodes):
            self.refuse(host, Accept, AcceptMany)

    def node(self, host: int) -> Any:
        return self.world.machines[host].process.node

    def refuse(self, host: int, *types: type) -> Callable[[], None]:
        """Fail these requests until the returned function is called, or the script ends."""

        def handle(request: Any, age_ms: int, respond: Any, token: int) -> None:
            respond(token, Unhealthy("the script refuses this request"))

        handlers = self.node(host).dispatcher.handlers
        restore = partial(handlers.update, {each: handlers[each] for each in types})
        handlers.update(dict.fromkeys(types, handle))
        return self.callback(restore)

    async def hide_log(self, host: int) -> Callable[[], None]:
        show = self.refuse(host, ReadChangeLog)
        await asyncio.sleep(SETTLE_S)
        return show

    def propose(self, value: str | None) -> Record:
        """Begin a put or a delete, with a higher ballot than all earlier ones."""
        world = self.world
        ballot = ballot_of(world.machines[0].clock.wall_ms() + len(self._writes), 0, 0)
        operation = world.history.begin(world.loop.time(), str(ballot), "put" if value else "delete", KEY, value)
        world.history.note_version(operation, ballot)
        self._writes[ballot] = operation, set()
        return Record(ballot, ballot, False, value and value.encode())

    async def accept(self, record: Record, *hosts: int) -> None:
        """Store the record on these replicas. Its write is acknowledged once a majority has accepted it."""
        world = self.world
        operation, accepted = self._writes[record.ballot]

        async def accept(node: Any) -> Any:
            reply = world.loop.create_future()
            node.replica.handle(Accept(KEY.encode(), record, NONE), lambda _, result: reply.set_result(result), 0)
            return await reply

        for host in hosts:
            assert isinstance(await world.machines[host].call(accept), Accepted)
            accepted.add(host)
            if len(accepted) == world.topology.majority:
                world.history.end(world.loop.time(), operation, "ok")
        await asyncio.sleep(SETTLE_S)

    async def commit_unseen(self, record: Record) -> None:
        """Commit a record that n0 already holds, so that no log that n2 can read gets a new entry."""
        await self.hide_log(1)
        await self.accept(record, 1)

    def reset_watches(self) -> None:
        for subscriber in self.node(MIRROR_HOST).watches._feed.subscribers.all():
            subscriber.reset("the script resets this watch")

    async def open_mirror(self, prefix: str = "k") -> None:
        await MirrorClient(self.world, f"m{len(self.world.mirrors)}", 0, MIRROR_HOST, prefix).require_current(WITHIN_S)


def _script(steps: Callable[[_Schedule], Awaitable[None]]) -> Script:
    @wraps(steps)
    async def run(world: SimulatedWorld) -> None:
        await world.wait_until(lambda: not world.member_activity(), WITHIN_S, "all members are healthy")
        with _Schedule(world) as schedule:
            schedule.enter_context(patch("kvstore.client.mirrors.subscription.INTERVAL_S_MAX", CHECK_INTERVAL_S))
            await steps(schedule)
            for mirror in world.mirrors:
                await mirror.require_current(WITHIN_S)
        await world.mirrors[0].write("last", 0, KEY, "last")  # The replicas need not wait for anti-entropy.

    return run


@_script
async def commit_after_the_read(schedule: _Schedule) -> None:
    await schedule.open_mirror()
    await schedule.accept(put := schedule.propose("new"), 0)
    await schedule.commit_unseen(put)


@_script
async def accept_before_the_watch(schedule: _Schedule) -> None:
    await schedule.accept(put := schedule.propose("new"), 0)
    await schedule.open_mirror()
    await schedule.commit_unseen(put)


@_script
async def accept_before_a_restart(schedule: _Schedule) -> None:
    world = schedule.world
    await schedule.open_mirror()
    await schedule.hide_log(0)
    await schedule.accept(put := schedule.propose("new"), 0)
    world.machines[0].kill("so that it loses its change log")
    world.machines[0].start()
    await world.wait_until(lambda: not world.member_activity(), WITHIN_S, "n0 is back")
    await asyncio.sleep(SETTLE_S)
    await schedule.commit_unseen(put)


@_script
async def restore_an_undecided_record(schedule: _Schedule) -> None:
    """Give n0 a record from n1 as the repair of a corrupt row does, which is not an accept."""
    await schedule.open_mirror()
    await schedule.hide_log(1)
    await schedule.accept(put := schedule.propose("new"), 1)
    await schedule.world.machines[0].call(lambda node: node.replica.restorer.restore({KEY.encode(): put}, put.ballot))
    await schedule.accept(put, 0)


@_script
async def put_below_an_undecided_delete(schedule: _Schedule) -> None:
    """Let n0 accept a delete of the absent key, then commit a put with a lower version, and then the delete."""
    await schedule.open_mirror()
    put, delete = schedule.propose("new"), schedule.propose(None)
    await schedule.accept(delete, 0)
    await schedule.accept(put, 1, 2)
    await schedule.world.mirrors[0].read("reader", MIRROR_HOST, KEY)
    await schedule.commit_unseen(delete)


@_script
async def log_a_deleted_put_late(schedule: _Schedule) -> None:
    """Let a majority's entries of a put arrive after a mirror has found the key deleted."""
    await schedule.open_mirror("other")
    show_log = await schedule.hide_log(1)
    await schedule.accept(put := schedule.propose("deleted"), 1, 2)
    await schedule.accept(schedule.propose(None), 1, 2)
    await schedule.open_mirror()
    show_log()
    await schedule.accept(put, 0)


@_script
async def join_during_a_read(schedule: _Schedule) -> None:
    """Delay the result of a read of an undecided key, until the key is deleted and a second mirror has listed it."""
    requester = schedule.node(MIRROR_HOST).watches.requester

    async def read_slowly(key: bytes, read: Any = requester.read) -> Record | None:
        if (record := await read(key)) == put:
            await asyncio.sleep(2.2 * SETTLE_S)
        return record

    await schedule.open_mirror()
    await schedule.accept(put := schedule.propose("deleted"), 0)
    schedule.enter_context(patch.object(requester, "read", read_slowly))
    show_log = await schedule.hide_log(1)
    await schedule.accept(put, 1)
    show_log()
    await schedule.accept(schedule.propose(None), 0, 1, 2)
    await schedule.open_mirror()


@_script
async def read_slowly_for_many_rounds(schedule: _Schedule) -> None:
    """Make each read of an undecided key take much longer than the pause between two rounds."""
    requester = schedule.node(MIRROR_HOST).watches.requester

    async def read_slowly(key: bytes, read: Any = requester.read) -> Record | None:
        await asyncio.sleep(0.4)
        return await read(key)

    for _ in range(4):
        await schedule.open_mirror()
    schedule.enter_context(patch.object(requester, "read", read_slowly))
    await schedule.hide_log(1)
    await schedule.accept(schedule.propose("undecided"), 0)
    for mirror in schedule.world.mirrors:
        await mirror.require_current(2.0)


@_script
async def delete_before_the_listing(schedule: _Schedule) -> None:
    """Restart the watch, and put and delete the key before the comparison. Both events arrive after it."""
    has_listed = asyncio.Event()

    async def list_late(*arguments: Any, compare: Any = MirrorStore.compare) -> Any:
        await schedule.accept(schedule.propose("deleted"), 0, 1, 2)
        await schedule.accept(schedule.propose(None), 0, 1, 2)
        has_listed.set()
        return await compare(*arguments)

    await schedule.accept(schedule.propose("first"), 0, 1, 2)
    await schedule.open_mirror()
    with patch.object(MirrorStore, "compare", list_late):
        schedule.reset_watches()
        await has_listed.wait()


@_script
async def compare_with_a_lagging_cache(schedule: _Schedule) -> None:
    """Let a mirror see a write, and then compare its copy at n0, whose cache has not heard of that write."""

    async def compare_at_n0(store: MirrorStore, _: int, *arguments: Any, compare: Any = MirrorStore.compare) -> Any:
        return await compare(store, 0, *arguments)

    async def read_slowly(*arguments: Any) -> Any:
        page = await read_page(*arguments)
        await asyncio.sleep(2 * SETTLE_S)
        return page

    schedule.enter_context(patch.object(MirrorStore, "compare", compare_at_n0))
    await schedule.accept(schedule.propose("old"), 0, 1, 2)
    await schedule.open_mirror()
    schedule.reset_watches()
    await schedule.world.mirrors[0].require_current(WITHIN_S)
    tailer = schedule.node(0).watches._feed.tailer
    read_page = tailer._read_page
    with patch.object(tailer, "_read_page", read_slowly):
        await asyncio.sleep(SETTLE_S)
        await schedule.accept(schedule.propose("new"), 0, 1, 2)
    schedule.reset_watches()


@_script
async def decide_outside_the_rounds(schedule: _Schedule) -> None:
    """Overwrite the undecided record of a member that takes part in no round."""
    await schedule.open_mirror()
    await schedule.accept(schedule.propose("undecided"), 0)
    await schedule.hide_log(0)
    (coverage,) = schedule.node(MIRROR_HOST).watches._progress._coverages.values()
    assert coverage._undecided
    await schedule.accept(schedule.propose("new"), 0, 1, 2)
    await schedule.world.wait_until(lambda: not coverage._undecided, SWEEP_S, "the undecided record is forgotten")


async def list_at_a_slower_clock(world: SimulatedWorld) -> None:
    """Watch at a node for which a value has expired, and list the value at one for which it has not."""
    await world.wait_until(lambda: not world.member_activity(), WITHIN_S, "all members are healthy")
    mirror = MirrorClient(world, "m0", 0, MIRROR_HOST, "k")
    request = WriteRequest(KEY.encode(), b"expiring", "", Level.STRONG, 3, WITHIN_S, ttl_ms=2_000)
    await mirror.call(0, lambda node: commands.submit(node, request), WITHIN_S)
    world.machines[MIRROR_HOST].clock.skew_ms = 2_000
    for machine in world.machines:
        machine.highest_skew_ms = 2_000
    await asyncio.sleep(SETTLE_S)
    with patch.object(mirror, "node", side_effect=chain([MIRROR_HOST], repeat(0))):
        await mirror.require_current(WITHIN_S)
    await world.wait_until(lambda: KEY not in mirror.last_read.values, WITHIN_S, "the value has left the mirror")
