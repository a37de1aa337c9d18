"""What a list of the changes under a prefix must say about the changes that it leaves out."""

from itertools import dropwhile, pairwise

from tests.specification.model.history import History
from tests.specification.model.state import Change, Moment, State


class Gaps(History):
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
            if key.startswith(prefix) and change.version not in listed and _is_new(change, before.values.get(key))
        ]

    def may_have_gap(self, reason: str, key: str, is_prefix: bool, since: Moment | None) -> bool:
        """Return False if this gap would be a false alarm."""
        if reason == "off":
            return not all(state.history_policy(key) for state in self._states_since(key, since) or self.states)
        if reason == "erased" and any(
            (key.startswith(name) if was_prefix else key == name and not is_prefix)
            for name, was_prefix in self.erasures
        ):
            # Where the history is incomplete, the store dates an erasure by versions, which do not order it exactly.
            had = [state.history_policy(key) for state in self.states]
            if since and (is_prefix or not all(policy and not policy.keep_for for policy in had)):
                return True
        if is_prefix:
            policies = (state.history_policy(key) for state in self.states)
            after = since.time if since else 0
            return any(policy and policy.keep_for and after <= self.now - policy.keep_for for policy in policies)
        return self.histories[key].lost_before > (since.index if since else 0)


def _is_new(change: Change, before: Change | None) -> bool:
    """A restore gives a value a new version, which is no change."""
    return before is None or (change.commit is not before.commit and not change.commit.is_restore)
