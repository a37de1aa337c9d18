"""Decides which of a mirror's values are newer than those in a log that other processes write too.

A value or a deletion replaces the saved one in four cases:

- Nobody else has saved the key since the mirror and the log last agreed on it.
- Both have changed the key since then, and the mirror has a higher version or has seen the saved one deleted.
- Both states are atomic, and their times or their versions show that the mirror's is the later one.
- The store has confirmed the mirror in a check that began after this process read the saved value.

Only times from the same monotonic clock are compared. The last rule also holds after a restore has lowered versions.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from math import inf

from kvstore.client.mirrors.contents import MirroredValue
from kvstore.client.mirrors.fallbacks import earlier_values, restore_earlier_values
from kvstore.client.mirrors.saved.state_log import Stamp, StateLog

Deletions = Collection[tuple[str, str]]
"""Keys that a mirror has seen deleted, each with the last version that it had."""


class SavedState:
    def __init__(self, log: StateLog, now_s: Callable[[], float]) -> None:
        self.log = log
        self._now_s = now_s
        self.changed_here: set[str] = set()
        self._deleted_versions: dict[str, str] = {}
        self._changed_elsewhere: dict[str, float] = {}
        """The keys that other processes have saved, each with the time at which this one read it."""

    def note_changes(self, keys: Iterable[str], deletions: Deletions) -> None:
        self.changed_here.update(keys)
        self._deleted_versions.update(deletions)

    def discard_changes_except(self, keys: Iterable[str]) -> None:
        """Bound the memory while the log cannot be written."""
        for key in self.changed_here.difference(keys):
            self.changed_here.remove(key)
            self._deleted_versions.pop(key, None)

    def read(self, descriptor: int) -> None:
        generation = self.log.generation
        keys = self.log.read(descriptor)
        if self.log.generation != generation:  # A compaction leaves no trace of deletions.
            keys |= self.changed_here
        self._changed_elsewhere.update(dict.fromkeys(keys, self._now_s()))

    def changes_to_save(
        self, values: Mapping[str, MirroredValue], stamp: Stamp
    ) -> dict[str, MirroredValue | None] | None:
        """Return the contents of the record to append, or None. An atomic mirror saves all its differences or none."""
        newer: dict[str, MirroredValue | None] = {}
        may_be_behind = False
        is_ahead = stamp.is_atomic and self.log.stamp.is_atomic and self._is_ahead(values, stamp)
        for key in self.changed_here.union(self._changed_elsewhere):
            own, saved = values.get(key), self.log.values.get(key)
            is_current = key not in self._changed_elsewhere or stamp.current_at_s > self._changed_elsewhere[key]
            if own is saved or own == saved:
                if own is not None and saved is not None and own is not saved:
                    restore_earlier_values(own, earlier_values(saved))
                    if _newest_first(own) > _newest_first(saved):  # The process that saved it had skipped a version.
                        newer[key] = own
                        continue
                    self.log.values[key] = own
                # The mirror may still have to receive a key that another process has seen come and go.
                if own is not None or is_current or key in self.changed_here:
                    self._forget(key)
            elif is_current or is_ahead or (saved and self._has_replaced(saved, own)):
                if own is not None and saved is not None and key in self._changed_elsewhere:
                    _add_skipped_versions(own, saved)
                newer[key] = own
            else:
                may_be_behind = True
        if stamp.is_atomic and may_be_behind:
            return None
        # A state that the store has not confirmed may have come from a log that is not atomic.
        makes_log_atomic = stamp.is_atomic and not self.log.stamp.is_atomic and stamp.current_at_s > -inf
        return newer if newer or makes_log_atomic else None

    def append(self, descriptor: int, changes: Mapping[str, MirroredValue | None], stamp: Stamp) -> None:
        self.log.append(descriptor, changes, stamp)
        for key in changes:
            self._forget(key)

    def reset(self, values: dict[str, MirroredValue], stamp: Stamp) -> None:
        """Take the mirror's state as that of a log which is about to be rewritten."""
        self.log.values, self.log.stamp = values, stamp
        self.changed_here.clear()
        self._deleted_versions.clear()
        self._changed_elsewhere.clear()

    def is_newer_than(self, values: Mapping[str, MirroredValue], stamp: Stamp) -> bool:
        """Return True if the whole log is known to be at least as new as a state that did not come from it."""
        saved = self.log.stamp
        if saved.clock_id == stamp.clock_id:
            if saved.current_at_s > stamp.changed_at_s:
                return True
            if stamp.current_at_s > saved.changed_at_s:
                return False
        pairs = [(values[key].version, each.version) for key, each in self.log.values.items() if key in values]
        return any(own < other for own, other in pairs) and not any(own > other for own, other in pairs)

    def _has_replaced(self, saved: MirroredValue, own: MirroredValue | None) -> bool:
        if own is None:
            return self._deleted_versions.get(saved.key, "") >= saved.version
        return saved.key in self.changed_here and own.version > saved.version

    def _is_ahead(self, values: Mapping[str, MirroredValue], stamp: Stamp) -> bool:
        other = self.log.stamp
        if stamp.clock_id and stamp.clock_id == other.clock_id and stamp.current_at_s > other.changed_at_s:
            return True
        highest_update = highest_missing = ""
        for key in self.changed_here.union(self._changed_elsewhere):
            if (saved := self.log.values.get(key)) is None:
                continue
            if (own := values.get(key)) is None:
                highest_missing = max(highest_missing, saved.version)
            elif own.version < saved.version:
                return False
            elif own.version > saved.version and key in self.changed_here:
                highest_update = max(highest_update, own.version)
        # Separate writes arrive in any order, so a missing key with a higher version may still be on its way.
        return highest_update > highest_missing

    def _forget(self, key: str) -> None:
        self.changed_here.discard(key)
        self._deleted_versions.pop(key, None)
        self._changed_elsewhere.pop(key, None)


def _newest_first(found: MirroredValue) -> list[str]:
    """Return the earlier versions. Each save must raise this list, so processes cannot overwrite each other forever."""
    return sorted((version for version, _ in earlier_values(found)), reverse=True)


def _add_skipped_versions(own: MirroredValue, saved: MirroredValue) -> None:
    """Fill the gaps among a key's earlier values. Older ones are left out, because a delete may have followed them."""
    if known := _newest_first(own):
        others = [(saved.version, saved.value), *earlier_values(saved)]
        restore_earlier_values(own, [each for each in others if known[-1] < each[0] < own.version])
