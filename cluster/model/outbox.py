"""Weak increments, appends and patches, which wait in a node's outbox (cluster/outbox) for their delivery.

WaitingChange, Base and RetiredRuns are stored formats.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from msgspec import Struct, msgpack
from msgspec.structs import astuple, replace

from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, Evaluated, PatchAction, evaluate
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.record import Record

RETIRED_RUNS_KEY = REGISTER_PREFIX + b"outbox-retired"
RETIRED_RUNS_MAX = 100
"""The record of this many runs fits the 4 KiB that a full disk still accepts."""
WINDOW_SLACK_MS = 1_000
"""By how much a delivery and the nodes' clocks can shift the time at which a key seems to have been created."""
CANCELLED_MS = 1
"""The expiry time that marks a change as cancelled. No request has it, because it is in 1970."""


class OutboxFull(Struct, frozen=True):
    """Reports that a change was rejected because the node's outbox has no space for it."""


class WaitingChange(Struct, frozen=True, array_like=True, gc=False):
    """One append or patch, or the sum of some increments, that a node has acknowledged."""

    number: int
    """The position of the change in its node's outbox."""
    run: int
    """The random id of the process that took the change. A copy of a data directory therefore reuses no position."""
    key: bytes
    action: AddAction | AppendAction | PatchAction
    created_ms: int
    expires_at_ms: int = 0
    """The time at which the request's TTL runs out, or 0. The key gets this expiry time if the change creates it."""
    ends_with_key: bool = False
    """True if the key had or would have got that expiry time. The change is then not meant for a later value."""
    requests: int = 1
    ttl_ms: int = 0
    """The request's TTL. A stored change can lack this field and the following ones."""
    version: int = NONE
    """The provisional version, a ballot of the change's node. It rises with `number`, and no record ever has it."""
    value_bytes: int = 0
    """The size of the key's value with this change, as far as the node knew."""

    def encode(self) -> bytes:
        is_patch = type(self.action) is PatchAction
        return msgpack.encode(_StoredChange(*astuple(self.cancelled()), self) if is_patch else self)  # type: ignore[call-arg]

    @staticmethod
    def decode(stored: bytes) -> WaitingChange:
        *fields, patch = astuple(msgpack.decode(stored, type=_StoredChange))
        return patch or WaitingChange(*fields)

    @property
    def taken_ms(self) -> int:
        """The time of the provisional version, which does not go back with the node's clock."""
        return unix_ms_of(self.version) if self.version else self.created_ms

    @property
    def is_cancelled(self) -> bool:
        return self.expires_at_ms == CANCELLED_MS

    def cancelled(self) -> WaitingChange:
        """Return a placeholder for the change. It is an expired increment by 0, so no release gives it an effect."""
        return replace(self, action=AddAction("0"), expires_at_ms=CANCELLED_MS, ends_with_key=True, value_bytes=0)

    def is_overdue(self, now_ms: int) -> bool:
        return 0 < self.expires_at_ms <= now_ms

    def is_too_late(self, record: Record | None, now_ms: int) -> bool:
        """Return True if the change's TTL has run out, and the key has not outlived it. `record` is unexpired()."""
        if not self.is_overdue(now_ms):
            return False
        if record is None or record.value is None or self.is_cancelled:
            return True
        return self.ends_with_key and record.created_ms >= self.expires_at_ms

    def operation(self, now_ms: int) -> AtomicOperation:
        ttl_ms = self.expires_at_ms and max(self.expires_at_ms - now_ms, 1)
        return AtomicOperation(self.action, ttl_ms=ttl_ms, now_ms=now_ms)


class _StoredChange(WaitingChange, frozen=True, gc=False):
    """A patch is stored behind a placeholder, because 0.7.0 cannot start with an unknown action, and drops that."""

    patch: WaitingChange | None = None


class Base(Struct, frozen=True, array_like=True, gc=False):
    """A record of a key that includes all delivered changes of the outbox, and none of the waiting ones."""

    key: bytes
    record: Record | None
    is_in_doubt: bool
    """True while some waiting changes may have been applied. A newer record may then include them or not."""
    is_estimate: bool = False
    """True if the record has the version of a delivery, but may lack what other nodes have appended before that."""

    def or_newer(self, current: Record | None) -> Record | None:
        """Return the record that a replica has now, if the waiting changes can be added to it, and else this one."""
        if current is None or (self.record is not None and current.version < self.record.version):
            return self.record
        return self.record if self.is_in_doubt and current.root_version != current.version else current


class RetiredRun(Struct, frozen=True, array_like=True, gc=False):
    last_number: int
    """The highest value of the run's markers."""
    before_ms: int
    """A time after the run's deliveries. When the run was retired, no member had a change from before that time."""


class RetiredRuns(Struct, frozen=True, array_like=True):
    """Stands in for the deleted markers of ended processes, if an old copy of a data directory comes back."""

    runs: dict[int, RetiredRun] = {}
    before_ms: int = 0
    """The latest `before_ms` of the runs that were evicted to make room for others."""

    @classmethod
    def decode(cls, value: bytes | None) -> RetiredRuns:
        return msgpack.decode(value, type=cls) if value else cls()

    def encode(self) -> bytes:
        return msgpack.encode(self)

    def covers(self, change: WaitingChange) -> bool:
        """Return True if a change that has no marker has left its node's outbox before."""
        run = self.runs.get(change.run)
        return (run is not None and change.number <= run.last_number) or change.taken_ms < self.before_ms

    def including(self, run: int, retired: RetiredRun) -> RetiredRuns:
        known = self.runs.get(run, retired)  # An interrupted sweep may have deleted some of the markers.
        merged = RetiredRun(max(known.last_number, retired.last_number), max(known.before_ms, retired.before_ms))
        runs = self.runs | {run: merged}
        if len(runs) <= RETIRED_RUNS_MAX:
            return RetiredRuns(runs, self.before_ms)
        evicted = runs.pop(min(runs, key=lambda each: runs[each].before_ms))
        return RetiredRuns(runs, max(self.before_ms, evicted.before_ms))


def unexpired(record: Record | None, now_ms: int) -> Record | None:
    return record.as_tombstone() if record is not None and record.is_expired(now_ms) else record


def expiry_of(
    request: AtomicOperation, start: Record | None, estimate: Record | None, last: WaitingChange | None, now_ms: int
) -> tuple[int, bool]:
    """Return the fields `expires_at_ms` and `ends_with_key` of a new change.

    A TTL counts from the request. But if the key's own TTL is at least as long, as in the window of a rate limit, the
    change ends no later than the key. `start` is the key's record without the waiting changes, `estimate` includes
    them, and `last` is the latest of them. A patch ends with the key, which it would otherwise recreate as a fragment.
    """
    if type(request.action) is PatchAction and estimate is not None and estimate.expires_at_ms:
        return estimate.expires_at_ms, True
    if not request.ttl_ms:
        return 0, False
    own_ms = now_ms + request.ttl_ms
    if estimate is None or estimate.value is None:
        return own_ms, True
    is_like_last = last is not None and last.ttl_ms == request.ttl_ms and not last.is_overdue(now_ms)
    if last is not None and is_like_last and (last.ends_with_key or type(request.action) is AddAction):
        return last.expires_at_ms, last.ends_with_key  # Equal times let the increments add up.
    is_stored = start is not None and start.value is not None and not start.is_expired(now_ms)
    created_ms = start.created_ms if start is not None and is_stored else last.created_ms if last else now_ms
    if created_ms + request.ttl_ms - WINDOW_SLACK_MS <= estimate.expires_at_ms <= own_ms + WINDOW_SLACK_MS:
        return estimate.expires_at_ms, True
    return own_ms, False


def with_changes(record: Record | None, changes: Iterable[WaitingChange], now_ms: int) -> Record | None:
    """Return the record after those of the changes that are in time and fit it. Its version means nothing."""
    start = record = unexpired(record, now_ms)
    for series in _series(change for change in changes if not change.is_too_late(start, now_ms)):
        joined = _joined(series)
        if type(joined.action) is PatchAction:  # Trying them one by one would decode the document for each.
            joined = replace(joined, action=replace(joined.action, bytes_max=sys.maxsize))
        if isinstance(evaluated := evaluate([joined.operation(now_ms)], record, NONE), Evaluated):
            record = evaluated.record
            continue
        for change in series:
            evaluated = evaluate([change.operation(now_ms)], record, NONE)
            record = evaluated.record if isinstance(evaluated, Evaluated) else record
    return record


def combined(changes: Iterable[WaitingChange]) -> list[WaitingChange]:
    """Join the neighbouring appends or patches of a key, because each operation copies the whole value."""
    return [_joined(series) for series in _series(changes)]


def _series(changes: Iterable[WaitingChange]) -> Iterator[Sequence[WaitingChange]]:
    """Yield each increment alone, and neighbouring appends or patches together."""
    for kind, group in groupby(changes, lambda change: type(change.action)):
        if kind is not AddAction:
            yield list(group)
        else:
            yield from ([change] for change in group)


def _joined(series: Sequence[WaitingChange]) -> WaitingChange:
    """Return one change with the effect of a series. Only its first change can create the key and give it a TTL."""
    first = series[0]
    if len(series) == 1:
        return first
    if type(first.action) is PatchAction:
        others = [change.action for change in series[1:] if isinstance(change.action, PatchAction)]
        return replace(first, action=first.action.followed_by(others))
    values = (change.action.value for change in series if isinstance(change.action, AppendAction))
    return replace(first, action=replace(first.action, value=b"".join(values)))
