"""The rules that let days pass, after which only the live data may take space."""

from collections.abc import Iterable

import kvstore
from kvstore.cluster.model.locks.state import lock_key
from kvstore.cluster.model.locks.vote import vote_key
from kvstore.cluster.repair.tombstone_gc.collector import PURGE_AFTER_S
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.locks import DAY_S
from tests.specification.model.state import Refused
from tests.specification.rules.locks import IDLE_NAMES, NAMES, SHORT_TTL_S, TTLS_S, Held, LockRules
from tests.specification.world import KEYS

ROUNDS_MAX = 30
"""A store has forgotten everything after this many writes and pauses."""
PAUSE_S = 2.0
"""A node notices within this time that its clock was set."""
SEMAPHORE = "semaphore"
ALL_NAMES = (*NAMES, *IDLE_NAMES, SEMAPHORE)


class ForgettingRules(LockRules):
    @step(when=lambda self: self.environment.is_virtual, weight=2, has_caller=False)
    def let_days_pass(self) -> None:
        name, stale, last = self._two_grants()
        key, shared_key, own_key = self.dice.sample(KEYS, 3)
        self._remove(key, name, last)
        oldest, later = self._take(SEMAPHORE, permits=2), self._take(SEMAPHORE, permits=2)
        self._remove(shared_key, SEMAPHORE, later.fence)
        self._release(later)
        self.check(lambda: self.model.vote(name, "x", None, DAY_S), self.client.vote, name, "x", ttl=DAY_S)
        self.check(lambda: self.model.vote("permanent", "x", None), self.client.vote, "permanent", "x")
        if self.dice.chance(0.4):
            self._skip_days(0.9)
            self._let_store_work()
            self.run_alone(Operation("get", own_key, fence=(name, stale)))
        if self.dice.chance(0.4):
            self._abandon(name)

        self._skip_days(self.dice.one_of(1.1, 3, 40))
        self._wait_until_forgotten()
        self.check(lambda: self.model.vote_result("permanent"), self.client.vote_result, "permanent")
        self.run_alone(Operation("put", shared_key, b"1", fence=(SEMAPHORE, oldest.fence)))
        self.run_alone(Operation("get", own_key, fence=(SEMAPHORE, oldest.fence)))
        self._release(oldest)

        back_s = self.dice.one_of(0, 50, 50) * DAY_S
        self._move_clocks(-back_s)
        client = self.new_client() if back_s else self.client
        for _ in range(2):
            refused = self.call(client.put, key, b"1", fence=kvstore.Fence(name, stale))
            self.compare("a write with a forgotten token", Refused("Fenced"), refused)
            self._release(self._take(name))
        self._move_clocks(back_s)

    def _take(self, name: str, permits: int = 1) -> Held:
        lock, holder = self._lock(name, permits=permits)
        self.succeed(lock.acquire)
        self.held.append(self._granted(name, lock, holder, permits))
        return self.held[-1]

    def _remove(self, key: str, name: str, fence: int) -> None:
        """Leave a key without a value, but with a fencing token."""
        self.settle()
        expiring = Operation("put", key, b"1", ttl=100.0, fence=(name, fence))
        self.run_alone(self.dice.one_of(expiring, Operation("delete", key, fence=(name, fence))))

    def _abandon(self, name: str) -> None:
        lock, holder = self._lock(name, crashing := self.new_client(), ttl=SHORT_TTL_S)
        self.succeed(lock.acquire)
        self.succeed(crashing.close)
        self.model.release(name, self._granted(name, lock, holder).fence)
        self.settle(max(TTLS_S) + 1)  # A node may look at the lock only when an earlier, longer lease would end.

    def _move_clocks(self, seconds: float) -> None:
        self.environment.move_wall_clock(seconds)
        self.environment.sleep(PAUSE_S)

    def _skip_days(self, days: float) -> None:
        self._move_clocks(days * DAY_S)
        self.settle()

    def _let_store_work(self) -> None:
        """A cluster cleans up as time passes, and a file as it is written."""
        if self.store.is_cluster:
            self.settle(PAUSE_S)
        else:
            self._release(self._take("another lock"))

    def _rows(self, keys: Iterable[str], locks: Iterable[str], votes: Iterable[str]) -> set[bytes]:
        kinds = (str.encode, keys), (lock_key, locks), (vote_key, votes)
        return {row_of(self.store.namespace + name) for row_of, names in kinds for name in names}

    def _wait_until_forgotten(self) -> None:
        model = self.model
        held = [name for name, lock in model.locks.items() if lock.holders]
        needed = self._rows({*model.live_keys(), *model.keys_that_refuse_a_holder()}, held, model.votes)
        # A cluster may first replace an expired value with a tombstone, which must then grow old enough.
        for _ in range(ROUNDS_MAX + self.store.is_cluster * int(PURGE_AFTER_S / PAUSE_S)):
            self._let_store_work()
            if not (left := self.store.rows(sorted(self._rows(KEYS, ALL_NAMES, ALL_NAMES))) - needed):
                break
        require(not left, "rows remain that the store no longer needs", left)
