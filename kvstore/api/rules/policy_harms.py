"""Finds the effects of a policy change that make writes fail, given the policies of nested prefixes."""

from collections.abc import Callable

from msgspec import Struct

from kvstore.cluster.model.consistency_policies import tightens_writes_need
from kvstore.cluster.model.policies import PolicyTable, PolicyUpdate


class LoweredSizeLimit(Struct, frozen=True):
    old: int | None
    new: int
    except_prefixes: list[str]
    """The longer prefixes that keep a size limit of their own."""


class PresentUsage(Struct, frozen=True):
    """What a quota counts. If the count is not complete, the numbers are lower bounds."""

    keys: int
    bytes: int
    is_complete: bool


class PolicyHarms(Struct, frozen=True):
    """The response of POST /v1/policies/harms."""

    turns_history_on: bool
    lowered_size_limit: LoweredSizeLimit | None
    may_inherit_size_limit: bool
    """True if the prefix loses its size limit, and a policy that the caller cannot list may set another."""
    raised_writes_need: str | None
    """The stricter writes_need that the keys get, or "hidden" if a policy that the caller cannot list may set one."""
    blocked: tuple[str, ...] = ()
    """A sentence for each kind of request that would fail because members are missing."""
    usage: PresentUsage | None = None
    """The usage of the prefix, if the update sets a quota."""


def policy_harms(
    table: PolicyTable, prefix: bytes, update: PolicyUpdate, may_list: Callable[[bytes], bool]
) -> PolicyHarms:
    """Return the harms of an update. They do not reveal the settings of a policy that the caller may not list."""
    keeps_history = table.with_policy(prefix, update, now_ms=0).policy_of(prefix).keep_versions
    visible = PolicyTable({other: policy for other, policy in table.by_prefix.items() if may_list(other)})
    changed = visible.with_policy(prefix, update, now_ms=0)
    old, new = visible.policy_of(prefix).value_bytes_max, changed.policy_of(prefix).value_bytes_max
    old_need, new_need = visible.policy_of(prefix).writes_need, changed.policy_of(prefix).writes_need
    may_inherit_need = old_need not in (0, "all") and not new_need and not may_list(b"")
    raised_need = str(new_need) if tightens_writes_need(visible, changed, prefix) else None
    excepted = [
        other.decode()
        for other, policy in visible.by_prefix.items()
        if other != prefix and other.startswith(prefix) and policy.value_bytes_max
    ]
    return PolicyHarms(
        turns_history_on=bool(keeps_history) and not table.policy_of(prefix).keep_versions,
        lowered_size_limit=LoweredSizeLimit(old or None, new, excepted) if new and (not old or new < old) else None,
        may_inherit_size_limit=bool(old) and not new and not may_list(b""),
        raised_writes_need="hidden" if may_inherit_need else raised_need,
    )
