"""Weak increments and appends, and the checks that each takes effect exactly once.

Every change has a number. An append adds that number to a list, and an increment adds 4 to the power of that number, so
each value shows how often each change was applied.
"""

import asyncio
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any

from kvstore.cluster.membership.steps import Replace
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.intents import intent_of, visible_record
from kvstore.cluster.model.operations import AddAction, AppendAction, OperationResult
from kvstore.cluster.model.requests import ReadOk, ReadRequest, Unknown
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.runtime.tasks import poll_until
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation
from tests.simulation.machine import ConnectionBroken
from tests.simulation.operators import Operator
from tests.support import commands
from tests.support.write_requests import ChangeRequest

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

KEYS = ("count/0", "count/1", "log/0", "log/1")
CHANGES_MAX = 1_500
"""More changes would exceed the digits of a counter."""
FOLLOWED_SHARE = 0.15


@dataclass
class Change:
    key: str
    host: int
    start_s: float
    acknowledged_s: float = inf
    may_be_applied: bool = True


async def change_at(node: ClusterNode, key: str, action: Any, ttl_ms: int = 0, timeout_s: float = 4.0) -> Any:
    outcome = asyncio.get_running_loop().create_future()
    commands.begin(node, ChangeRequest(key.encode(), action, ttl_ms, Level.WEAK, timeout_s), outcome.set_result)
    return await outcome


def numbers_in(key: str, value: bytes | None) -> list[int]:
    """Return the numbers of the changes that a value includes, each as often as it was applied."""
    if key.startswith("log/"):
        return [int(word) for word in (value or b"").split()]
    total = int(value or 0)
    return [number for number in range(total.bit_length()) for _ in range(total >> 2 * number & 3)]


class OutboxClient(SimulatedClient):
    async def run(self) -> None:
        while self.loop.time() < self.world.load_ends_s and len(self.world.changes) < CHANGES_MAX:
            await asyncio.sleep(self.random.expovariate(3 / self.options.think_s))
            await self.random.choice((self.change, self._read))(self.node(), self.random.choice(KEYS))

    async def change(self, host: int, key: str) -> None:
        number = len(self.world.changes)
        self.world.changes.append(change := Change(key, host, self.loop.time()))
        action = AppendAction(b"%d " % number, "", 1 << 20) if key.startswith("log/") else AddAction(str(4**number))
        timeout_s = self.options.timeout_s
        outcome = await self.call(host, lambda node: change_at(node, key, action, 0, timeout_s), timeout_s)
        if isinstance(outcome, OperationResult):
            change.acknowledged_s = self.loop.time()
            if outcome.returned_value is not None:
                self._check_estimate(host, key, change.start_s, outcome.returned_value.value, ())
            if self.random.random() < FOLLOWED_SHARE:
                await self._follow(change, number, outcome.version)
        else:
            change.may_be_applied = isinstance(outcome, Unknown | ConnectionBroken)

    async def _follow(self, change: Change, number: int, provisional: int) -> None:
        """Wait for a change at any node, as a session does. The version from that wait includes the change."""
        key, timeout_s = change.key.encode(), self.options.timeout_s
        version = await self.call(
            self.node(), lambda node: node.outbox.progress.wait(key, provisional, timeout_s), timeout_s
        )
        if not isinstance(version, int):
            return
        request = ReadRequest(key, Level.WEAK, 1, timeout_s, at_least=version)
        found = await self.call(self.node(), lambda node: node.router.read(request), timeout_s)
        if not isinstance(found, ReadOk) or self.world.state_losses or _was_disk_lost(self.world, change):
            return
        if number not in numbers_in(change.key, found.record and found.record.value):
            raise Violation(f"A session does not see its change {number} of {change.key}: {found}")
        if version <= provisional:
            raise Violation(f"The delivery of change {number} has a lower version than its provisional one")

    async def _read(self, host: int, key: str) -> None:
        start_s = self.loop.time()
        request = ReadRequest(key.encode(), Level.WEAK, 1, self.options.timeout_s)
        if isinstance(
            found := await self.call(host, lambda node: node.router.read(request), request.timeout_s), ReadOk
        ):
            self._check_estimate(host, key, start_s, found.record and found.record.value, found.replicas)

    def _check_estimate(self, host: int, key: str, start_s: float, value: bytes | None, asked: tuple[str, ...]) -> None:
        """A node's estimate has each change at most once. If the node is a replica, it has all of the node's own.

        A change that has reached the node's replica may be missing if the node asked another one, which is behind.
        `asked` has the replicas that answered, if the response names them.
        """
        if any(lost_key is None for _, _, lost_key in self.world.state_losses):
            return  # An old copy of an outbox shows delivered changes again until it has read its markers.
        numbers = numbers_in(key, value)
        if len(set(numbers)) < len(numbers):
            raise Violation(f"n{host} counts a change of {key} twice: {numbers}")
        if self.options.hosts == self.n and not self.world.state_losses and not self.options.operators:
            if f"n{host}" not in asked:
                stored = visible_record(self.world.stored_record(host, key.encode()))
                numbers += numbers_in(key, stored and stored.value)
            for number, change in enumerate(self.world.changes):
                if (
                    (change.key, change.host) == (key, host)
                    and change.acknowledged_s < start_s
                    and number not in numbers
                ):
                    raise Violation(f"n{host} does not show its own change {number} of {key}: {numbers}")

    async def read_everything(self, timeout_s: float) -> None:
        """Read the keys strongly, which resolves any intent that a dead coordinator has left."""
        for key in KEYS:
            request = ReadRequest(key.encode(), Level.STRONG, majority(self.n), timeout_s)
            found = await self.call(
                self.world.members[0].host, lambda node, one=request: node.router.read(one), timeout_s
            )
            if not isinstance(found, ReadOk) or intent_of(found.record):
                raise Violation(f"Cannot read {key} after the cluster has converged: {found}")
            _check_final(self.world, key, numbers_in(key, found.record and found.record.value))


async def leave_with_waiting_changes(world: SimulatedWorld) -> None:
    """Replace n0 while it cannot deliver a change, and stop it for good as soon as it has left."""
    delivery = world.machines[0].process.node.outbox.delivery
    delivery._busy.update(range(world.options.partitions))
    await OutboxClient(world, "client", 0).change(0, "log/0")
    await Operator(world, "operator", 0).commit(1, [Replace("n0", "n3")])
    await poll_until(lambda: "n0" not in world.topology.by_name, 30.0)
    if "n0" in world.topology.by_name:
        delivery._busy.clear()


def _check_final(world: SimulatedWorld, key: str, numbers: list[int]) -> None:
    changes = world.changes
    if len(set(numbers)) < len(numbers):
        raise Violation(f"A change of {key} was applied twice: {numbers}")
    for number, change in enumerate(changes):
        if change.key != key:
            continue
        if number in numbers and not change.may_be_applied:
            raise Violation(f"The change {number} was applied although it was refused: {change}")
        if number not in numbers and change.acknowledged_s < inf and not _was_disk_lost(world, change):
            raise Violation(f"The acknowledged change {number} is lost: {change}")
    latest_start_s: dict[int, float] = {}
    for number in numbers if key.startswith("log/") else ():
        change = changes[number]
        if change.acknowledged_s < latest_start_s.get(change.host, 0.0) and not _was_disk_lost(world, change):
            raise Violation(f"The appends of n{change.host} to {key} are out of order at {number}: {numbers}")
        latest_start_s[change.host] = max(latest_start_s.get(change.host, 0.0), change.start_s)


def _was_disk_lost(world: SimulatedWorld, change: Change) -> bool:
    losses = (when_s for when_s, host, key in world.state_losses if host == change.host and key is None)
    is_given_up = f"n{change.host}" in world.epochs.given_up_since(change.start_s)
    return is_given_up or any(when_s >= change.start_s for when_s in losses)
