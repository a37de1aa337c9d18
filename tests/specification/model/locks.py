"""Locks, votes and registrations, and the events that concern the whole store: passing time and a restore."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from typing import Any

from tests.specification.model.history import SAME_EXPIRY_S, History
from tests.specification.model.keys import Operation
from tests.specification.model.state import Commit, Refused, Registration


@dataclass
class Lock:
    permits: int = 1
    holders: dict[int, str] = field(default_factory=dict)
    """The owner name for each fencing token, in the order of acquisition."""
    highest_fence: int = 0


class Model(History):
    """The whole model."""

    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.locks: dict[str, Lock] = defaultdict(Lock)
        self.votes: dict[str, dict[str, Any]] = {}
        self.registrations: list[Registration] = []

    # -- locks and votes. An election is the lock of the same name, and its term is the fencing token. -------------

    def check_acquire(self, name: str, permits: int) -> None:
        """The first holder sets the number of permits."""
        lock = self.locks[name]
        if lock.holders and permits != lock.permits:
            raise Refused("BadRequest", "LockHeld")
        if len(lock.holders) >= permits:
            raise Refused("LockHeld")

    def grant(self, name: str, owner: str, permits: int, fence: int) -> bool:
        """Add a holder. Return False if the fencing token that the store chose is not above all earlier ones."""
        lock = self.locks[name]
        is_higher = fence > lock.highest_fence
        lock.permits, lock.holders[fence], lock.highest_fence = permits, owner, fence
        self.granted_fences.add((name, fence))
        return is_higher

    def release(self, name: str, fence: int) -> None:
        """Remove a holder. Its fencing token stays valid for the keys that have not seen a higher one."""
        del self.locks[name].holders[fence]

    def break_lock(self, name: str, fence: int, raised_fence: int) -> bool:
        """Remove a holder, and issue a fencing token that nobody holds. Return False as grant() does."""
        self.release(name, fence)
        is_higher = self.grant(name, "", self.locks[name].permits, raised_fence)
        self.release(name, raised_fence)
        return is_higher

    def lock_info(self, name: str) -> dict[str, Any] | None:
        lock = self.locks[name]
        holders = [{"owner": owner, "fence": fence} for fence, owner in lock.holders.items()]
        if not holders:
            return None
        return {"name": name, "holder": holders[0]["owner"], "permits": lock.permits, "holders": holders}

    def vote(self, name: str, candidate: str, value: Any) -> dict[str, Any]:
        is_new = name not in self.votes
        return self.votes.setdefault(name, {"name": name, "winner": candidate, "value": value}) | {"is_new": is_new}

    def vote_result(self, name: str) -> dict[str, Any] | None:
        return self.votes[name] | {"is_new": False} if name in self.votes else None

    # -- registrations ---------------------------------------------------------------------------------------------

    def register(self, key: str, value: bytes, ttl: float) -> Registration:
        registration = Registration(key, value, ttl, self.now + ttl / 3)
        self._write_registered(registration)
        self.registrations.append(registration)
        return registration

    def holds_key(self, registration: Registration) -> bool:
        current = self.current(registration.key)
        return current is not None and current.owner is registration

    def unregister(self, registration: Registration) -> None:
        """Delete the key, unless another client has overwritten it."""
        if self.holds_key(registration):
            self.transact([Operation("delete", registration.key)])
        self.registrations.remove(registration)

    def _write_registered(self, registration: Registration) -> None:
        self.transact(
            [Operation("put", registration.key, registration.value, ttl=registration.ttl, owner=registration)]
        )

    # -- time ------------------------------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Let time pass. A registration rewrites its key after a third of the TTL, also if the key is gone."""
        while due := [each for each in self.registrations if each.renews_at <= now]:
            registration = min(due, key=lambda each: each.renews_at)
            self.now = registration.renews_at
            self.trim()
            if self.holds_key(registration) or not self.current(registration.key):
                self._write_registered(registration)
            registration.renews_at += registration.ttl / 3
        self.now = now
        self.trim()

    def deadlines(self) -> set[float]:
        """Return the times at which a result changes without a call."""
        expiring = {change for state in self.states for change in state.values.values() if change.expires_at}
        times = {change.expires_at for change in expiring}
        times |= {change.commit.time + SAME_EXPIRY_S for change in expiring if change.is_recorded}
        times |= {ends_at for key in self.state.values for _, ends_at in self._lifetimes(key)}
        return times | {each.renews_at - past for each in self.registrations for past in (0, each.ttl / 3)}

    # -- backups ---------------------------------------------------------------------------------------------------

    def restore(self, now: float) -> None:
        """Turn a copy of the model that was taken as a backup into the model of the restored store.

        Values keep their expiry times and get new versions, whereas history entries keep their old ones. All locks are
        free, all earlier fencing tokens are rejected, and no idempotency key is remembered.
        """
        self.registrations, self.granted_fences, self.remembered = [], set(), {}
        for lock in self.locks.values():
            lock.holders.clear()
        self.advance(now)
        renewed = {key: replace(self.current(key), version=self.new_version(key)) for key in self.live_keys()}
        commit = Commit(len(self.states), now)
        for key, change in renewed.items():
            if not self.has_entry(change):  # Only its version dates such a value, so it counts as written now.
                renewed[key] = replace(change, commit=commit, owner=None, is_recorded=False)
                self.histories[key].lost_before = commit.index
        self.add_state(values=self.state.values | renewed)
