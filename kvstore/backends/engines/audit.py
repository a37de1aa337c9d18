"""Checks the result of a comparison against a full listing, once, when the reconnection is long over."""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import replace

from kvstore.api.failures.outages import OUTAGES
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.reads import PageScanner
from kvstore.backends.events import Event
from kvstore.backends.list_cursor import ListCursor
from kvstore.backends.scheduling import timers
from kvstore.cluster.model.consistency import Level

DELAY_S = 60.0, 600.0
"""An audit starts at a random time in this interval, so that the mirrors of an application do not list together."""
LAG_S = 5.0
"""How long the stream may take to report a deletion or an expiry that the listing has shown."""


class Audit:
    def __init__(self, call: EngineCall, prefix: bytes, revision: int, copy: dict[bytes, tuple[int, bytes]]) -> None:
        """`copy` has the revision and the value of each key that the mirror had at `revision`."""
        self._call = call
        self._prefix = prefix.decode()
        self._revision = revision
        self._unchecked = copy
        self.has_found_difference = False

    def note_events(self, events: Iterable[Event]) -> None:
        for event in events:
            if event.kind != "put":
                self._unchecked.pop(event.key.encode(), None)

    async def run(self) -> None:
        await timers.sleep(random.uniform(*DELAY_S))
        after = None
        while True:
            scanner = PageScanner(replace(self._call), Level.STRONG, ListCursor(self._prefix, after))
            try:
                page = await scanner.page(LIST_LIMIT_MAX, with_values=True)
            except OUTAGES:
                await timers.sleep(LAG_S)
                continue
            for entry in page.entries:
                revision = int(entry.version, 16)
                known = self._unchecked.pop(entry.key.encode(), None)
                if revision <= self._revision and known != (revision, entry.value):
                    self._unchecked[entry.key.encode()] = revision, b""
            if (after := page.next) is None:
                break
        await timers.sleep(LAG_S)
        self.has_found_difference = bool(self._unchecked)
        self._unchecked = {}
