"""Quotas, as docs/guides/quotas.md describes them for one writer."""

from bisect import bisect_left
from typing import Any

from tests.specification.model.history import History
from tests.specification.model.keys import Operation
from tests.specification.model.state import Change, Commit, Refused, Version, require_allowed


class Quotas(History):
    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.quotas: dict[tuple[str, str], int] = {}
        """The limit for each prefix and unit."""
        self.namespace = ""
        """The prefix that each key has in the store, where it takes space too."""

    def set_quota(self, prefix: str, unit: str, limit: int | None) -> dict[str, Any]:
        require_allowed(self.may_all("admin", prefix))
        self.quotas = {name: each for name, each in (self.quotas | {(prefix, unit): limit}).items() if each}
        return self.described_quota(prefix)

    def described_quota(self, prefix: str) -> dict[str, Any]:
        limits = {f"{unit}_max": self.quotas.get((prefix, unit)) for unit in ("keys", "bytes")}
        used = {f"{unit}_used": self.quota_usage(prefix, unit) for unit in ("keys", "bytes")}
        return {"prefix": prefix, **limits, **(used if any(limits.values()) else dict.fromkeys(used))}

    def quota_usage(self, prefix: str, unit: str) -> int:
        live = [self.current(key) for key in self.live_keys() if key.startswith(prefix)]
        recorded = [entry for key, each in self.histories.items() if key.startswith(prefix) for entry in each.recorded]
        return len(live) if unit == "keys" else self._bytes_of(*live, *recorded)

    def quota_refusals(self, operations: list[Operation], changes: dict[str, Change] | None) -> list[Refused]:
        written = {each.key for each in operations if each.writes and each.kind != "touch"}
        refusals = []
        for (prefix, unit), limit in self.quotas.items():
            keys, usage = [key for key in written if key.startswith(prefix)], self.quota_usage(prefix, unit)
            if changes is None:  # A request that fails anyway may get either error.
                refusals += [Refused("QuotaExceeded")] * bool(keys)
            elif sum(self._growth(key, changes[key], unit) for key in keys) > max(limit - usage, 0):
                refusals.append(Refused("QuotaExceeded", prefix=prefix, unit=unit, usage=usage, limit=limit))
        return refusals

    def largest_value_size(self, key: str) -> float:
        """Return the size of the largest value that the key's size limit and byte quotas allow, or 0 if none fits."""
        quotas = {prefix: limit for (prefix, unit), limit in self.quotas.items() if unit == "bytes"}
        if not (prefixes := [*filter(key.startswith, quotas)]):
            return self.state.size_limit(key)
        room = max(0, min(quotas[prefix] - self.quota_usage(prefix, "bytes") for prefix in prefixes))

        def is_refused(size: int) -> bool:
            return self.growth_to(key, size, "bytes") > room

        sizes = range(1, room + self.quota_usage(key, "bytes") + 1)
        return min(bisect_left(sizes, True, key=is_refused), self.state.size_limit(key))

    def growth_to(self, key: str, size: int | None, unit: str) -> int:
        """Return what a quota is charged if the key gets a value of this size, or is deleted."""
        value = None if size is None else bytes(size)
        return self._growth(key, Change(Version(key, 0), Commit(0, self.now), value), unit)

    def _growth(self, key: str, new: Change, unit: str) -> int:
        old = self.current(key)
        if unit == "keys":
            return (new.value is not None) - (old is not None)
        growth = self._bytes_of(new) - self._bytes_of(old)
        if not (policy := self.state.history_policy(key)) or (old is None and new.value is None):
            return growth
        entries = [new, *self.entries(key)][: policy.keep_versions]
        with_history = growth + self._bytes_of(*entries) - self._bytes_of(*self.histories[key].recorded)
        return min(with_history, 0) if growth < 0 else with_history

    def _bytes_of(self, *changes: Change | None) -> int:
        stored = (each for each in changes if each and each.value is not None)
        counted = (each for each in stored if each.commit not in self.histories[each.version.key].renewed)
        return sum(len((self.namespace + each.version.key).encode()) + len(each.value) for each in counted)
