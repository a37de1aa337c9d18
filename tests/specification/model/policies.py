"""Setting and removing policies. State.history_policy() and State.size_limit() say which one applies to a key."""

from dataclasses import replace
from math import inf
from typing import Any

from tests.specification.model.state import Policy, Refused, State, Timeline, require_allowed

KEEP_VERSIONS_MAX = 1_000


def keeps_less_history(before: State, after: State, prefix: str) -> bool:
    old, new = before.history_policy(prefix), after.history_policy(prefix)
    if not (old and new):
        return bool(old)
    return new.keep_versions < old.keep_versions or (new.keep_for or inf) < (old.keep_for or inf)


def lost_settings(before: State, after: State, prefix: str, given: set[str]) -> bool:
    """Return True if a new policy loses history without setting any, or changes a limit that it leaves out."""
    old, new = (state.history_policy(prefix) or Policy() for state in (before, after))
    if keeps_less_history(before, after, prefix) and not given & {"keep_versions", "keep_for"}:
        return True
    if "keep_for" not in given and old.keep_for not in (None, new.keep_for):
        return True
    return "value_bytes_max" not in given and before.size_limit(prefix) not in (inf, after.size_limit(prefix))


class Policies(Timeline):
    def set_policy(self, prefix: str, policy: Policy, accept_loss: bool = False) -> dict[str, Any]:
        if policy == Policy():
            raise Refused("BadRequest", *([] if self.may_all("admin", prefix) else ["NotAllowed"]))
        require_allowed(self.may_all("admin", prefix))
        given = {name for name, value in vars(policy).items() if value}
        if policy.keep_for and not policy.keep_versions:
            policy = replace(policy, keep_versions=KEEP_VERSIONS_MAX)
        policies = self.state.policies | {prefix: policy}
        if not accept_loss and lost_settings(self.state, State(policies=policies), prefix, given):
            raise Refused("ConditionFailed")
        self.use_policies(policies)
        return {"prefix": prefix, **vars(policy)}

    def update_policy(self, prefix: str, accept_loss: bool = False, **settings: Any) -> dict[str, Any]:
        """Change only the given settings. Setting one history setting takes over the other from the policy in force."""
        if not settings:
            raise Refused("BadRequest", *([] if self.may_all("admin", prefix) else ["NotAllowed"]))
        policy = self.state.policies.get(prefix, Policy())
        if (settings.get("keep_versions") or settings.get("keep_for")) and (above := self.state.history_policy(prefix)):
            policy = replace(above, value_bytes_max=policy.value_bytes_max)
        policy = replace(policy, **settings)
        if not (policy.keep_versions or policy.keep_for):
            self._check_inherited_history(prefix, accept_loss)
        if policy != Policy():
            return self.set_policy(prefix, policy, accept_loss=True)
        self.remove_policy(prefix, accept_loss)
        return {"prefix": prefix, **vars(policy)}

    def _check_inherited_history(self, prefix: str, accept_loss: bool) -> None:
        """Removing history settings may turn history off, but not put it under the lower limits of a shorter prefix."""
        require_allowed(self.may_all("admin", prefix))
        after = State(policies={other: policy for other, policy in self.state.policies.items() if other != prefix})
        if not accept_loss and after.history_policy(prefix) and keeps_less_history(self.state, after, prefix):
            raise Refused("ConditionFailed")

    def remove_policy(self, prefix: str, accept_loss: bool = False) -> bool:
        self._check_inherited_history(prefix, accept_loss)
        existed = prefix in self.state.policies
        self.use_policies({other: policy for other, policy in self.state.policies.items() if other != prefix})
        return existed

    def use_policies(self, policies: dict[str, Policy]) -> None:
        self.add_state(policies=policies)

    def visible_policies(self) -> dict[str, Policy]:
        """Return the policies that the caller may manage."""
        require_allowed(self.may_any("admin", ""))
        return {
            prefix: policy for prefix, policy in sorted(self.state.policies.items()) if self.may_all("admin", prefix)
        }

    def policies(self) -> list[dict[str, Any]]:
        return [{"prefix": prefix, **vars(policy)} for prefix, policy in self.visible_policies().items()]
