"""Weak writes that race with atomic operations on the same key.

The linearizability check allows a weak write never to take effect, so it cannot see these losses. Each race uses a key
of its own, on which no other write could explain why the weak write is gone.
"""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.intents import intent_of
from kvstore.cluster.model.operations import AppendAction, AtomicOperation, SetAction, TouchAction
from kvstore.cluster.model.requests import Condition, ConditionKind, WriteOk
from kvstore.cluster.transactions.outcomes import TransactionRequest
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import ClientOperation, Violation
from tests.support import commands
from tests.support.write_requests import WriteRequest

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

TOUCH = AtomicOperation(TouchAction(), ttl_ms=3_600_000)
APPEND = AtomicOperation(AppendAction(b"+", "", 1 << 20))


@dataclass
class Race:
    """An acknowledged weak write that must show in the key's final value."""

    write: ClientOperation
    operations: list[AtomicOperation]

    def allows(self, final: bytes | None) -> bool:
        """Return True if the final value is the weak write's, followed by some of the appends."""
        return (final or b"").rstrip(b"+") == (self.write.value or "").encode() and (
            (final or b"").count(b"+") <= self.operations.count(APPEND)
        )


class RaceClient(SimulatedClient):
    """A client that sends a weak write and some atomic operations to a new key at about the same time."""

    async def run(self) -> None:
        """Run races until the load ends."""
        random = self.random
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(random.expovariate(1 / self.options.think_s))
            key = f"race-{self._new_value()}"
            old = await self.put(self.node(), key, b"old", random.choice((Level.WEAK, Level.STRONG)), self.n)
            if not isinstance(old, WriteOk):
                continue
            swap = AtomicOperation(SetAction(b"swapped"), Condition(ConditionKind.IF_VERSION, old.version))
            operations = random.choices(random.choice(([TOUCH], [TOUCH, APPEND, swap])), k=random.randint(1, 3))
            value = random.choice(("new", None))
            needed = random.choice((1, majority(self.n), self.n))
            await asyncio.gather(
                self._after_random_delay(self.weak_write(self.node(), key, value, needed, operations, old.version)),
                *(
                    self._after_random_delay(self.send_operation(self.node(), key, operation, random.random() < 0.4))
                    for operation in operations
                ),
            )

    async def _after_random_delay(self, work: Any) -> None:
        try:
            await asyncio.sleep(self.random.random() * 4 * (self.options.delay_s + self.options.commit_s))
            await work
        finally:
            work.close()

    async def put(self, host: int, key: str, value: bytes | None, level: Level, needed: int) -> Any:
        """Send a plain write, and return its outcome."""
        request = WriteRequest(key.encode(), value, "", level, needed, self.options.timeout_s)
        return await self.call(host, lambda node: commands.submit(node, request), request.timeout_s)

    async def weak_write(
        self,
        host: int,
        key: str,
        value: str | None,
        needed: int,
        operations: list[AtomicOperation],
        old_version: int = 0,
    ) -> None:
        """Send the weak write, and register it with the world if these operations must not undo it."""
        start = self.loop.time()
        process = self.world.machines[host].process
        # A node computes `w=quorum` from its own topology, which may still have more replicas than the newest one.
        n = max(self.n, process.topology.n) if process else self.n
        outcome = await self.put(host, key, value and value.encode(), Level.WEAK, needed)
        if not isinstance(outcome, WriteOk) or outcome.version < old_version:  # Its node's clock may be behind.
            return
        if needed >= majority(max(n, self.n)) or set(operations) == {TOUCH}:
            replicas = (*outcome.replicas, f"n{host}") if outcome.hinted else outcome.replicas
            write = ClientOperation(self.name, "weak-put", key, value, None, start)
            write.end = self.loop.time()
            write.version = outcome.version
            write.replicas = replicas
            self.world.races.append(Race(write, operations))

    async def send_operation(
        self, host: int, key: str, operation: AtomicOperation, in_transaction: bool = False
    ) -> None:
        """Send the atomic operation alone, or in a transaction with a write of another key."""
        operations = [(key.encode(), operation)]
        if in_transaction:
            operations.append((f"{key}-other".encode(), AtomicOperation(SetAction(b"other"))))
        request = TransactionRequest(operations, majority(self.n), self.options.timeout_s)
        await self.call(host, lambda node: node.transactions.execute(request), request.timeout_s)


async def touch_while_the_only_copy_is_away(world: SimulatedWorld) -> None:
    """Only n0 takes a weak write. The other nodes touch the key before n0 returns."""
    racer = RaceClient(world, "racer", 0)
    await racer.put(0, "race", b"old", Level.WEAK, 3)
    world.network.isolate(0)
    await racer.weak_write(0, "race", "new", 1, [TOUCH])
    await world.wait_until(lambda: not world.machines[1].process.transport.is_alive(0), 10.0, "n0 seems dead")
    await racer.send_operation(1, "race", TOUCH)
    if not world.races:
        raise AssertionError("The weak write was not acknowledged, so the scenario proves nothing.")


def check(world: SimulatedWorld, race: Race) -> None:
    """Raise Violation if the key's final value lacks the weak write."""
    final, _ = world.final_record(race.write.key)
    # An intent whose coordinator has died stays until the key is read. It may end as either of its two records.
    intent = intent_of(final)
    records = [final] if intent is None else [intent.before, intent.after or intent.before]
    if not all(race.allows(record and record.value) for record in records):
        raise Violation(
            f"An atomic operation undid the acknowledged weak write {race.write}; operations: {race.operations}; "
            f"final record: {final}"
        )
