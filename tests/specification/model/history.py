"""The history of keys, as docs/guides/history.md describes it."""

from collections import defaultdict
from dataclasses import dataclass, field, replace
from itertools import pairwise

from tests.specification.model.keys import Keys
from tests.specification.model.policies import Policies
from tests.specification.model.state import Change, Commit, Moment, Policy, Refused, require_allowed

SAME_EXPIRY_S = 1.0
"""Expiry times that are at most this far apart count as equal."""


@dataclass
class KeyHistory:
    recorded: list[Change] = field(default_factory=list)
    """The entries that are still kept, newest first."""
    lost_before: int = 0
    """The entries for the states before this index have exceeded a limit, or were erased."""
    has_aged_out: bool = False
    """True if the entry for the key's absence has exceeded `keep_for`. It is the entry for all times until a change."""
    erased_before: int = 0
    """The index of the state at the last erasure."""
    erased: set[Commit] = field(default_factory=set)
    """The commits of the values that outlived an erasure, after which the store no longer knows their owners."""
    renewed: set[Commit] = field(default_factory=set)
    """The commits of the entries that a renewal has replaced, which do not count toward a quota."""
    restored: tuple[float, Change | None] | None = None
    """The time to which a rollback last returned the key, and the change that it made."""


class History(Keys, Policies):
    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.histories: dict[str, KeyHistory] = defaultdict(KeyHistory)
        self.lasted_until: dict[int, float] = {}
        """For the index of each state, the last time at which the store had it."""
        self.erasures: set[tuple[str, bool]] = set()
        """The erased keys and prefixes, each with True for a prefix."""
        self.restored_at = 0.0
        """The time of the last restore, which gave every value a new version."""
        self.version_lag_s = 0.0
        """A store dates an unrecorded write by its version, which can be this much older than the write."""

    def use_policies(self, policies: dict[str, Policy]) -> None:
        super().use_policies(policies)
        for key, history in self.histories.items():
            if history.recorded and self.state.history_policy(key):
                history.recorded = self.entries(key)
        self.trim()

    def move_clock(self, now: float) -> None:
        super().move_clock(now)
        self.trim()

    def deadlines(self) -> set[float]:
        recorded = [entry for history in self.histories.values() for entry in history.recorded]
        times = {entry.commit.time + SAME_EXPIRY_S for entry in recorded if entry.expires_at}
        return super().deadlines() | times | {ends_at for key in self.histories for _, ends_at in self._lifetimes(key)}

    def commit(self, changes: dict[str, Change]) -> None:
        for key in filter(self.state.history_policy, changes):
            changes[key] = replace(changes[key], is_recorded=True)
            history = self.histories[key]
            history.recorded = [changes[key], *self.entries(key)]
            if changes[key].is_renewal:
                history.renewed.add(history.recorded[1].commit)
            if history.has_aged_out:
                history.lost_before, history.has_aged_out = len(self.states), False
        super().commit(changes)
        self.trim()

    def entries(self, key: str) -> list[Change]:
        """Return the history of a key. A current value that its newest entry lacks comes first, without a token."""
        recorded, current = self.histories[key].recorded, self.current(key)
        if not recorded and not self.state.history_policy(key):
            return []
        if current is None or self.has_entry(current):
            return recorded
        return [replace(current, token=None, owner=None, is_recorded=False), *recorded]

    def has_entry(self, current: Change) -> bool:
        recorded = self.histories[current.version.key].recorded
        return bool(recorded) and is_same(recorded[0], current, SAME_EXPIRY_S)

    def trim(self) -> None:
        """Remove the entries that exceed a limit of the policy in force. They never return."""
        self.lasted_until[len(self.states) - 1] = self.now
        for key, history in self.histories.items():
            if (policy := self.state.history_policy(key)) is None:
                continue
            entries = self.entries(key)
            kept = [entry for entry, ends_at in self._lifetimes(key)[: policy.keep_versions] if self.now < ends_at]
            if len(kept) < len(entries):
                history.lost_before = max(history.lost_before, (kept or entries)[-1 if kept else 0].commit.index)
                history.recorded = [entry for entry in history.recorded if entry in kept]
                history.has_aged_out = not kept

    def _lifetimes(self, key: str) -> list[tuple[Change, float]]:
        """Return each entry with the time at which it ages out: `keep_for` after it was replaced.

        The newest entry stays while it is the key's value, and for `keep_for` after its deletion or expiry.
        """
        policy, entries = self.state.history_policy(key), self.entries(key)
        if not (entries and policy and policy.keep_for):
            return [(entry, float("inf")) for entry in entries]
        newest = entries[0]
        ended = [newest.commit.time if newest.value is None else newest.expires_at or float("inf")]
        ended += [newer.commit.time for newer, _ in pairwise(entries)]
        return [(entry, time + policy.keep_for) for entry, time in zip(entries, ended, strict=True)]

    def history(self, key: str) -> list[Change]:
        require_allowed(self.may("read", key))
        if not self.entries(key) and not self.state.history_policy(key):
            raise Refused("NotFound")
        return self.entries(key)

    def prefix_history(self, prefix: str, since: Moment | None) -> list[Change]:
        """Return the recorded entries in key order. A value that is older than the policy has none until it changes."""
        require_allowed(self.may_all("read", prefix))
        keys = sorted(key for key in self.state.values if key.startswith(prefix))
        entries = [entry for key in keys for entry in self.histories[key].recorded]
        return [entry for entry in entries if not since or entry.commit.index > since.index]

    def may_be_dated_before(self, change: Change, moment: Moment) -> bool:
        """Return True if the store can take a change after the moment for one before it."""
        is_soon_after = moment.index < change.commit.index and change.commit.time < moment.time + self.version_lag_s
        return is_soon_after and not change.is_recorded

    def erase_history(self, key: str) -> int:
        """Erase the entries, and return their number. The current value stays."""
        require_allowed(self.may("admin", key))
        self.erasures.add((key, False))
        history = self.histories[key]
        count, history.recorded, history.restored = len(history.recorded), [], None
        if current := self.current(key):
            history.erased.add(current.commit)
        self.add_state()
        history.lost_before = history.erased_before = len(self.states) - 1
        return count

    def erase_prefix_history(self, prefix: str) -> int:
        require_allowed(self.may_all("admin", prefix))
        self.erasures.add((prefix, True))
        return sum(self.erase_history(key) for key in self.state.values if key.startswith(prefix))


def is_same(one: Change | None, other: Change | None, same_expiry_s: float) -> bool:
    """The state of a key is its value, its content type and its expiry time."""
    if one is None or other is None:
        return one is other
    is_same_expiry = abs((one.expires_at or 0) - (other.expires_at or 0)) <= same_expiry_s
    return is_same_expiry and (one.value, one.content_type) == (other.value, other.content_type)
