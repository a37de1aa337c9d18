"""A model of one semaphore and a few deleted keys, which are all forgotten again and again.

The clock jumps by days in both directions, and any time may pass between the steps of a request or a purge. The rules
for the lock's state and for tokens are the product's. Consensus is left out, so each register is a single value.
"""

from collections.abc import Iterator
from random import Random

from kvstore.cluster.model.locks import forgetting
from kvstore.cluster.model.locks.forgetting import RETENTION_MS
from kvstore.cluster.model.locks.state import LockRequest, LockState, after_acquire, after_release
from kvstore.storage.ballot import EPOCH_MS

MUTANTS = (
    "a lock expires by the clock instead of the ballot",
    "a purge retires no tokens",
    "a purge ignores older holders",
    "cached tokens outlast a purge",
    "a purge does not wait for proposals",
    "a holder's token is retired",
    "retired tokens stay among the recent ones",
)


class ForgettingModel:
    def __init__(self, seed: int, mutant: str = "") -> None:
        self.random = Random(seed)
        self.mutant = mutant
        self.permits = self.random.choice((1, 2))
        self.clock_ms = self.ballot_ms = EPOCH_MS + 1_000 * RETENTION_MS
        self.lock = LockState()
        self.lock_expiry_ms = self.retired_below = 0
        self.stored: dict[int, int] = {}
        """The token of each key that has a row."""
        self.highest_seen = [0, 0, 0]
        self.granted = [0]
        self.cached: set[int] = set()
        self.proposals: set[object] = set()
        self.is_violated = False

    def is_correct(self) -> bool:
        """Return True if tokens only rose, no stale holder wrote, and only a key's own tokens refused a holder."""
        running: list[Iterator[None]] = []
        actions = (self.acquire, self.release, self.move_clock, self.expire_lock, self.check_rollback)
        for _ in range(600):
            if running and self.random.random() < 0.5:
                if next(steps := self.random.choice(running), True):
                    running.remove(steps)
            elif self.random.random() < 0.4:
                running.append(self.random.choice((self.write, self.write, self.purge))(self.random.randrange(3)))
            else:
                self.random.choice(actions)()
        return not self.is_violated

    def move_clock(self) -> None:
        self.clock_ms += self.random.choice((1, 2 * RETENTION_MS, 2 * RETENTION_MS, -3 * RETENTION_MS))
        if self.random.random() < 0.5:  # Otherwise the next ballot was prepared before the jump.
            self.ballot_ms = max(self.ballot_ms, self.clock_ms)

    def store(self, state: LockState | None) -> None:
        if state is not None:
            self.lock, self.lock_expiry_ms = state, forgetting.lock_expiry_ms(state, self.clock_ms)

    def acquire(self) -> None:
        request = LockRequest("", self.random.randbytes(8), 1_000, self.permits)
        if state := after_acquire(self.lock, request, (), max(self.clock_ms, self.ballot_ms)):
            self.is_violated |= state.fence <= self.granted[-1]
            self.granted.append(state.fence)
            self.store(state)

    def release(self) -> None:
        if self.lock.grants:
            self.store(after_release(self.lock, self.random.choice(self.lock.grants).token))

    def expire_lock(self) -> None:
        is_by_clock = self.mutant == "a lock expires by the clock instead of the ballot"
        if 0 < self.lock_expiry_ms <= (self.clock_ms if is_by_clock else self.ballot_ms):
            self.lock, self.lock_expiry_ms = LockState(), 0

    def write(self, key: int) -> Iterator[None]:
        fence = self.random.choice(self.granted[-3:])
        yield
        if fence not in self.cached:
            is_refused = forgetting.fence_rejection(self.lock, fence, self.retired_below, self.clock_ms) is not None
            if is_refused or (self.mutant == "a holder's token is retired" and fence < self.retired_below):
                self.is_violated |= any(grant.fence == fence for grant in self.lock.grants)
                return
            self.cached.add(fence)
        self.proposals.add(proposal := object())
        for _ in range(self.random.choice((1, 1, 8))):
            yield
        self.proposals.remove(proposal)
        if fence >= self.stored.get(key, 0):
            self.is_violated |= fence < self.highest_seen[key]
            self.stored[key] = self.highest_seen[key] = fence

    def purge(self, key: int) -> Iterator[None]:
        self.ballot_ms = max(self.ballot_ms, self.clock_ms)
        horizon = self.clock_ms - RETENTION_MS
        if self.mutant != "a purge retires no tokens":
            self.retired_below = max(self.retired_below, horizon)
            yield
            if self.mutant != "retired tokens stay among the recent ones":
                self.lock = forgetting.without_retired_fences(self.lock, horizon)
        ignores_holders = self.mutant == "a purge ignores older holders"
        lowest_usable = horizon if ignores_holders else forgetting.lowest_usable_fence(self.lock, horizon)
        yield
        if self.mutant != "cached tokens outlast a purge":
            self.cached = {fence for fence in self.cached if fence >= horizon}
        passed = set() if self.mutant == "a purge does not wait for proposals" else set(self.proposals)
        while passed & self.proposals:
            yield
        if self.stored.get(key, 0) <= lowest_usable:
            self.stored.pop(key, None)

    def check_rollback(self) -> None:
        """Check that release 0.3 would refuse every token that a key no longer refuses by itself."""
        for fence in self.granted:
            if fence in self.lock.recent or (fence >= self.retired_below and self.lock.may_have_granted(fence)):
                seen = enumerate(self.highest_seen)
                self.is_violated |= any(self.stored.get(key, 0) <= fence < highest for key, highest in seen)
