"""What `kvstore copy` does to its target, as docs/guides/copy.md describes it."""

from dataclasses import dataclass, replace
from math import inf

from tests.specification.model.keys import Operation
from tests.specification.model.policies import keeps_less_history, lost_settings
from tests.specification.model.state import Change, Policy, Refused, State, Undecided, require_allowed
from tests.specification.model.store import Model

SAME_EXPIRY_S = 5.0
EXPIRY_ERROR_S = 0.5
"""A copy transfers remaining TTLs, so it knows expiry times only this exactly."""


@dataclass(frozen=True)
class Copy:
    source: Model
    target: Model
    prefix: str
    deletes: bool
    has_policies: bool

    def check_permissions(self) -> None:
        require_allowed(self.source.may_all("read", self.prefix))
        require_allowed(not self.has_policies or self.source.may_all("admin", self.prefix))
        if self.has_policies and self.deletes and self.prefix in self.target.state.policies:
            require_allowed(self.source.may_all("admin", "") or self.prefix in self._source_policies())

    def check_losses(self) -> None:
        """Without --delete, the source's policies may neither shorten the target's history nor end a setting."""
        self.check_permissions()
        if not self.has_policies or self.deletes:
            return
        before, found = self.target.state, self._target_policies()
        changed = {prefix: policy for prefix, policy in self._source_policies().items() if found.get(prefix) != policy}
        after = State(policies=before.policies | changed)
        for prefix, policy in changed.items():
            given = {name for name, value in vars(policy).items() if value}
            if keeps_less_history(before, after, prefix) or lost_settings(before, after, prefix, given):
                raise Refused("ConditionFailed")

    def different_keys(self) -> list[str]:
        """Return the keys that the source has, and that are missing or different in the target."""
        values = self.source.readable(self.prefix)
        return [key for key, change in values.items() if not _is_same(change, self.target.current(key))]

    def surplus_keys(self) -> list[str]:
        return [key for key in self.target.live_keys(self.prefix) if key not in self.source.readable(self.prefix)]

    def reported(self, keys: list[str]) -> int:
        """Count the keys that the command reports as different. It ignores one that is about to be absent in both."""
        values = self.source.readable(self.prefix)
        pairs = ((values.get(key), self.target.current(key)) for key in keys)
        return sum(not all(self._is_expiring(change) for change in pair if change) for pair in pairs)

    def _is_expiring(self, change: Change) -> bool:
        left_s = (change.expires_at or inf) - self.source.now
        if abs(left_s - SAME_EXPIRY_S) < EXPIRY_ERROR_S:
            raise Undecided("the value may or may not count as about to expire")
        return left_s < SAME_EXPIRY_S

    def inherits_policy(self) -> bool:
        """Return True if a shorter prefix has a policy in the target, which a copy cannot turn off."""
        return any(prefix != self.prefix and self.prefix.startswith(prefix) for prefix in self.target.state.policies)

    def may_raise_a_limit(self) -> bool:
        """Return True if the copy may raise a size limit of the target before it writes, which is not modelled."""
        keys, limit = self.source.live_keys(self.prefix), self.target.state.size_limit
        return self.has_policies and any(len(self.source.current(key).value) > limit(key) for key in keys)

    def has_same_policies(self) -> bool:
        return not self.has_policies or self._source_policies() == self._target_policies()

    def run(self) -> dict[str, int]:
        """Copy the keys and then the policies. Return the counts of the command's report."""
        values, surplus = self.source.readable(self.prefix), self.surplus_keys()
        results = self.target.batch([self._write_of(values[key]) for key in self.different_keys()])
        refused = sum(isinstance(result, Refused) for result in results)
        deleted = self.target.batch([Operation("delete", key) for key in surplus if self.deletes])
        if self.has_policies:
            for prefix in self._target_policies().keys() - self._source_policies().keys() if self.deletes else ():
                self.target.remove_policy(prefix, accept_loss=True)
            for prefix, policy in self._source_policies().items():
                if self._target_policies().get(prefix) != policy:
                    self.target.set_policy(prefix, policy, accept_loss=True)
        counts = {"keys": len(values), "written": len(results) - refused, "refused": refused}
        return counts | {"deleted": len(deleted), "kept": 0 if self.deletes else self.reported(surplus)}

    def _write_of(self, change: Change) -> Operation:
        """Return a put, or a touch if only the expiry time differs. No size limit refuses a touch."""
        put = self.target.rewriting(change)
        found = self.target.current(put.key)
        is_touch = found and (found.value, found.content_type) == (change.value, change.content_type)
        return Operation("touch", put.key, ttl=put.ttl) if is_touch else put

    def _source_policies(self) -> dict[str, Policy]:
        return self._within_prefix(self.source.visible_policies())

    def _target_policies(self) -> dict[str, Policy]:
        return self._within_prefix(self.target.state.policies)

    def _within_prefix(self, policies: dict[str, Policy]) -> dict[str, Policy]:
        """What a shorter prefix sets for the copied keys counts as a policy of the copied prefix."""
        state = State(policies=policies)
        limit = state.size_limit(self.prefix)
        own = replace(state.history_policy(self.prefix) or Policy(), value_bytes_max=limit if limit < inf else None)
        within = {prefix: policy for prefix, policy in policies.items() if prefix.startswith(self.prefix)}
        return within | ({self.prefix: own} if own != Policy() else {})


def _is_same(one: Change, other: Change | None) -> bool:
    if other is None or (one.value, one.content_type) != (other.value, other.content_type):
        return False
    apart_s = abs((one.expires_at or 0) - (other.expires_at or 0))
    if abs(apart_s - SAME_EXPIRY_S) < EXPIRY_ERROR_S:
        raise Undecided("the expiry times may or may not count as equal")
    return apart_s < SAME_EXPIRY_S
