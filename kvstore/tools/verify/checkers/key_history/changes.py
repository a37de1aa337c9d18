"""What the responses of a run reveal about each change of a key, and about the policies that applied to it.

A position is the index of an event in the run's history, so positions give the real-time order.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome, version_number


class Entry(NamedTuple):
    version: int
    time_ms: int
    value: str | None


@dataclass(eq=False)
class Change:
    """A write or a transaction that may have been applied."""

    operation: Operation
    values: dict[str, str | None]
    applied_by: float = inf
    """The first position at which the change was acknowledged or seen in an entry."""
    versions: dict[str, int] = field(default_factory=dict)
    """The known versions that the change gave its keys."""
    effective_keys: set[str] = field(default_factory=set)
    """The keys that it certainly changed if it was applied. A delete counts only if it was seen in an entry."""
    time_ms: int | None = None


Problem = tuple[str, list[Change]]
"""A message, and the changes that demonstrate the violation."""


class _PolicySpan(NamedTuple):
    """The positions between which a policy may have been in force."""

    start: float
    end: float
    keep_versions: int


class ChangeLog:
    """The changes, erasures and policies of a run."""

    def __init__(self, history: History) -> None:
        self.by_key: defaultdict[str, list[Change]] = defaultdict(list)
        self.erasures = defaultdict(list, history.by_key(OperationKind.ERASE))
        self._spans = {prefix: _spans(calls) for prefix, calls in history.by_key(OperationKind.POLICY).items()}
        for operation in history.of_kinds(OperationKind.CHANGE):
            if operation.may_have_applied:
                self._add(operation)
        for read in history.of_kinds(OperationKind.ENTRIES):
            if read.outcome is Outcome.OK:
                self._learn_from(read)

    def _add(self, operation: Operation) -> None:
        change = Change(operation, operation.argument)
        change.effective_keys = {key for key, value in change.values.items() if value is not None}
        if operation.outcome is Outcome.OK:
            change.applied_by = end_of(operation)
            versions = {key: version_number(operation.result.get(key)) for key in change.values}
            change.versions = {key: version for key, version in versions.items() if version}
        for key in change.values:
            self.by_key[key].append(change)

    def _learn_from(self, read: Operation) -> None:
        for entry in entries_of(read):
            if (change := self.find(read.key, entry.value, entry.version)) is not None:
                change.applied_by = min(change.applied_by, end_of(read))
                change.versions.setdefault(read.key, entry.version)
                change.effective_keys.add(read.key)
                if change.time_ms is None and self.is_original(change, entry, read):
                    change.time_ms = entry.time_ms

    def find(self, key: str, value: str | None, version: int = 0) -> Change | None:
        """Return the change that wrote the value, or the acknowledged delete with this version."""
        writers = (change for change in self.by_key.get(key, ()) if change.values[key] == value)
        return next((change for change in writers if value is not None or change.versions.get(key) == version), None)

    def has_unknown_delete(self, key: str) -> bool:
        """Return True if the key may have been deleted with a version that is not known."""
        return any(change.values[key] is None and change.operation.is_open for change in self.by_key.get(key, ()))

    def limits(self, key: str, start: float, end: float) -> set[int]:
        """Return each `keep_versions` that may have applied to the key between two positions. 0 means no history."""
        prefix = max(filter(key.startswith, self._spans), key=len, default=None)
        spans = _spans([]) if prefix is None else self._spans[prefix]
        return {span.keep_versions for span in spans if span.start <= end and start <= span.end}

    def lowest_limit_since(self, change: Change, key: str, read: Operation) -> int:
        """Return the lowest limit that may have applied to the change's entry. A running write may use an old one."""
        running = (other for other in self.by_key[key] if other.applied_by >= change.operation.invoked)
        since = min((other.operation.invoked for other in running), default=change.operation.invoked)
        return min(self.limits(key, since, end_of(read)) - {0} or {0})

    def is_recorded(self, change: Change, key: str) -> bool:
        """Return True if history was certainly on for the key while the change ran."""
        return 0 not in self.limits(key, change.operation.invoked, change.applied_by)

    def may_be_erased(self, change: Change, key: str, read: Operation) -> bool:
        return any(
            erasure.may_have_applied and erasure.invoked < end_of(read) and end_of(erasure) > change.operation.invoked
            for erasure in self.erasures[key]
        )

    def is_original(self, change: Change, entry: Entry, read: Operation) -> bool:
        """Return True unless the entry may have been made later, from a current value that had no entry."""
        is_oldest = entry.version == version_number(read.result[-1][0])
        return self.is_recorded(change, read.key) and not (is_oldest and self.may_be_erased(change, read.key, read))


def entries_of(read: Operation) -> list[Entry]:
    """Return the entries in a response, newest first."""
    return [Entry(version_number(version) or 0, time_ms, value) for version, time_ms, value in read.result]


def end_of(operation: Operation) -> float:
    return inf if operation.completed is None else operation.completed


def _spans(calls: list[Operation]) -> list[_PolicySpan]:
    """Return the spans of a prefix's policies. Each ends when a later policy has been acknowledged."""

    def replaced_at(position: float) -> float:
        later = (call for call in calls if call.outcome is Outcome.OK and call.invoked > position)
        return min(map(end_of, later), default=inf)

    applied = (call for call in calls if call.may_have_applied)
    spans = [_PolicySpan(call.invoked, replaced_at(end_of(call)), call.argument) for call in applied]
    return [_PolicySpan(-inf, replaced_at(-inf), 0), *spans]
