"""Looks up a few keys on the event loop itself, for as long as such lookups turn out to be fast.

If the operating system has cached the database's pages, a lookup takes some 20 microseconds per key. Handing a small
lookup to a thread costs more than that, and splits the request's work over several iterations of the event loop.

A lookup that has to wait for the disk blocks the whole node, however. The reader therefore times every lookup, and
declines further ones for a while after slow ones. The caller then uses a thread (reader.py).
"""

import sqlite3
from collections.abc import Callable, Sequence
from pathlib import Path
from time import monotonic

from kvstore.storage.engine import INLINE_KEYS_MAX
from kvstore.storage.io_errors import log_failed_read
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.errors import is_corruption
from kvstore.storage.sqlite.pragmas import connect
from kvstore.storage.sqlite.reading.read_connection import read_only_uri
from kvstore.storage.sqlite.rows import state_of

EXPECTED_S_PER_KEY = 0.000_05
"""The time that a lookup may take per key without counting as slow. It is less than one random read from an SSD."""
DELAY_SHARE_MAX = 0.1
"""The largest fraction of its time that the event loop may lose to slow lookups in the long run."""
DELAY_BURST_S = 0.02
"""The delay that is tolerated at once. A lookup also looks slow if the process merely had to wait for a CPU."""
PAUSE_S_MAX = 60.0
"""The longest time for which lookups are declined, for example after the process was suspended during one."""
CACHE_BYTES = 256 * 1024
"""The size of the connection's page cache. SQLite discards that cache after every commit, so it can be small."""

_SELECTS = {size: schema.select_records(size) for size in range(1, INLINE_KEYS_MAX + 1)}
_UNKNOWN_KEY = ReplicaState()


class InlineReader:
    """A read-only connection to a node's database whose queries block the calling thread."""

    def __init__(self, database: Path, now_s: Callable[[], float] = monotonic) -> None:
        """Connect and apply the read settings. Raises DataDirectoryUnusable or sqlite3.Error."""
        self._database = database
        self._now_s = now_s
        self._paused_until_s = float("-inf")
        settings = (*schema.READER_SETTINGS, schema.cache_setting(CACHE_BYTES), schema.NO_BUSY_WAIT)
        self._connection = connect(read_only_uri(database), settings, uri=True, check_same_thread=False)

    def load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState] | None:
        """Return the stored state of each key, or None if the caller must use a thread to read them.

        The result is None for too many keys, after slow lookups, and after any error or sign of corruption. The lookup
        in the thread then finds out which keys are affected.
        """
        started_s = self._now_s()
        if len(keys) not in _SELECTS or started_s < self._paused_until_s:
            return None
        try:
            rows = self._connection.execute(_SELECTS[len(keys)], keys).fetchall()
        except sqlite3.Error as error:
            if is_corruption(error):
                log_failed_read(self._database, error)
            return None
        finally:
            self._note_duration(started_s, len(keys))
        states = dict.fromkeys(keys, _UNKNOWN_KEY)
        for row in rows:
            state = state_of(row)
            if type(state) is not ReplicaState or states.get(row[0]) is not _UNKNOWN_KEY:
                return None  # The row is corrupt, or the index returned the row of another key.
            states[row[0]] = state
        return states

    def _note_duration(self, started_s: float, keys: int) -> None:
        """Postpone further lookups in proportion to the delay that this one caused. This is a token bucket."""
        now_s = self._now_s()
        delay_s = now_s - started_s - keys * EXPECTED_S_PER_KEY
        if delay_s > 0:
            earliest_s = max(self._paused_until_s, started_s - DELAY_BURST_S / DELAY_SHARE_MAX)
            self._paused_until_s = min(earliest_s + delay_s / DELAY_SHARE_MAX, now_s + PAUSE_S_MAX)

    def close(self) -> None:
        """Close the connection. Safe to call twice."""
        self._connection.close()
