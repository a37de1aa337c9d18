"""The history and the policies of a namespace. Applications never see the cursors, so those keep their full names."""

from msgspec.structs import replace

from kvstore import values
from kvstore.api.rules import validation
from kvstore.backends.history import ChangesPage, HistoryPage, HistoryStore, PlanPage, PolicyResult, Restorable
from kvstore.backends.namespace.names import Names, RelativeErrors
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.policies import Policy, PolicyUpdate


class NamespacedHistory:
    def __init__(self, history: HistoryStore, names: Names) -> None:
        self._history = history
        self._names = names
        self._errors = RelativeErrors(names)

    async def entries(self, key: str, before: str | None) -> HistoryPage:
        with self._errors:
            entries, cursor = await self._history.entries(self._full_key(key), before)
        return [self._names.relative_result(entry) for entry in entries], cursor

    async def restoration(self, key: str, version: str) -> Restorable | None:
        with self._errors:
            return await self._history.restoration(self._full_key(key), version)

    async def changes(self, prefix: str, since_ms: int, after: str | None) -> ChangesPage:
        items, cursor = await self._history.changes(self._full_prefix(prefix), since_ms, after)
        inside = (item for item in items if self._names.contains(item.key) or getattr(item, "is_prefix", False))
        return [self._names.relative_result(item) for item in inside], cursor

    async def erase_prefix(self, prefix: str, after: str | None) -> tuple[int, str | None]:
        if not (prefix or after):
            after = self._names.prefix
        return await self._history.erase_prefix(self._full_prefix(prefix), after)

    async def is_covered(self, prefix: str, at_ms: int) -> bool:
        return await self._history.is_covered(self._full_prefix(prefix), at_ms)

    async def erase(self, key: str) -> int:
        with self._errors:
            return await self._history.erase(self._full_key(key))

    async def plan(self, prefix: str, at_ms: int, after: str | None) -> PlanPage:
        steps, cursor = await self._history.plan(self._full_prefix(prefix), at_ms, after)
        relative = self._names.relative_result
        inside = (step for step in steps if self._names.contains(step.key))
        return [replace(relative(step), entry=relative(step.entry)) for step in inside], cursor

    async def policies(self) -> list[values.Policy]:
        inside = [each for each in await self._history.policies() if each.prefix.startswith(self._names.prefix)]
        return [self._names.relative_result(policy, "prefix") for policy in inside]

    async def set_policy(self, prefix: str, policy: Policy, *, accept_loss: bool) -> PolicyResult:
        stored, warnings = await self._history.set_policy(self._full_prefix(prefix), policy, accept_loss=accept_loss)
        return self._names.relative_result(stored, "prefix"), warnings

    async def update_policy(self, prefix: str, update: PolicyUpdate, *, accept_loss: bool) -> PolicyResult:
        stored, warnings = await self._history.update_policy(self._full_prefix(prefix), update, accept_loss=accept_loss)
        return self._names.relative_result(stored, "prefix"), warnings

    async def remove_policy(self, prefix: str, *, accept_loss: bool) -> bool:
        return await self._history.remove_policy(self._full_prefix(prefix), accept_loss=accept_loss)

    def _full_key(self, key: str) -> str:
        """Add the prefix and check the length again, because a HistoryStore expects valid arguments."""
        return validation.key(self._names.full_key(key).encode()).decode()

    def _full_prefix(self, prefix: str) -> str:
        return validation.text("prefix", (self._names.prefix + prefix).encode(), KEY_BYTES_MAX).decode()
