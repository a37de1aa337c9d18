"""Deliberate bugs in the code for groups of transactions. The protocol model and the simulator must catch them."""

from collections.abc import Mapping
from typing import Any

from kvstore.cluster.model.intents import CommitOrAbort, TxnRecord
from kvstore.cluster.transactions.group import Group
from kvstore.cluster.transactions.transaction import Propose, Transaction, store_outcome

_add = Group.add
_lock_all = Transaction._lock_all


def join_with_any_keys(self: Group, keys: object) -> bool:
    return True


def add_after_seal(self: Group, versions: Mapping[bytes, int]) -> bool:
    self.is_sealed = False
    return _add(self, versions)


def add_only_first_key(self: Group, versions: Mapping[bytes, int]) -> bool:
    return _add(self, dict(list(versions.items())[:1]))


async def list_intents_of_failed_member(self: Transaction, *arguments: Any) -> Any:
    obstacle = await _lock_all(self, *arguments)
    if obstacle is not None and self._group is not None:
        self._group.group.add({key: version for key, version in self.intents.items() if version})
    return obstacle


async def take_unknown_for_abort(step: CommitOrAbort, propose: Propose) -> TxnRecord | None:
    stored = await store_outcome(step, propose)
    return TxnRecord() if stored is None and step.outcome else stored


async def ignore_abort(step: CommitOrAbort, propose: Propose) -> TxnRecord | None:
    stored = await store_outcome(step, propose)
    return TxnRecord(step.outcome) if stored and step.outcome else stored
