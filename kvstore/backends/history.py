"""The optional interface through which a backend offers the history of keys, and the policies that turn it on."""

from collections.abc import Iterable
from typing import Any, Protocol

from kvstore import values
from kvstore.cluster.model.policies import Policy, PolicyTable, PolicyUpdate
from kvstore.cluster.model.policy_settings import SETTINGS
from kvstore.cluster.model.quotas import Usage
from kvstore.cluster.model.restoration import Restoration

HistoryPage = tuple[list[values.HistoryEntry], str | None]
"""Entries of one key, newest first, and the `before` argument for the next page, which is None after the last page."""
ChangesPage = tuple[list[values.HistoryGap | values.HistoryChange], str | None]
"""Gaps and changes under a prefix, and the `after` argument for the next page, which is None after the last page."""
PlanPage = tuple[list[values.RollbackStep], str | None]
"""Steps of a rollback, and the `after` argument for the next page, which is None after the last page."""
Restorable = tuple[bytes | None, Restoration]
"""The value of an entry, which is None for a deletion, and how to write it back."""
PolicyResult = tuple[values.Policy, list[str]]
"""The policy after a change, and the warnings about its side effects."""


class HistoryStore(Protocol):
    """What the method `history_store(timeout_s)` of a Store returns. The client has validated the arguments.

    All calls are strong. A page may be empty although more pages follow. The reads raise NotFound if there is neither a
    policy nor a recorded history.
    """

    async def entries(self, key: str, before: str | None) -> HistoryPage:
        """Return one page of the entries that are older than the version `before`."""

    async def restoration(self, key: str, version: str) -> Restorable | None:
        """Return an entry's value and how a rollback writes it back, or None if the history lacks the version."""

    async def changes(self, prefix: str, since_ms: int, after: str | None) -> ChangesPage:
        """Return one page of the changes from a Unix time on, in the order of the keys and newest first.

        The gaps come before the changes. Each page has all gaps of prefixes, and the gaps of its own keys.
        """

    async def erase_prefix(self, prefix: str, after: str | None) -> tuple[int, str | None]:
        """Erase the next histories under a prefix. Return the number of their entries, and the next `after` if any."""

    async def is_covered(self, prefix: str, at_ms: int) -> bool:
        """Return True if the history knows every change under the prefix since a Unix time."""

    async def erase(self, key: str) -> int:
        """Remove the history of a key, and return the number of its entries."""

    async def plan(self, prefix: str, at_ms: int, after: str | None) -> PlanPage:
        """Return one page of the steps that return the keys with a prefix to their state at a Unix time."""

    async def policies(self) -> list[values.Policy]: ...

    async def set_policy(self, prefix: str, policy: Policy, *, accept_loss: bool) -> PolicyResult:
        """Replace a policy. Without `accept_loss`, each change refuses a loss that it does not name."""

    async def update_policy(self, prefix: str, update: PolicyUpdate, *, accept_loss: bool) -> PolicyResult:
        """Change some settings atomically, so that a concurrent change of the others is kept."""

    async def remove_policy(self, prefix: str, *, accept_loss: bool) -> bool:
        """Remove the policy of exactly this prefix, and return True if there was one."""


def to_public_policy(prefix: str, policy: Policy, usage: Usage | None = None) -> values.Policy:
    fields = {
        setting.name: value / setting.scale if setting.unit == "ms" else value
        for setting in SETTINGS
        if (value := getattr(policy, setting.field))
    }
    used: dict[str, Any] = {"keys_used": usage.keys, "bytes_used": usage.size} if usage else {}
    return values.Policy(prefix, **fields, **used)


def to_table(listed: Iterable[values.Policy]) -> PolicyTable:
    return PolicyTable({item.prefix.encode(): to_stored_policy(item) for item in listed})


def to_stored_policy(listed: values.Policy) -> Policy:
    fields: dict[str, Any] = {
        setting.field: round(value * setting.scale) if setting.unit == "ms" else value
        for setting in SETTINGS
        if (value := getattr(listed, setting.name))
    }
    return Policy(**fields)
