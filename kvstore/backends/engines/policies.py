"""The policies of an engine, which hold only consistency settings.

An engine is always strong, so the settings change nothing there. They are stored so that a program can set them on any
store, and so that a copy carries them. Each client writes directly, so nothing could enforce the other settings.
"""

from collections.abc import Callable
from typing import NoReturn

import msgspec

from kvstore import values
from kvstore.api.rules.policy_warnings import policy_warnings, refuse_unnamed_loss
from kvstore.api.rules.validation import invalid_parameter
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Cell, Write
from kvstore.backends.history import PolicyResult, to_public_policy
from kvstore.backends.optional_members import no_history_error
from kvstore.cluster.model.policies import NO_POLICY, POLICIES_MAX, Policy, PolicyChange, PolicyTable, PolicyUpdate
from kvstore.cluster.model.policy_settings import CONSISTENCY_SETTINGS, SETTINGS


def is_storable(policy: Policy | PolicyUpdate) -> bool:
    """Return True if a policy or an update sets nothing but consistency settings."""
    return not any(getattr(policy, setting.field) for setting in SETTINGS if setting not in CONSISTENCY_SETTINGS)


class EnginePolicies:
    """Implements HistoryStore for an engine. The methods for history raise Unsupported."""

    def __init__(self, new_call: Callable[..., EngineCall]) -> None:
        self._new_call = new_call

    async def policies(self) -> list[values.Policy]:
        table = decode_table(await self._new_call(is_read=True).read_cell(layout.POLICIES))
        return [to_public_policy(prefix.decode(), policy) for prefix, policy in table.by_prefix.items()]

    async def set_policy(self, prefix: str, policy: Policy | PolicyUpdate, *, accept_loss: bool) -> PolicyResult:
        if not is_storable(policy):
            raise no_history_error()
        before, after = await self._change(encoded := prefix.encode(), policy, accept_loss)
        stored = to_public_policy(prefix, after.by_prefix.get(encoded, NO_POLICY))
        return stored, policy_warnings(before, after, encoded, policy)

    async def update_policy(self, prefix: str, update: PolicyUpdate, *, accept_loss: bool) -> PolicyResult:
        return await self.set_policy(prefix, update, accept_loss=accept_loss)

    async def remove_policy(self, prefix: str, *, accept_loss: bool) -> bool:
        before, _ = await self._change(prefix.encode(), None, accept_loss)
        return prefix.encode() in before.by_prefix

    async def _change(self, prefix: bytes, change: PolicyChange, accept_loss: bool) -> tuple[PolicyTable, PolicyTable]:
        """Return the tables before and after the change."""
        call = self._new_call()
        with call.writing():
            while True:
                cell = await call.read_cell(layout.POLICIES)
                before = decode_table(cell)
                refuse_unnamed_loss(before, prefix, change, accept_loss=accept_loss)
                after = before.with_policy(prefix, change, now_ms=0)
                if len(after.by_prefix) > POLICIES_MAX:
                    raise invalid_parameter("prefix", f"the store already has {POLICIES_MAX} policies; remove one")
                write = Write(layout.POLICIES, encode_table(after))
                if await call.commit({layout.POLICIES: cell.revision if cell else 0}, [write]):
                    return before, after

    async def _refuse(self, *arguments: object, **options: object) -> NoReturn:
        raise no_history_error()

    entries = restoration = changes = erase_prefix = is_covered = erase = plan = _refuse


def decode_table(cell: Cell | None) -> PolicyTable:
    stored = layout.decode(cell, dict[str, Policy]) if cell else {}
    return PolicyTable({prefix.encode(): policy for prefix, policy in stored.items()})


def encode_table(table: PolicyTable) -> bytes | None:
    """Return the stored form, or None for an empty table, whose key is deleted."""
    stored = {
        prefix.decode(): {name: value for name, value in msgspec.structs.asdict(policy).items() if value}
        for prefix, policy in table.by_prefix.items()
    }
    return msgspec.json.encode(stored) if stored else None
