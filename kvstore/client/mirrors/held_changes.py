"""Holds back the events of an atomic mirror until they add up to whole transactions. This module does no I/O.

A transaction has all its intents on a majority before any of its keys moves past one. A check that begins after an
event has arrived therefore brings all intents and outcomes of the event's transactions, and the event is then
*settled*. An event is released once it is settled, and only together with the earlier events of its key and the other
events of its transactions. See docs/design/protocol.md#atomic-mirrors.
"""

from bisect import bisect
from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from kvstore.backends.events import Event, IntentNotice
from kvstore.client.mirrors.contents import BYTES_PER_KEY


class Position(NamedTuple):
    events: int
    merges: int


class HeldChanges:
    def __init__(self) -> None:
        self._received = 0
        self._settled = 0
        self._events: dict[int, Event] = {}
        """The events that are not merged, by their sequence numbers."""
        self._intents: defaultdict[str, list[IntentNotice]] = defaultdict(list)
        self._merged: dict[str, Event] = {}
        """The last event of each key among those whose transactions are unknown."""
        self._merges = 0
        self._required: int | None = None
        """How many events complete the transactions of the merged ones, or None until a check has shown that."""
        self.released = -1
        """This many of the first events have been released. It is negative before the first release."""
        self.event_bytes = 0
        self.merged_bytes = 0
        self.intent_count = 0

    @property
    def position(self) -> Position:
        return Position(self._received, self._merges)

    @property
    def is_waiting(self) -> bool:
        return self._required is None or self.released < self._received

    def add(self, events: Iterable[Event], intents: Iterable[IntentNotice]) -> None:
        for event in events:
            self._events[self._received] = event
            self._received += 1
            self.event_bytes += _size_of(event)
        for intent in intents:
            self._intents[intent.key].append(intent)
            self.intent_count += 1

    def merge(self) -> None:
        """Treat the transactions of all held events as unknown, like those of a listing.

        The next release then has to include every event that arrives until a later check is confirmed.
        """
        for event in self._pop(list(self._events)):
            if (old := self._merged.get(event.key)) is not None and old.kind == "put":
                self.merged_bytes -= _size_of(old)
            if event.kind == "put":
                self.merged_bytes += _size_of(event)
            self._merged[event.key] = event
        self._merges += 1
        self._required = None

    def release_all(self) -> list[Event]:
        """Return the last event of each key, when the caller has other evidence of a whole state."""
        self.merge()
        return self._release([])

    def release_whole(self, began: Position) -> list[Event] | None:
        """Take note of a confirmed check that began at this position, and return the changes that may now be shown.

        Return None if the merged events are still incomplete.
        """
        self._settled = max(self._settled, began.events)
        if self._required is None and began.merges == self._merges:
            self._required = self._received
        by_key = defaultdict(list)
        for number, event in self._events.items():
            by_key[event.key].append(number)
        transactions = self._transactions(by_key)
        if None in transactions:
            self.merge()
        if self._required is None:
            return None
        blocked = self._blocked(by_key.values(), transactions.values())
        if blocked and min(blocked) < self._required:
            return None
        return self._release([number for number in self._events if number not in blocked])

    def _transactions(self, by_key: dict[str, list[int]]) -> dict[str | None, list[int]]:
        """Group events by transaction. The first event after an intent is the write itself, or has replaced it."""
        transactions = defaultdict(list)
        for key, numbers in by_key.items():
            versions = [self._events[number].version for number in numbers]
            for intent in self._intents.get(key, ()):
                if (index := bisect(versions, intent.after)) < len(numbers):
                    transactions[intent.transaction].append(numbers[index])
        return transactions

    def _blocked(self, keys: Iterable[list[int]], transactions: Iterable[list[int]]) -> set[int]:
        """Return the events that are not settled, and all that depend on them."""
        dependents = defaultdict(list)
        for chain in (*keys, *([*numbers, numbers[0]] for numbers in transactions)):
            for number, dependent in pairwise(chain):
                dependents[number].append(dependent)
        blocked = set()
        found = [number for number in self._events if number >= self._settled]
        while found:
            blocked.add(number := found.pop())
            found += dependents.pop(number, ())
        return blocked

    def _release(self, numbers: list[int]) -> list[Event]:
        last = self._merged | {event.key: event for event in self._pop(numbers)}
        self._merged = {}
        self.merged_bytes = 0
        self.released = next(iter(self._events), self._received)
        return list(last.values())

    def _pop(self, numbers: list[int]) -> list[Event]:
        """Remove events, together with the intents that they have passed."""
        events = [self._events.pop(number) for number in numbers]
        self.event_bytes -= sum(map(_size_of, events))
        for key, version in {event.key: event.version for event in events if event.key in self._intents}.items():
            intents = self._intents.pop(key)
            if remaining := [intent for intent in intents if intent.after >= version]:
                self._intents[key] = remaining
            self.intent_count -= len(intents) - len(remaining)
        return events


def _size_of(event: Event) -> int:
    return BYTES_PER_KEY + len(event.key) + len(event.value or b"")
