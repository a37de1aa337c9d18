"""The simulated clients of locks, fencing tokens and votes."""

import asyncio
from collections.abc import Callable
from typing import Any

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.outcomes import LockGranted, LockNotHeld
from kvstore.cluster.model.locks.state import LockRequest, token_digest
from kvstore.cluster.model.locks.vote import Proposal, VoteDecision, VoteOutcome
from kvstore.cluster.model.requests import FencingToken
from tests.simulation.clients import SimulatedClient
from tests.simulation.history import Violation


class ClientConnection:
    """A client's connection, as the lock proxy on a node sees it."""

    is_connected = True

    def __init__(self) -> None:
        self._callbacks: list[Callable[[], None]] = []

    def on_disconnect(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the connection closes."""
        if self.is_connected:
            self._callbacks.append(callback)
        else:
            callback()

    def end(self) -> None:
        """Close the connection."""
        self.is_connected = False
        for callback in self._callbacks:
            callback()


class LockClient(SimulatedClient):
    """A client that acquires locks, writes with their fencing tokens, and releases or abandons them."""

    async def run(self) -> None:
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(self.random.expovariate(1 / self.options.think_s))
            await self.use_lock()

    async def use_lock(self) -> None:
        """Acquire one lock, hold and renew it for a while, and then release or abandon it."""
        world = self.world
        random = self.random
        options = self.options
        loop = self.loop
        lock = f"l{random.randrange(2)}"
        host = self.node()
        ttl_s = random.choice((1.0, 2.0, 5.0))
        world.value_count += 1
        token = token_digest(f"{self.name}/{world.value_count}")
        request = LockRequest(self.name, token, int(ttl_s * 1000))
        wait_s = random.choice((0.0, 0.0, 2.0, 8.0))
        connection = ClientConnection()
        began_s = loop.time()
        requested_at = world.history.timestamp(began_s)
        outcome = await self.call(
            host,
            lambda node: node.locks.acquire(lock, request, wait_s, options.timeout_s, connection),
            options.timeout_s,
            extra_wait_s=wait_s + 3 * options.timeout_s + 1.0,  # The node may renew and check the grant first.
        )
        world.trace.note(loop.time(), f"{self.name} at n{host}: acquires {lock}: {outcome!r}")
        if not isinstance(outcome, LockGranted):
            connection.is_connected = False  # Skip the callbacks, because the node may be dead or paused.
            return
        world.locks.note_grant(lock, outcome.fence, requested_at, world.history.timestamp(loop.time()))
        if wait_s:
            began_s = loop.time()
            renewed = await self._renew(lock, token)
            if not isinstance(renewed, LockGranted):
                return
        until_s = began_s + ttl_s
        if loop.time() >= until_s:
            return
        hold = world.locks.hold(lock, self.name, until_s, loop.time())
        fence = FencingToken(lock, outcome.fence)
        is_abandoned = random.random() < 0.2
        ends_s = loop.time() + random.random() * random.choice((0.5, 2 * ttl_s))
        while loop.time() < min(ends_s, until_s) and not is_abandoned:
            await asyncio.sleep(max(0.0, min(ttl_s / 3, ends_s - loop.time(), until_s - loop.time())))
            if random.random() < options.fenced:
                await self._fenced_access(fence)
            if loop.time() >= min(ends_s, until_s):
                break
            sent_s = loop.time()
            renewed = await self._renew(lock, token)
            if isinstance(renewed, LockGranted) and loop.time() < sent_s + ttl_s:
                until_s = sent_s + ttl_s
                world.locks.note_renewal(lock, hold, until_s, loop.time())
            elif isinstance(renewed, LockNotHeld) and loop.time() < until_s:
                raise Violation(f"{self.name} lost the lock {lock} before its lease expired")
        if not is_abandoned and loop.time() < until_s:
            world.locks.note_release(lock, hold)
            await self.call(
                self.node(),
                lambda node: node.locks.release(lock, token, options.timeout_s),
                options.timeout_s,
                extra_wait_s=1.0,
            )
        if random.random() < options.late_holders:
            await asyncio.sleep(random.random() * 2 * ttl_s)
            await self._fenced_access(fence)

    async def _fenced_access(self, fence: FencingToken) -> None:
        key = f"under-{fence.lock}"
        if self.random.random() < 0.3:
            await self.read(self.name, self.node(), key, fence=fence)
        value = None if self.random.random() < 0.15 else self._new_value()
        await self.write(self.name, self.node(), key, value, fence=fence)
        if self.random.random() < 0.15 * (self.options.weak_writes > 0):
            await self.write(self.name, self.node(), key, self._new_value(), level=Level.WEAK)

    async def _renew(self, lock: str, token: bytes) -> Any:
        timeout_s = self.options.timeout_s
        host = self.node()
        renewed = await self.call(
            host, lambda node: node.locks.renew(lock, token, timeout_s), timeout_s, extra_wait_s=1.0
        )
        self.world.trace.note(self.loop.time(), f"{self.name} at n{host}: renews {lock}: {renewed!r}")
        return renewed


class ReturningLockClient(LockClient):
    """A lock client that deletes keys under its token, and comes back to them with earlier tokens much later."""

    async def _fenced_access(self, fence: FencingToken) -> None:
        key = f"under-{fence.lock}-{self.random.randrange(8)}"
        await self.write(self.name, self.node(), key, None, fence=fence)
        earlier = [each for each in self.history.operations if each.fence and each.key.startswith(key[:-1])]
        deleted = self.random.choice(earlier)
        if lower := [each.fence for each in earlier if each.fence < deleted.fence]:
            stale = FencingToken(fence.lock, max(lower))
            await self.write(self.name, self.node(), deleted.key, self._new_value(), fence=stale)


class VoteClient(SimulatedClient):
    """A client that keeps proposing itself in a few votes, and reads their results."""

    async def run(self) -> None:
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(self.random.expovariate(1 / self.options.think_s))
            await self.vote()

    async def vote(self) -> None:
        """Send one proposal, or read the result of one vote."""
        world = self.world
        random = self.random
        timeout_s = self.options.timeout_s
        world.value_count += 1
        name = f"q{world.value_count // 8}"
        host = self.node()
        if random.random() < 0.3:
            name = f"q{random.randrange(world.value_count // 8 + 1)}"
            was_decided = name in world.votes.winners
            result = await self.call(
                host, lambda node: node.locks.decision(name, timeout_s), timeout_s, extra_wait_s=1.0
            )
            if result is None or isinstance(result, VoteDecision):
                winner = result.winner.candidate if result is not None else None
                world.votes.note_winner(name, winner, self.name, was_decided=was_decided)
            return
        proposal = Proposal(f"{self.name}/{world.value_count}", b"1")
        outcome = await self.call(
            host, lambda node: node.locks.propose(name, proposal, timeout_s), timeout_s, extra_wait_s=1.0
        )
        world.trace.note(self.loop.time(), f"{self.name} at n{host}: votes in {name}: {outcome!r}")
        if isinstance(outcome, VoteOutcome):
            world.votes.note_proposal(name, proposal.candidate, outcome)
