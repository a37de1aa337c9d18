"""The rules for locks, semaphores, elections and votes."""

from __future__ import annotations

from typing import Any, NamedTuple

from hypothesis import strategies as st

import kvstore
from tests.specification.comparison import require
from tests.specification.machine import keys, pick, picks, step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules.writes import WriteRules

NAMES = ("a/lock", "lock")
TTL_S = 9.0
CRASHING_TTL_S = 2.0
"""The shortest lease that every backend supports."""

names = st.sampled_from(NAMES)


class Held(NamedTuple):
    name: str
    fence: int
    holder: Any


class LockRules(WriteRules):
    def __init__(self) -> None:
        super().__init__()
        self.held: list[Held] = []

    def disconnect(self) -> None:
        while self.held:
            self._release(self.held[-1])
        super().disconnect()

    def audit(self) -> None:
        super().audit()
        for held in self.held:
            require(held.holder.is_held, "a renewed lease was lost", held)

    @step("Client.lock", "Lock.acquire", "Lock.renew", "Lock.check", name=names, permits=st.sampled_from([1, 1, 2]))
    def acquire(self, name: str, permits: int) -> None:
        lock = self.succeed(
            self.client.lock, name, ttl=TTL_S, wait=0, owner=f"owner-{len(self.steps)}", permits=permits
        )
        if self.check(lambda: self.model.check_acquire(name, permits), lock.acquire) is None:
            self.held.append(self._granted(name, lock, permits))

    @step("Client.election", "Election.campaign", "Election.leader", "Election.renew", "Election.check", name=names)
    def campaign(self, name: str) -> None:
        election = self.succeed(self.client.election, name, ttl=TTL_S, wait=0, candidate=f"candidate-{len(self.steps)}")
        if self.check(lambda: self.model.check_acquire(name, 1), election.campaign) is None:
            self.held.append(self._granted(name, election, 1))
            self.check(lambda: {"name": name, "leader": election.candidate, "term": election.term}, election.leader)

    def _granted(self, name: str, holder: Any, permits: int) -> Held:
        fence = holder.fenced.fence
        require(self.model.grant(name, holder.owner, permits, fence), "a fencing token did not increase", fence)
        self.fences.append((name, fence))
        self.check(lambda: None, holder.renew)
        self.check(lambda: None, holder.check)
        return Held(name, fence, holder)

    @step(when=lambda self: self.held, key=keys)
    def work_under_locks(self, key: str) -> None:
        for name, fence, holder in self.held:
            if self.model.may_be_fenced(key, name, fence):
                continue
            put = Operation("put", key, b"1", fence=(name, fence))
            self.check(lambda put=put: self.model.transact([put])[0], self.client.put, key, b"1", fence=holder)
            self.settle()

    @step("Lock.release", "Election.resign", when=lambda self: self.held, number=picks)
    def release(self, number: int) -> None:
        self._release(pick(self.held, number))

    def _release(self, held: Held) -> None:
        self.held.remove(held)
        self.check(lambda: self.model.release(held.name, held.fence), _release_method(held.holder))
        self.compare("check", Refused("LockLost"), self.call(held.holder.check))

    @step(when=lambda self: self.held, number=picks)
    def break_lock(self, number: int) -> None:
        self.held.remove(held := pick(self.held, number))
        raised = self.command("lock", "break", held.name, "--fence", held.fence)["fence"]
        require(self.model.break_lock(held.name, held.fence, raised), "a fencing token did not increase", raised)
        self.fences.append((held.name, raised))
        self.compare("release", Refused("LockLost"), self.call(_release_method(held.holder)))

    @step(name=names)
    def outlive_crashed_holder(self, name: str) -> None:
        """The lock of a closed client stays held until its lease expires, and then goes to a waiter."""
        if self.model.lock_info(name):
            return
        crashing, started = self.store.connect(), self.environment.now()
        lock = self.succeed(crashing.lock, name, ttl=CRASHING_TTL_S, wait=0)
        self.succeed(lock.acquire)
        first = self._granted(name, lock, 1)
        self.succeed(crashing.close)
        successor = self.succeed(self.client.lock, name, ttl=TTL_S, wait=3 * CRASHING_TTL_S)
        self.succeed(successor.acquire)
        require(self.environment.now() - started >= CRASHING_TTL_S - 0.01, "a lease was cut short")
        self.model.release(name, first.fence)
        self.held.append(self._granted(name, successor, 1))

    @step("Client.lock_info", "Client.locks", name=names)
    def show_locks(self, name: str) -> None:
        self.check(lambda: self.model.lock_info(name), self.client.lock_info, name)
        self.check(lambda: [*filter(None, map(self.model.lock_info, NAMES))], self.client.locks)

    @step("Client.vote", "Client.vote_result", name=names, candidate=st.sampled_from("xy"), value=st.none() | picks)
    def vote(self, name: str, candidate: str, value: int | None) -> None:
        self.check(lambda: self.model.vote_result(name), self.client.vote_result, name)
        self.check(lambda: self.model.vote(name, candidate, value), self.client.vote, name, candidate, value)


def _release_method(holder: Any) -> Any:
    return holder.resign if isinstance(holder, kvstore.AsyncElection) else holder.release
