"""Checks and records the version of the key layout (layout.py) that an engine's data uses.

A store without the version key has version 1.
"""

from contextlib import suppress

import msgspec

from kvstore.backends.engines import layout
from kvstore.backends.engines.engine import Engine, Write
from kvstore.errors import KvstoreError, NotAllowed, Unsupported
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers

VERSION = 1
"""The only layout version that this release reads and writes."""
RECHECK_S = 60.0
"""A running client reads the version again after this time, in case a newer release has migrated the store."""


class _StoredVersion(msgspec.Struct):
    version: int


class LayoutVersion:
    """Checks that an engine's key layout is one that this release supports, and caches the result for RECHECK_S."""

    def __init__(self) -> None:
        self._valid_until_s = 0.0
        self._is_missing = False

    @property
    def needs_check(self) -> bool:
        """True if the layout version has never been checked, or the last check is too old."""
        return monotonic() >= self._valid_until_s

    async def check(self, engine: Engine) -> None:
        """Raise Unsupported if the store has a layout that this release does not know."""
        # A user who may not read the version key can still use the keys that it has permissions for.
        with suppress(NotAllowed):
            cells = (await engine.read([layout.FORMAT], is_strong=False)).cells  # This works without a quorum.
            self._is_missing = not cells
            if cells and (version := layout.decode(cells[0], _StoredVersion).version) != VERSION:
                raise Unsupported(
                    f"Unsupported key layout: this store has layout version {version} (see {layout.FORMAT.decode()}), "
                    f"but this release of kvstore supports only version {VERSION}. Nothing was done. Upgrade kvstore.",
                    feature="layout-version",
                )
        self._valid_until_s = monotonic() + RECHECK_S

    async def record(self, engine: Engine, timeout_s: float) -> None:
        """Store the version of the key layout in the engine, if it is not stored yet.

        This method is called only after a successful write, so read-only clients never write. A failure is ignored,
        because a missing version means version 1, and the client tries again after its next check.
        """
        if not self._is_missing:
            return
        self._is_missing = False
        write = Write(layout.FORMAT, msgspec.json.encode(_StoredVersion(VERSION)))
        with suppress(KvstoreError, TimeoutError):
            async with timers.timeout(timeout_s):
                await engine.commit({layout.FORMAT: 0}, [write])
