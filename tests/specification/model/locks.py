"""Locks, semaphores and votes. An election is the lock of the same name, and its term is the fencing token."""

from collections import defaultdict
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

from tests.specification.model.keys import Keys
from tests.specification.model.state import Refused, require_allowed

DAY_S = 86_400.0


class Holder(NamedTuple):
    owner: str
    ttl: float


@dataclass
class Lock:
    permits: int = 1
    holders: dict[int, Holder] = field(default_factory=dict)
    """The holder of each fencing token, in the order of acquisition."""
    highest_fence: int = 0
    leaders: list[dict[str, Any] | None] = field(default_factory=lambda: [None])
    """Every change of leader so far. An observer starts with the last one."""


class Locks(Keys):
    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.locks: dict[str, Lock] = defaultdict(Lock)
        self.votes: dict[str, dict[str, Any]] = {}
        self.vote_expiries: dict[str, float | None] = {}

    def move_clock(self, now: float) -> None:
        super().move_clock(now)
        self.votes = {name: vote for name, vote in self.votes.items() if now < (self.vote_expiries[name] or inf)}

    def deadlines(self) -> set[float]:
        return super().deadlines() | {*self.vote_expiries.values()} - {None}

    def check_acquire(self, name: str, permits: int) -> None:
        """The first holder sets the number of permits."""
        require_allowed(self.may("lock", name))
        lock = self.locks[name]
        if lock.holders and permits != lock.permits:
            raise Refused("LockHeld")
        if len(lock.holders) >= permits:
            raise Refused("LockHeld", holder=next(iter(lock.holders.values())).owner)

    def grant(self, name: str, holder: Holder, permits: int, fence: int) -> bool:
        """Add a holder. Return False if the fencing token that the store chose is not above all earlier ones."""
        lock = self.locks[name]
        is_higher = fence > lock.highest_fence
        lock.permits, lock.holders[fence], lock.highest_fence = permits, holder, fence
        self.granted_fences.add((name, fence))
        self.issued_fences.add((name, fence))
        if permits == 1 and holder.ttl:  # The token of a break has no holder, and so no lease.
            lock.leaders.append({"name": name, "leader": holder.owner, "term": fence})
        return is_higher

    def release(self, name: str, fence: int) -> None:
        """Remove a holder. Its fencing token stays valid for the keys that have not seen a higher one."""
        del self.locks[name].holders[fence]
        if self.locks[name].leaders[-1] is not None:
            self.locks[name].leaders.append(None)

    def break_lock(self, name: str, fence: int, raised_fence: int) -> bool:
        """Remove a holder, and issue a fencing token that nobody holds. Return False as grant() does."""
        self.release(name, fence)
        is_higher = self.grant(name, Holder("", 0), self.locks[name].permits, raised_fence)
        self.release(name, raised_fence)
        return is_higher

    def may_be_fenced(self, key: str, lock: str, number: int) -> bool:
        """Any key may also refuse a token that is over a day old, unless it is still held."""
        is_retired = number / 1000 <= self.now - DAY_S and number not in self.locks[lock].holders
        is_stale = number < self.highest_fences.get((key, lock), 0)
        return (is_retired and not is_stale) or super().may_be_fenced(key, lock, number)

    def keys_that_refuse_a_holder(self) -> set[str]:
        """Return the keys that have seen a later token than a semaphore's oldest holder has. They must keep it."""
        seen = self.doubtful_fences | {(*name, number) for name, number in self.highest_fences.items()}
        return {key for key, lock, number in seen if number > min(self.locks[lock].holders, default=inf)}

    def lock_info(self, name: str, waiters: int = 0) -> dict[str, Any] | None:
        require_allowed(self.may("lock", name))
        lock = self.locks[name]
        holders = [{"owner": each.owner, "fence": fence, "ttl": each.ttl} for fence, each in lock.holders.items()]
        if not holders:
            return None
        first = {"holder": holders[0]["owner"], "ttl": holders[0]["ttl"]}
        return first | {"name": name, "permits": lock.permits, "holders": holders, "waiters": waiters}

    def held_locks(self, prefix: str) -> list[dict[str, Any]]:
        require_allowed(self.may_any("lock", prefix))
        names = sorted(name for name in self.locks if name.startswith(prefix) and self.may("lock", name))
        return [*filter(None, map(self.lock_info, names))]

    def leader(self, name: str) -> dict[str, Any] | None:
        info = self.lock_info(name)
        return info and {"name": name, "leader": info["holder"], "term": info["holders"][0]["fence"]}

    def vote(self, name: str, candidate: str, value: Any, ttl: float | None = None) -> dict[str, Any]:
        """Only the TTL of the winning proposal counts."""
        if is_new := self.vote_result(name) is None:
            self.vote_expiries[name] = ttl and self.now + ttl
        return self.votes.setdefault(name, {"name": name, "winner": candidate, "value": value}) | {"is_new": is_new}

    def vote_result(self, name: str) -> dict[str, Any] | None:
        require_allowed(self.may("lock", name))
        return self.votes[name] | {"is_new": False} if name in self.votes else None
