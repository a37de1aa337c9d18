"""Finds the effects of a policy change that make writes fail, given the policies of nested prefixes."""

from collections.abc import Callable

from msgspec import Struct

from kvstore.cluster.model.policies import PolicyTable, PolicyUpdate


class LoweredSizeLimit(Struct, frozen=True):
    old: int | None
    new: int
    except_prefixes: list[str]
    """The longer prefixes that keep a size limit of their own."""


class PolicyHarms(Struct, frozen=True):
    """The response of POST /v1/policies/harms."""

    turns_history_on: bool
    lowered_size_limit: LoweredSizeLimit | None
    may_inherit_size_limit: bool
    """True if the prefix loses its size limit, and a policy that the caller cannot list may set another."""


def policy_harms(
    table: PolicyTable, prefix: bytes, update: PolicyUpdate, may_list: Callable[[bytes], bool]
) -> PolicyHarms:
    """Return the harms of an update. They do not reveal the size limit of a policy that the caller may not list."""
    keeps_history = table.with_policy(prefix, update, now_ms=0).policy_of(prefix).keep_versions
    visible = PolicyTable({other: policy for other, policy in table.by_prefix.items() if may_list(other)})
    old = visible.policy_of(prefix).value_bytes_max
    new = visible.with_policy(prefix, update, now_ms=0).policy_of(prefix).value_bytes_max
    excepted = [
        other.decode()
        for other, policy in visible.by_prefix.items()
        if other != prefix and other.startswith(prefix) and policy.value_bytes_max
    ]
    return PolicyHarms(
        turns_history_on=bool(keeps_history) and not table.policy_of(prefix).keep_versions,
        lowered_size_limit=LoweredSizeLimit(old or None, new, excepted) if new and (not old or new < old) else None,
        may_inherit_size_limit=bool(old) and not new and not may_list(b""),
    )
