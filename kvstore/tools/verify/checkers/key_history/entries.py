"""Compares the entries that a read of a key's history returned with the changes of that key."""

from collections.abc import Iterator
from itertools import pairwise

from kvstore.tools.verify.checkers.key_history.changes import Change, ChangeLog, Entry, Problem, end_of, entries_of
from kvstore.tools.verify.describe import describe_value
from kvstore.tools.verify.history import Operation, Outcome


def entry_problems(log: ChangeLog, read: Operation) -> Iterator[Problem]:
    """Yield a problem for each entry that is out of order, should not be there, or is missing."""
    entries = entries_of(read)
    for newer, older in pairwise(entries):
        if newer.version <= older.version or newer.time_ms < older.time_ms:
            yield f"The entries {newer.version:x} and {older.version:x} are repeated or out of order.", []
    limits = log.limits(read.key, read.invoked, end_of(read))
    if 0 not in limits and len(entries) > max(limits):
        yield f"The history has {len(entries)} entries, but its policy keeps only {max(limits)}.", []
    yield from _surplus(log, read, entries)
    yield from _missing(log, read, entries)


def time_problems(log: ChangeLog, read: Operation) -> Iterator[Problem]:
    """Yield a problem for each entry whose time differs from that of another entry of the same transaction."""
    for entry in entries_of(read):
        change = log.find(read.key, entry.value, entry.version)
        if change is not None and log.is_original(change, entry, read) and entry.time_ms != change.time_ms:
            yield f"The entries of one change have the times {change.time_ms} and {entry.time_ms}.", [change]


def _surplus(log: ChangeLog, read: Operation, entries: list[Entry]) -> Iterator[Problem]:
    key = read.key
    erasures = [erasure for erasure in log.erasures[key] if erasure.outcome is Outcome.OK]
    erased_until = max((erasure.invoked for erasure in erasures if end_of(erasure) < read.invoked), default=-1)
    for entry, older in zip(entries, [*entries[1:], None], strict=False):
        change = log.find(key, entry.value, entry.version)
        described = f"The entry {entry.version:x} with the value {describe_value(entry.value)}"
        if change is None:
            if entry.value is not None or not log.has_unknown_delete(key):
                yield f"{described} belongs to no change, or to one that was rejected.", []
        elif entry.value is not None and change.operation.invoked > end_of(read):
            yield f"{described} belongs to a change that began only after the read.", [change]
        elif change.versions[key] != entry.version:
            yield f"{described} belongs to a change with the version {change.versions[key]:x}.", [change]
        elif older is not None and change.applied_by < erased_until:  # The oldest entry may be the value that stayed.
            yield f"{described} and an older one are still there after an erasure.", [change]
        elif older and entry.value is older.value is None and 0 not in log.limits(key, _first(log, key), end_of(read)):
            yield f"The entry {entry.version:x} records the deletion of a key that did not exist.", [change]


def _first(log: ChangeLog, key: str) -> int:
    return log.by_key[key][0].operation.invoked


def _missing(log: ChangeLog, read: Operation, entries: list[Entry]) -> Iterator[Problem]:
    key = read.key
    versions = {entry.version for entry in entries}
    absent = [change for change in log.by_key[key] if change.versions.get(key) not in versions]
    # Changes that run during the read can push older entries out without appearing themselves.
    running = sum(change.applied_by > read.invoked and change.operation.invoked < end_of(read) for change in absent)
    for change in absent:
        if change.applied_by > read.invoked or not log.is_recorded(change, key):
            continue
        previous = next((entry for entry in entries if _precedes(entry, change, key)), None)
        if change.values[key] is None:
            is_missing = previous is not None and _found_a_value(log, change, key, previous)
        else:
            may_be_trimmed = len(entries) + running >= log.lowest_limit_since(change, key, read)
            is_missing = previous is not None or not (may_be_trimmed or log.may_be_erased(change, key, read))
        if is_missing:
            proof = "was acknowledged" if change.operation.outcome is Outcome.OK else "has appeared in a history"
            yield f"The change to {describe_value(change.values[key])} has no entry, although it {proof}.", [change]


def _found_a_value(log: ChangeLog, delete: Change, key: str, previous: Entry) -> bool:
    """Return True if the key certainly existed before a delete, going by the entry that precedes it."""
    unrecorded = (change for change in log.by_key[key] if not log.is_recorded(change, key))
    if previous.value is None or (version := delete.versions.get(key)) is None:
        return False
    return not any(previous.version < change.versions.get(key, version) <= version for change in unrecorded)


def _precedes(entry: Entry, change: Change, key: str) -> bool:
    """Return True if the entry is certainly older than the change."""
    if key in change.versions:
        return entry.version < change.versions[key]
    return change.time_ms is not None and entry.time_ms < change.time_ms
