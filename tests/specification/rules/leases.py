"""Tracks the locks that the commands or plain HTTP requests hold. Nothing renews their leases in the background."""

from dataclasses import dataclass
from typing import Any

from tests.specification.comparison import require
from tests.specification.model.locks import Holder
from tests.specification.model.state import Refused, Undecided, require_allowed
from tests.specification.rules.locks import NAMES
from tests.specification.rules.writes import WriteRules

DEFAULT_TTL_S = 10.0
LONG_TTLS_S = (3_000.0, 3_600.0)
"""These leases outlast an example."""
CLOCK_MARGIN = 1.01
"""A node extends each lease by this factor, in case the clock of its holder is slower."""


@dataclass
class Lease:
    name: str
    fence: int
    token: str
    holder: Holder
    renewed_at: float


def has_leases(machine: LeaseRules) -> bool:
    return bool(machine.leases)


class LeaseRules(WriteRules):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.leases: list[Lease] = []
        """Includes the leases that were released."""

    def audit(self) -> None:
        super().audit()
        if any(self.is_held(each) and self.model.now > each.renewed_at + each.holder.ttl - 1 for each in self.leases):
            raise Undecided("a lease may have expired")

    def is_held(self, lease: Lease) -> bool:
        return lease.fence in self.model.locks[lease.name].holders

    def lock_name(self) -> str:
        return self.dice.choice(NAMES[:1] * 2 + NAMES)

    def draw_holder(self) -> Holder:
        return Holder(f"owner é {self.dice.getrandbits(16)}", self.dice.one_of(*LONG_TTLS_S * 2, DEFAULT_TTL_S))

    def draw_permits(self, name: str) -> int:
        lock = self.model.locks[name]
        return lock.permits if lock.holders and self.dice.chance(0.85) else self.dice.one_of(1, 1, 2, 3)

    def add_lease(self, name: str, holder: Holder, permits: int, fence: int, token: str) -> Lease:
        require(self.model.grant(name, holder, permits, fence), "a fencing token did not increase", fence)
        self.leases.append(Lease(name, fence, token, holder, self.model.now))
        return self.leases[-1]

    def use_lease(self, lease: Lease, *, releases: bool) -> None:
        """Renew or release a lease in the model."""
        require_allowed(self.model.may("lock", lease.name))
        if not self.is_held(lease):
            raise Refused("LockLost")
        if releases:
            self.model.release(lease.name, lease.fence)
        lease.renewed_at = self.model.now

    def lock_fields(self, info: dict[str, Any]) -> dict[str, Any]:
        """Return the JSON fields that show a lock of the model."""
        holders = [
            {"owner": each["owner"], "fence": each["fence"], "lease": f"{each['ttl']:g}s"} for each in info["holders"]
        ]
        fields = {name: info[name] for name in ("name", "holder", "permits", "waiters")} | {
            "lease": holders[0]["lease"]
        }
        return fields | ({"holders": holders} if info["permits"] > 1 else {"fence": holders[0]["fence"]})

    def leader_fields(self, name: str) -> dict[str, Any] | None:
        leader = self.model.leader(name)
        return leader and leader | {"lease": f"{self.model.lock_info(name)['ttl']:g}s", "candidates": 0}

    def check_time_left(self, name: str, seconds: float) -> None:
        """A node may count a lease from the moment at which it first saw it, so it can show more time than is left."""
        first = next(iter(self.model.locks[name].holders))
        lease = next(each for each in self.leases if (each.name, each.fence) == (name, first))
        left = lease.renewed_at + lease.holder.ttl - self.model.now
        self.compare("the time left on a lease", min(max(seconds, left), lease.holder.ttl * CLOCK_MARGIN), seconds)
