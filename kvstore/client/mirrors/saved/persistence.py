"""Keeps a mirror's state where a later process finds it: in the log that workers share, and in the cache file."""

import logging
from collections.abc import Collection
from math import inf

from kvstore.client.mirrors.contents import MirroredValue
from kvstore.client.mirrors.forks import GUARD
from kvstore.client.mirrors.saved.cache_file import CacheFile, CacheLocation
from kvstore.client.mirrors.saved.cache_writer import CacheWriter
from kvstore.client.mirrors.saved.saved_state import Deletions
from kvstore.client.mirrors.saved.shared_state import SharedState
from kvstore.client.mirrors.saved.state_log import Stamp, clock_id
from kvstore.client.mirrors.state import MirrorState
from kvstore.process.redaction import redact_key
from kvstore.scheduling import timers

SHARE_AFTER_S = 0.01
"""Changes that nobody reads are collected for this long before they go to the shared log."""
log = logging.getLogger("kvstore.client")


class Persistence:
    def __init__(self, mirror: MirrorState, location: CacheLocation | None) -> None:
        self._mirror = mirror
        self._location = location
        self.cache = location and CacheWriter(CacheFile(location, mirror.settings, {}, mirror.now_s))
        self._shared: SharedState | None = None
        """It is created before the first fork."""
        self._changed_at_s = -inf
        self._is_sharing_scheduled = False

    def stamped_values(self) -> tuple[dict[str, MirroredValue], Stamp]:
        mirror = self._mirror
        return mirror.values, Stamp(mirror.settings.is_atomic, clock_id(), mirror.current_at_s, self._changed_at_s)

    def note_changes(self, keys: Collection[str], deletions: Deletions = ()) -> None:
        """Save changes soon. The caller holds GUARD, and runs on the mirror's event loop."""
        self._changed_at_s = self._mirror.now_s()
        if (cache := self.cache) is not None:
            cache.save_soon(keys, deletions)
        if (shared := self._shared) is not None:
            shared.note_changes(keys, deletions)
            self._mirror.note_unshared_changes()
            if not self._is_sharing_scheduled:
                self._is_sharing_scheduled = True
                timers.call_later(SHARE_AFTER_S, self._share_until_done)

    def note_check(self) -> None:
        """Compare the mirror with the saved states, because a check can prove that it is newer."""
        if (cache := self.cache) is not None:
            cache.save_soon()
        self._is_sharing_scheduled = False  # The timer may belong to an earlier event loop.
        self.share()

    def share(self) -> None:
        def save() -> None:
            if (shared := self._shared) is None or shared.save(*self.stamped_values()):
                self._mirror.note_shared()

        GUARD.call(save, may_wait=True)

    def _share_until_done(self) -> None:
        if self._mirror.has_unshared_changes:
            self.share()
        if self._mirror.has_unshared_changes and self._is_sharing_scheduled:
            timers.call_later(SHARE_AFTER_S, self._share_until_done)
        else:
            self._is_sharing_scheduled = False

    def prepare_for_fork(self) -> None:
        if (shared := self._shared) is None or not shared.is_open:
            try:
                self._shared = SharedState(*self.stamped_values(), self._mirror.now_s)
            except OSError as error:
                log.warning(
                    "Cannot share the mirror of %s between workers: %s", redact_key(self._mirror.settings.prefix), error
                )

    def newest_after_fork(self) -> dict[str, MirroredValue]:
        """Return the newest of the inherited state and the saved ones, which the mirror must then show."""
        mirror = self._mirror
        values = mirror.values
        if (shared := self._shared) is not None:
            values, self._changed_at_s = shared.newest(*self.stamped_values())
        if self._location is not None:  # The parent's thread may have been using its objects during the fork.
            file = CacheFile(self._location, mirror.settings, values, mirror.now_s)
            self.cache = CacheWriter(file)
            if (saved := file.load_if_newer(values, self.stamped_values()[1])) is not None:
                if shared is not None:
                    shared.note_changes(values.keys() | saved.keys())
                    self._mirror.note_unshared_changes()
                values, self._changed_at_s = saved, mirror.now_s()
        return values

    def close(self) -> None:
        """Release the shared log, and the cache file's thread once its last save has finished."""
        self._shared = self.cache = self._location = None
