"""A node that is cut off from the others, and what becomes of its weak writes when it is reconnected."""

from dataclasses import replace
from typing import Any, NamedTuple

from tests.specification.model.keys import Operation
from tests.specification.model.listings import Listings
from tests.specification.model.state import Commit, Event, Refused, Undecided


class WaitingChange(NamedTuple):
    operation: Operation
    deadline: float | None
    """The time at which the request's own TTL runs out."""


class Site:
    def __init__(self, majority: Listings) -> None:
        self._majority = majority
        self._replica = _fork(majority)
        self._replica.versions = majority.versions
        self._replica.written_at = {}
        self._written: dict[str, Any] = {}
        self._overwritten: dict[str, list[Any]] = {}
        self.outbox: list[WaitingChange] = []

    @property
    def has_writes(self) -> bool:
        return bool(self._written or self.outbox)

    @property
    def replica(self) -> Listings:
        """The node's own copy, which lacks the waiting changes."""
        self._replica.now, self._replica.caller = self._majority.now, self._majority.caller
        return self._replica

    def deadlines(self) -> set[float]:
        return self._replica.deadlines() | {each.deadline for each in self.outbox if each.deadline}

    def estimate(self) -> Listings:
        """Return the node's copy with the waiting changes, which weak reads and listings show."""
        estimate = _fork(self.replica)
        caller, estimate.caller = estimate.caller, None
        _deliver(self.outbox, estimate)
        estimate.caller = caller
        return estimate

    def is_waiting(self, key: str) -> bool:
        return any(each.operation.key == key for each in self.outbox)

    def write(self, operation: Operation, level: str) -> Any:
        """Run a weak put or delete. A delete cancels the key's waiting changes."""
        (result,) = self.replica.transact([operation], level)
        if operation.kind == "delete":
            self.outbox = [each for each in self.outbox if each.operation.key != operation.key]
        if (earlier := self._written.get(operation.key)) is not None and earlier.value is not None:
            self._overwritten.setdefault(operation.key, []).append(earlier)
        self._written[operation.key] = self._replica.state.values.get(operation.key)
        return result

    def change(self, operation: Operation, level: str) -> Any:
        """Take a weak increment or append. If it has a TTL, the key must be absent here."""
        (result,) = self.estimate().transact([operation], level)
        self.outbox.append(WaitingChange(operation, operation.ttl and self._majority.now + operation.ttl))
        return result

    def reconnect(self) -> int:
        """Merge the writes, and then deliver the changes. Return how many changes are dropped.

        The later write wins. A touch changes no value, so it does not count.
        """
        majority = self._majority
        for key, change in self._written.items():
            if majority.written_at.get(key, 0) > self._replica.written_at[key]:
                continue
            if change is None or not change.is_live(majority.now):
                majority.transact([Operation("delete", key)])
                if change is not None and change.value is not None:  # A watch may still report the expired value.
                    events = [Event(kind, change, majority.now) for kind in ("put", "expire")]
                    majority.events[key] = [*majority.events.get(key, ()), *events]
            else:
                is_touched = (
                    key in majority.state.values and majority.state.values[key].commit.time > change.commit.time
                )
                # A watch may report an overwritten value too, if that reaches a majority first.
                events = [Event("put", each, majority.now) for each in self._overwritten.get(key, ())]
                majority.events[key] = [*majority.events.get(key, ()), *events]
                version = majority.new_version(key) if is_touched else change.version
                majority.commit(
                    {key: replace(change, version=version, commit=Commit(len(majority.states), majority.now))}
                )
        return _deliver(self.outbox, majority)


def _deliver(outbox: list[WaitingChange], model: Listings) -> int:
    """Apply each change to whatever value its key has by now, and return how many are too late or do not fit."""
    dropped = 0
    before = {each.operation.key: model.current(each.operation.key) for each in outbox}
    for operation, deadline in outbox:
        if deadline and deadline <= model.now:
            if before[operation.key] is None:
                dropped += 1
                continue
            if model.written_at.get(operation.key, 0) >= deadline:
                raise Undecided("the key may be a later one, or may have outlived the TTL of the change")
        try:
            model.transact([replace(operation, ttl=deadline and max(deadline - model.now, 0.001))])
        except Refused:
            dropped += 1
    return dropped


def _fork(model: Listings) -> Listings:
    fork = Listings(model.now)
    fork.states, fork.tokens, fork.caller = [model.state], model.tokens, model.caller
    fork.events = {key: events[-1:] for key, events in model.events.items()}
    fork.written_at = dict(model.written_at)
    return fork
