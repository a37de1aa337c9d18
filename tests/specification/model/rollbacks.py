"""Returning a key to one of its versions, and a prefix to a moment."""

from dataclasses import replace
from typing import Any

from tests.specification.model.history import SAME_EXPIRY_S, History, is_same
from tests.specification.model.keys import Operation
from tests.specification.model.state import Change, Moment, Refused, Version


class Rollbacks(History):
    def rollback(self, key: str, version: Version, condition: Version | str | None) -> Any:
        """Write the value of an entry as a new version with its original expiry time."""
        entry = next((entry for entry in self.history(key) if entry.version is version), None)
        if entry is None:
            raise Refused("NotFound", *(["ConditionFailed"] if self.is_owned(key) else []))
        is_over = entry.value is not None and (entry.owner or not entry.is_live(self.now))
        if self.is_owned(key) or is_over:
            raise Refused("ConditionFailed", *([] if self.may("write", key) else ["NotAllowed"]))
        write = Operation("delete", key) if entry.value is None else self.rewriting(entry)
        return self.transact([replace(write, condition=condition)])[0]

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
            if is_same(current, then, max(same_expiry_s, 0)):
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
        policies = ((self.states[index].history_policy(key), time) for index, time in self.lasted_until.items())
        return any(policy and policy.keep_for and to.time < time - policy.keep_for for policy, time in policies)

    def apply_step(self, key: str, action: str, to: Moment) -> None:
        """Apply a "put" or "delete" step of a plan."""
        was_within_limits = to.index >= self.histories[key].lost_before
        self.transact([self.rewriting(self.value_to_restore(key, to)) if action == "put" else Operation("delete", key)])
        if self.state.history_policy(key) and was_within_limits:
            self.histories[key].restored = to.time, self.state.values.get(key)
