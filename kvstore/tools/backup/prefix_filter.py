"""Selects what a backup or a copy with a prefix takes from its source."""

from collections.abc import Sequence

from msgspec.structs import replace

from kvstore.cluster.model.history import POLICY_AND_HISTORY_KEYS
from kvstore.cluster.model.locks.vote import VOTE_PREFIX
from kvstore.cluster.model.policies import NO_POLICY, POLICIES_KEY, Policy, PolicyTable
from kvstore.cluster.model.snapshot_entries import SnapshotEntry

_OTHER_KEYS = "all but the keys that begin with "
_HISTORY_NOTE = "history, which only a backup without a prefix has"


def _other_keys_note(prefix: str) -> str:
    return f"{_OTHER_KEYS}{prefix!r}"


def is_filter_note(note: str) -> bool:
    """Return True if a note of a backup's trailer only says what the user has left out with a prefix."""
    return note.startswith(_OTHER_KEYS) or note == _HISTORY_NOTE


def covers_prefix(omitted: Sequence[str], prefix: str) -> bool:
    """Return False if these notes of a backup's trailer say that a filter has left out keys with the prefix."""
    harmless = {_other_keys_note(prefix[:length]) for length in range(len(prefix) + 1)}
    return all(note in harmless for note in omitted if note.startswith(_OTHER_KEYS))


def own_policies(prefix: bytes, table: PolicyTable) -> dict[bytes, Policy]:
    """Return the policies within a prefix, except stored ones that have no setting."""
    return {
        other: policy for other, policy in table.by_prefix.items() if other.startswith(prefix) and policy != NO_POLICY
    }


def policies_under(prefix: bytes, table: PolicyTable) -> dict[bytes, Policy]:
    """Return policies that give the keys with a prefix the same settings as `table` does, and affect no other key."""
    policies = own_policies(prefix, table)
    if (inherited := table.policy_of(prefix)) != NO_POLICY:
        policies[prefix] = inherited
    return dict(sorted(policies.items()))


class PrefixFilter:
    """Keeps the keys, votes and policies with a prefix. With the empty prefix, it keeps everything."""

    def __init__(self, prefix: str, moment_ms: int) -> None:
        self._prefix = prefix
        self._moment_ms = moment_ms
        self._has_dropped_history = False

    def apply(self, entries: Sequence[SnapshotEntry]) -> Sequence[SnapshotEntry]:
        if not (prefix := self._prefix.encode()):
            return entries
        kept = []
        for entry in entries:
            if entry.key.startswith((prefix, VOTE_PREFIX + prefix)):
                kept.append(entry)
            elif entry.key == POLICIES_KEY:
                if policies := policies_under(prefix, PolicyTable.decode(entry.value)):
                    table = PolicyTable.starting_at(self._moment_ms, policies)  # The backup has no earlier history.
                    kept.append(replace(entry, value=table.encode()))
            elif entry.key.startswith(POLICY_AND_HISTORY_KEYS):
                self._has_dropped_history = True
        return kept

    @property
    def omitted(self) -> tuple[str, ...]:
        """The notes for a backup's trailer that say what apply() has left out."""
        keys = (_other_keys_note(self._prefix),) if self._prefix else ()
        history = (_HISTORY_NOTE,) if self._has_dropped_history else ()
        return keys + history
