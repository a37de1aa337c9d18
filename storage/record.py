"""What a replica holds of one key: a Record, and beside it the promise (ReplicaState).

A Record is a value or a tombstone with the ballot under which it was accepted here and the origin under
which it was first proposed. The origin stays when the record is proposed again under a newer ballot: it
is what applications see as the version.

Both are immutable. Whoever holds one may keep it, share it and send it without copying.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace

from kvstore.storage.ballot import NONE, Ballot
from kvstore.storage.fences import Fences, merge_fences
from kvstore.storage.request_log import RequestLog, inherit_requests

NonNegativeInt64 = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
"""What fits a column of the database."""
INTENT_TYPE = "\0intent"
"""The content type, which no application can give, of a key that a transaction holds: cluster/model/intents.py."""


class Lineage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The earlier writes that an edited value derives from.

    An edit has a newer origin than a weak write that it never saw. These two numbers let that weak write be recognised
    as still unapplied (Merge, in cluster/model/changes.py). Releases before this field drop it, which only makes
    the record supersede more weak writes.
    """

    value_version: Ballot
    root_version: Ballot


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value or a tombstone, as one replica accepted it."""

    ballot: Ballot
    """Accepted under this ballot."""
    version: Ballot
    """The ballot under which this value was first proposed: the version that applications see."""
    weak: bool
    """Written by a weak or eventual request, without prepare."""
    value: bytes | None
    """The bytes, or None for a tombstone."""
    content_type: str = ""
    """Media type as the writer gave it; empty for a tombstone."""
    expires_at_ms: NonNegativeInt64 = 0
    """Unix milliseconds from which the value counts as a tombstone; 0 is never."""
    fences: dict[str, NonNegativeInt64] | None = None
    """Highest fence seen, per lock name; None is no fence. They are the key's, not the write's: whatever it holds, they
    only grow, and outlive it."""
    lineage: Lineage | None = None
    """None for a write that did not depend on the record before it."""
    requests: RequestLog | None = None
    """The key's recent retry-safe writes and their results."""

    @property
    def value_version(self) -> int:
        """The origin of the write that gave the key this value. A touch changes `origin`, but not this."""
        return self.version if self.lineage is None else self.lineage.value_version

    @property
    def root_version(self) -> int:
        """The origin of the latest write that replaced the value without reading it."""
        return self.version if self.lineage is None else self.lineage.root_version

    def derived_from(self, base: Record | None, *, keeps_value: bool = False) -> Record:
        """Return this record marked as the result of an edit that read `base`. A touch sets `keeps_value`."""
        if base is None:
            return replace(self, lineage=Lineage(self.version, NONE))
        return replace(self, lineage=Lineage(base.value_version if keeps_value else self.version, base.root_version))

    def with_ballot(self, ballot: int, weak: bool) -> Record:
        """The same write, proposed again under another ballot: origin and value stay."""
        return replace(self, ballot=ballot, weak=weak)

    def without_value(self) -> Record:
        """The same ballots with no value: what a reader needs of a replica whose value it will not use."""
        return replace(self, value=None)

    def as_tombstone(self) -> Record:
        """The tombstone that an expired value becomes: of the same write, so its origin stays, and so do its fences."""
        return replace(self, value=None, content_type="", expires_at_ms=0)

    def with_fences(self, fences: Fences | None) -> Record:
        """The same with these fences joined to its own; itself (`is`) where they add nothing."""
        merged = merge_fences(self.fences, fences)
        return self if merged is self.fences else replace(self, fences=merged)

    def without_fences(self) -> Record:
        """Return the write alone, without the key's fences and request log; itself (`is`) if it has neither."""
        return self if self.fences is None and self.requests is None else replace(self, fences=None, requests=None)

    def with_inherited_requests(self, earlier: Record) -> Record:
        """Return this record with the requests of `earlier` that its log lacks; itself (`is`) if there are none."""
        log = inherit_requests(self.requests, earlier.requests)
        return self if log is self.requests else replace(self, requests=log)

    def is_expired(self, now_ms: int) -> bool:
        """Whether its value counts as a tombstone at that Unix time in milliseconds."""
        return 0 < self.expires_at_ms <= now_ms


def is_intent(record: Record | None) -> bool:
    """Whether its value is none of an application's, but stands in the place of one."""
    return record is not None and record.content_type == INTENT_TYPE


class ReplicaState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All that a replica remembers of one key: what Paxos calls the state of an acceptor.

    A key that was never heard of is ReplicaState(): no promise, no record.
    """

    promised: Ballot = NONE
    """No ballot below this is accepted."""
    record: Record | None = None
    """The record accepted last; its ballot never exceeds `promised`."""
    watermark: Ballot = NONE
    """For a key that is not held: whatever it held up to this ballot is deleted for good. Not on disk per key, but per
    partition; NONE where there is a record."""

    @property
    def ballot(self) -> int:
        """The ballot accepted last, NONE when there is no record."""
        return self.record.ballot if self.record is not None else NONE

    @property
    def version(self) -> int:
        """The origin of the record; where there is none, the floor: nothing as old may come back."""
        return self.record.version if self.record is not None else self.watermark


class Hint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A weak write kept on disk for replicas that could not be reached."""

    key: bytes
    record: Record
    targets: tuple[int, ...]
    """The slots of the replicas that are still to have it."""
    is_only_copy: bool
    """No home replica has acknowledged it: this may be its only copy, and it is never dropped unsent."""
