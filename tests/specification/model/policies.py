"""Setting and removing policies. State.history_policy() and State.size_limit() say which one applies to a key."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.specification.model.state import Policy, Refused, Timeline, require_allowed

KEEP_VERSIONS_MAX = 1_000


class Policies(Timeline):
    def set_policy(self, prefix: str, policy: Policy) -> dict[str, Any]:
        if policy == Policy():
            raise Refused("BadRequest", *([] if self.may_all("admin", prefix) else ["NotAllowed"]))
        require_allowed(self.may_all("admin", prefix))
        if policy.keep_for and not policy.keep_versions:
            policy = replace(policy, keep_versions=KEEP_VERSIONS_MAX)
        self.use_policies(self.state.policies | {prefix: policy})
        return {"prefix": prefix, **vars(policy)}

    def update_policy(self, prefix: str, **settings: Any) -> dict[str, Any]:
        """Change only the given settings. Setting one history setting takes over the other from the policy in force."""
        if not settings:
            raise Refused("BadRequest", *([] if self.may_all("admin", prefix) else ["NotAllowed"]))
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
        require_allowed(self.may_all("admin", prefix))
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
