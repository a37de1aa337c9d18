"""What a watch must deliver, and what it may deliver, as "Guarantees" in docs/guides/watch.md describes it."""

from collections import defaultdict
from typing import Any

from tests.specification.model.state import Event, Timeline, require_allowed

CLOSE_S = 0.005
"""Writes of a key that are closer than this overlap."""
EXPIRY_S = 1.0
"""An expiry is reported within this time, unless a write replaces the value first."""
LOGGED_VALUE_BYTES_MAX = 4_096
"""A watch may skip a larger value, because the store reads it from the key instead of the log."""


class Subscription:
    """The position of one watch in the events of each key."""

    def __init__(self, model: Timeline, prefix: str, *, is_exact: bool, has_values: bool, is_initial: bool) -> None:
        require_allowed(model.may("read", prefix) if is_exact else model.may_any("read", prefix))
        self._model, self._caller = model, model.caller
        self._prefix, self._is_exact, self._has_values = prefix, is_exact, has_values
        self._read: dict[str, int] = defaultdict(int)
        """How many events of each key the watch has delivered or skipped."""
        for key, events in model.events.items():
            self._read[key] = len(events) - bool(is_initial and model.current(key))
        self._may_have_read: dict[str, int] = {}
        """A higher count, if the last event also fits a later change whose version is unknown."""
        self._reported: set[str] = set()
        self.has_reconnected = False
        """Such a watch may skip any event but the last of a key, and repeat the last."""
        self.takes_snapshots = False
        self._read_before_listing: dict[str, int] = {}
        """The earlier count of each key whose last event was a delete with the version of the value before it.

        A listing has found that key missing. Unless it was a snapshot, the stream can still bring the later puts.
        """

    def covers(self, key: str) -> bool:
        model = self._model
        caller, model.caller = model.caller, self._caller
        is_readable = model.may("read", key)
        model.caller = caller
        return is_readable and (key == self._prefix if self._is_exact else key.startswith(self._prefix))

    def owed(self) -> list[Event]:
        """Return the latest event of each key whose state the watch has yet to deliver."""
        owed = []
        for key, events in self._model.events.items():
            if self.covers(key) and (read := max(self._read[key], self._may_have_read.get(key, 0))) < len(events):
                was_absent = not read or events[read - 1].kind != "put"
                skips_all = was_absent and all(self._may_skip(events, index) for index in range(read, len(events) - 1))
                if events[-1].kind == "put" or not skips_all:
                    owed.append(events[-1])
        return owed

    def deliver(self, key: str, kind: str, version: str, value: Any) -> str | None:
        """Advance past a delivered event. Return what is wrong with it, or None."""
        if not self.covers(key):
            return "reported a key that it does not cover"
        events, read = self._model.events.get(key, []), self._read[key]
        matches = [index for index in range(len(events)) if self._matches(events, index, kind, version, value)]
        read_before_listing = self._read_before_listing.pop(key, read)
        if kind == "delete" and read and events[read - 1].change.version.text == version and not self.takes_snapshots:
            self._read_before_listing[key] = read
        if kind == "put":  # A change whose version is unknown cannot have the version of another one.
            matches = [index for index in matches if events[index].change.version.text == version] or matches
            if self.has_reconnected and matches and read_before_listing <= matches[-1] < read:
                read = read_before_listing
        ahead = [index for index in matches if index >= read]
        was_absent, is_first = not read or events[read - 1].kind != "put", key not in self._reported
        self._reported.add(key)
        reachable = [index for index in ahead if all(self._may_skip(events, each) for each in range(read, index))]
        if reachable:
            self._may_have_read[key] = reachable[-1] + 1
        if kind == "delete" and (was_absent or (events[-1].kind != "put" and not ahead)):
            return None  # A delete of an absent key is a write, although it changes nothing.
        if reachable:
            self._read[key] = reachable[0] + 1
            return None
        if read - 1 in matches:  # A store may remove a value long after it has expired.
            return None if self.has_reconnected or (is_first and was_absent) else "repeated an event"
        return "skipped an event" if ahead else "went backwards" if matches else f"invented a {kind} event"

    def _matches(self, events: list[Event], index: int, kind: str, version: str, value: Any) -> bool:
        event = events[index]
        if kind == "put":
            has_value = value == (event.change.value if self._has_values else None)
            return event.kind == "put" and has_value and event.change.version.text in (None, version)
        if event.kind == "put" or value is not None:
            return False
        if event.kind == kind and event.change.version.text in (None, version):
            return True
        # A watch that finds a key missing reports a delete with the version of the value that it knew.
        return self.has_reconnected and kind == "delete"

    def _may_skip(self, events: list[Event], index: int) -> bool:
        event = events[index]
        if index == len(events) - 1:
            return False
        until_next_s = events[index + 1].time - event.time
        if event.kind != "put" and index and events[index - 1].kind == "put" and self._may_skip(events, index - 1):
            return True
        if self.has_reconnected or until_next_s < (EXPIRY_S if event.kind == "expire" else CLOSE_S):
            return True
        return self._has_values and event.kind == "put" and len(event.change.value) > LOGGED_VALUE_BYTES_MAX
