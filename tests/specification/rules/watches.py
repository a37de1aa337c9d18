"""The rules for a watch, which stays open while the other rules run."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from tests.specification.comparison import require
from tests.specification.machine import KEYS, prefixes, step
from tests.specification.model.keys import Operation
from tests.specification.rules.writes import WriteRules

EVENT_TIMEOUT_S = 10.0
TTL_S = 2.0


class WatchRules(WriteRules):
    def __init__(self) -> None:
        super().__init__()
        self.watch: Any = None
        self.watched_prefix = ""
        self.last_events: dict[str, Any] = {}

    def disconnect(self) -> None:
        if self.watch:
            self._close_watch()
        super().disconnect()

    @step(
        "Client.watch",
        "Watch.initial_events",
        when=lambda self: not self.watch,
        prefix=prefixes,
        snapshot=st.booleans(),
    )
    def open_watch(self, prefix: str, snapshot: bool) -> None:
        self.watch = self.succeed(self.client.watch, prefix, values=True, initial=True, snapshot=snapshot)
        events = self.succeed(self.watch.initial_events)
        expected = [
            {"kind": "put", "key": key, "value": change.value, "version": change.version}
            for key, change in self.model.exported(prefix).items()
        ]
        self.compare("initial_events", expected, sorted(events, key=lambda event: event.key))
        self.watched_prefix, self.last_events = prefix, {event.key: event for event in events}

    @step("Watch.next", when=lambda self: self.watch)
    def read_watch(self) -> None:
        self._catch_up()

    @step(when=lambda self: self.watch, expires=st.booleans())
    def watch_a_key_disappear(self, expires: bool) -> None:
        key = next(key for key in KEYS if key.startswith(self.watched_prefix))
        self.run_alone(Operation("put", key, b"1", ttl=TTL_S))
        self.settle()
        self.audit()
        self._catch_up()
        if not expires:
            self.settle()
            self.run_alone(Operation("delete", key))
        self.settle(TTL_S if expires else 0)
        self.audit()
        self._catch_up()

    @step("Watch.close", when=lambda self: self.watch)
    def close_watch(self) -> None:
        self._close_watch()

    def _close_watch(self) -> None:
        self._catch_up()
        self.succeed(self.watch.close)
        self.watch = None

    def _catch_up(self) -> None:
        """A watch may skip versions, but it delivers the latest state of every key."""
        while True:
            shown = {key: event.version for key, event in self.last_events.items() if event.kind == "put"}
            wanted = {key: change.version.text for key, change in self.model.exported(self.watched_prefix).items()}
            if shown == wanted:
                return
            event = self.succeed(self.watch.next, EVENT_TIMEOUT_S)
            require(event, "a watch missed a change", f"it shows {shown} instead of {wanted}")
            if self.is_late():
                self.settle()
                self.audit()
            self._check_event(event)
            self.last_events[event.key] = event
            self.seen[f"event {event.kind}"] += 1

    def _check_event(self, event: Any) -> None:
        """An event reports a change that was committed, and the versions of a key never go backwards."""
        require(event.key.startswith(self.watched_prefix), "a watch reported a key outside its prefix", event)
        last = self.last_events.get(event.key)
        require(last is None or last.version <= event.version, "a watch went backwards", (last, event))
        changes = [state.values[event.key] for state in self.model.states if event.key in state.values]
        possible = [change for change in changes if change.version.text in (None, event.version)]
        if event.kind == "put":
            require(any(change.value == event.value for change in possible), "a watch invented a value", event)
        elif event.kind == "expire":
            has_expired = any(change.expires_at and not change.is_live(self.model.now) for change in possible)
            require(has_expired, "a watch reported an expiry too early", event)
