"""Policies, history and rollbacks, as docs/guides/history.md describes them."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from itertools import dropwhile, pairwise, takewhile
from typing import Any, NamedTuple

from tests.specification.model.keys import Keys, Operation
from tests.specification.model.state import Change, Commit, Policy, Refused, State, Version

KEEP_VERSIONS_MAX = 1_000
VERSION_LAG_S = 60
SAME_EXPIRY_S = 1.0
"""Expiry times that are at most this far apart count as equal."""


class Moment(NamedTuple):
    """A time in the past, and the index of the state that the store had then."""

    time: float
    index: int


@dataclass
class KeyHistory:
    recorded: list[Change] = field(default_factory=list)
    """The entries that are still kept, newest first."""
    lost_before: int = 0
    """The entries for the states before this index have exceeded a limit, or were erased."""
    has_aged_out: bool = False
    """True if the entry for the key's absence has exceeded `keep_for`. It is the entry for all times until a change."""
    erased: set[Commit] = field(default_factory=set)
    """The commits of the values that outlived an erasure, after which the store no longer knows their owners."""
    restored: tuple[float, Change | None] | None = None
    """The time to which a rollback last returned the key, and the change that it made."""


class History(Keys):
    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.histories: dict[str, KeyHistory] = defaultdict(KeyHistory)
        self.dates: dict[Version, float] = {}
        """The times that a cluster has shown for unrecorded values. They come from the versions, and can be early."""
        self._lasted_until: dict[int, float] = {}
        """For the index of each state, the last time at which the store had it."""

    # -- policies --------------------------------------------------------------------------------------------------

    def set_policy(self, prefix: str, policy: Policy) -> dict[str, Any]:
        if policy == Policy():
            raise Refused("BadRequest")
        self.require("admin", prefix)
        if policy.keep_for and not policy.keep_versions:
            policy = replace(policy, keep_versions=KEEP_VERSIONS_MAX)
        self.add_state(policies=self.state.policies | {prefix: policy})
        for key, history in self.histories.items():
            if history.recorded and self.state.history_policy(key):
                history.recorded = self.entries(key)
        self.trim()
        return {"prefix": prefix, **vars(policy)}

    def update_policy(self, prefix: str, **settings: Any) -> dict[str, Any]:
        """Change only the given settings. Setting one history setting takes over the other from the policy in force."""
        if not settings:
            raise Refused("BadRequest")
        policy = self.state.policies.get(prefix, Policy())
        if (settings.get("keep_versions") or settings.get("keep_for")) and (above := self.state.history_policy(prefix)):
            policy = replace(above, value_bytes_max=policy.value_bytes_max)
        if (policy := replace(policy, **settings)) != Policy():
            return self.set_policy(prefix, policy)
        self.remove_policy(prefix)
        return {"prefix": prefix, **vars(policy)}

    def settings_in_force(self, prefix: str) -> set[str]:
        """Return the names of the settings that are on for a prefix. Setting a policy warns if it turns one off."""
        policy = replace(self.state.history_policy(prefix) or Policy(), value_bytes_max=self.state.size_limit(prefix))
        return {name for name, value in vars(policy).items() if value not in (None, float("inf"))}

    def remove_policy(self, prefix: str) -> bool:
        self.require("admin", prefix)
        existed = prefix in self.state.policies
        self.add_state(policies={other: policy for other, policy in self.state.policies.items() if other != prefix})
        self.trim()
        return existed

    def policies(self) -> list[dict[str, Any]]:
        return [{"prefix": prefix, **vars(policy)} for prefix, policy in sorted(self.state.policies.items())]

    # -- entries ---------------------------------------------------------------------------------------------------

    def commit(self, changes: dict[str, Change]) -> None:
        for key in filter(self.state.history_policy, changes):
            changes[key] = replace(changes[key], is_recorded=True)
            history = self.histories[key]
            history.recorded = [changes[key], *self.entries(key)]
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
        return bool(recorded) and _is_same(recorded[0], current, SAME_EXPIRY_S)

    def trim(self) -> None:
        """Remove the entries that exceed a limit of the policy in force. They never return."""
        self._lasted_until[len(self.states) - 1] = self.now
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
        ended += [self.dates.get(newer.version, newer.commit.time) for newer, _ in pairwise(entries)]
        return [(entry, time + policy.keep_for) for entry, time in zip(entries, ended, strict=True)]

    def history(self, key: str) -> list[Change]:
        self.require("read", key)
        if not self.entries(key) and not self.state.history_policy(key):
            raise Refused("NotFound")
        return self.entries(key)

    def prefix_history(self, prefix: str, since: Moment | None) -> list[Change]:
        """Return the recorded entries in key order. A value that is older than the policy has none until it changes."""
        keys = sorted(key for key in self.state.values if key.startswith(prefix))
        entries = [entry for key in keys for entry in self.histories[key].recorded]
        if since:
            entries = [entry for entry in entries if self.dates.get(entry.version, since.time) >= since.time]
        return [entry for entry in entries if not since or entry.commit.index > since.index]

    def _states_since(self, prefix: str, since: Moment | None) -> list[State]:
        """Without a moment, a listing starts when history was first turned on for any key with the prefix."""
        if since:
            return self.states[since.index :]

        def is_off(state: State) -> bool:
            longer = (other for other in state.policies if other.startswith(prefix))
            return not any(map(state.history_policy, (prefix, *longer)))

        return [*dropwhile(is_off, self.states)]

    def unlisted_changes(self, prefix: str, since: Moment | None) -> list[Change]:
        """Return the changes that prefix_history() leaves out. It must report a gap for each."""
        listed = {entry.version for entry in self.prefix_history(prefix, since)}
        return [
            change
            for before, after in pairwise(self._states_since(prefix, since))
            for key, change in after.values.items()
            if key.startswith(prefix) and change != before.values.get(key) and change.version not in listed
        ]

    def may_have_gap(self, reason: str, key: str, is_prefix: bool, since: Moment | None) -> bool:
        """Return False if this gap would be a false alarm."""
        if reason == "off":
            return not all(state.history_policy(key) for state in self._states_since(key, since) or self.states)
        if is_prefix:
            policies = (state.history_policy(key) for state in self.states)
            after = since.time if since else 0
            return any(policy and policy.keep_for and after <= self.now - policy.keep_for for policy in policies)
        return self.histories[key].lost_before > (since.index if since else 0)

    def erase_history(self, key: str) -> int:
        """Erase the entries, and return their number. The current value stays."""
        self.require("admin", key)
        history = self.histories[key]
        count, history.recorded, history.restored = len(history.recorded), [], None
        if current := self.current(key):
            history.erased.add(current.commit)
        self.add_state()
        history.lost_before = len(self.states) - 1
        return count

    def erase_prefix_history(self, prefix: str) -> int:
        return sum(self.erase_history(key) for key in self.state.values if key.startswith(prefix))

    # -- rollbacks -------------------------------------------------------------------------------------------------

    def rollback(self, key: str, version: Version, condition: Version | str | None) -> Any:
        """Write the value of an entry as a new version without a TTL."""
        entry = next((entry for entry in self.history(key) if entry.version is version), None)
        if entry is None:
            raise Refused("NotFound", *(["ConditionFailed"] if self.is_owned(key) else []))
        if self.is_owned(key):
            raise Refused("ConditionFailed", *([] if self.may("write", key) else ["NotAllowed"]))
        kind = "delete" if entry.value is None else "put"
        return self.transact([Operation(kind, key, entry.value, entry.content_type, condition=condition)])[0]

    def is_owned(self, key: str) -> bool:
        """Return True if the key's history shows that a registration wrote its current value."""
        return bool(self.current(key) and self.entries(key) and self.entries(key)[0].owner)

    def value_to_restore(self, key: str, to: Moment) -> Change | None:
        """Return the key's value at a moment, unless it has expired since. Only a registration writes its own value."""
        then = self.states[to.index].values.get(key)
        if then is None or not then.is_live(self.now):
            return None
        return None if then.owner and then.is_recorded and then.commit not in self.histories[key].erased else then

    def allowed_steps(self, key: str, to: Moment, tolerance_s: float) -> set[str]:
        """Return what a plan may say about a key: "nothing", "put", "delete", "unknown", "owned" or "before-policy".

        `tolerance_s` is how exactly the model knows the store's expiry times.
        """
        history, current, then = self.histories[key], self.current(key), self.value_to_restore(key, to)
        if self.is_owned(key):
            then = self.states[to.index].values.get(key)
        allowed = set()
        for same_expiry_s in (SAME_EXPIRY_S - tolerance_s, SAME_EXPIRY_S + tolerance_s):
            if _is_same(current, then, max(same_expiry_s, 0)):
                allowed.add("nothing")
            else:
                allowed.add("owned" if self.is_owned(key) else "put" if then else "delete")
        if history.restored == (to.time, self.state.values.get(key)) and "nothing" in allowed:
            return allowed  # Repeating a rollback finds nothing to do.

        covered = [bool(state.history_policy(key)) for state in self.states]
        is_outside = not all(covered[to.index :]) or self._has_aged(key, to)
        if is_outside or to.index < history.lost_before:
            allowed |= {"unknown", "owned"} if self.is_owned(key) else {"unknown"}
        if not any(covered[to.index :]) or (is_outside and current is None and not self.entries(key)):
            allowed.add("nothing")  # The store has no trace of the key's changes.
        if current and not any(covered[: to.index + 1]) and any(covered):
            allowed.add("before-policy")
        return allowed

    def _has_aged(self, key: str, to: Moment) -> bool:
        """Return True if the moment has ever been older than the key's `keep_for`, even before the key existed."""
        policies = ((self.states[index].history_policy(key), time) for index, time in self._lasted_until.items())
        return any(policy and policy.keep_for and to.time < time - policy.keep_for for policy, time in policies)

    def may_be_misdated(self, key: str, to: Moment) -> bool:
        """Return True if a cluster can take a change after `to` for one before it, so that a plan promises nothing.

        Before a key's first policy, only its version dates a change, and that can be as old as the key's previous use.
        """
        early = [*takewhile(lambda state: not state.history_policy(key), self.states)]
        changes = {state.values[key] for state in early[to.index :] if key in state.values}
        return len(early) < len(self.states) and any(
            to.index < change.commit.index and change.commit.time < to.time + VERSION_LAG_S
            for change in changes
            if key in self.states[to.index].values
        )

    def apply_step(self, key: str, action: str, to: Moment) -> None:
        """Apply a "put" or "delete" step of a plan."""
        self.transact([self.rewriting(self.value_to_restore(key, to)) if action == "put" else Operation("delete", key)])
        if self.state.history_policy(key):
            self.histories[key].restored = to.time, self.state.values.get(key)


def _is_same(one: Change | None, other: Change | None, same_expiry_s: float) -> bool:
    """The state of a key is its value, its content type and its expiry time."""
    if one is None or other is None:
        return one is other
    is_same_expiry = abs((one.expires_at or 0) - (other.expires_at or 0)) <= same_expiry_s
    return is_same_expiry and (one.value, one.content_type) == (other.value, other.content_type)
