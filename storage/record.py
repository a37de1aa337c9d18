"""The data that a replica stores for one key: a Record, and the ReplicaState that adds the Paxos promise to it.

A record is a value or a tombstone with two ballots. `ballot` is the one under which this replica accepted the record.
`version` is the one under which the value was first proposed. Proposing a record again changes its ballot but not its
version, and clients see only the version.

All types in this module are immutable, so they can be shared without copying.
"""

from typing import Annotated

import msgspec
from msgspec.structs import replace

from kvstore.storage.ballot import NONE, Ballot, unix_ms_of
from kvstore.storage.fences import Fences, merge_fences
from kvstore.storage.request_log import RequestLog, inherit_requests

NonNegativeInt64 = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
"""A non-negative integer that fits into a SQLite INTEGER column."""
INTENT_TYPE = "\0intent"
"""The content type that marks a value as a write intent: the provisional write of an unfinished transaction.

Clients cannot set this content type.
"""


class Ancestry(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The versions of the earlier writes from which an atomic operation, such as an increment, computed a value.

    The result of an atomic operation can have a newer version than a weak write that the operation never saw. Comparing
    only those two versions would discard the weak write. The weak write is therefore also compared with the versions in
    this struct. If the weak write is newer than the writes that the result was computed from, it must still be applied
    (see cluster/model/changes.py). A stored record may lack this struct, and the only effect is that more weak writes
    count as overwritten.
    """

    value_version: Ballot
    """The version of the write that gave the key its value. A touch or a patch leaves this version unchanged."""
    root_version: Ballot
    """The version of the latest write that replaced the key's value without reading it."""
    created_ms: NonNegativeInt64 = 0
    """If an atomic operation has since created the key with a TTL, the Unix time of that operation, and otherwise 0."""
    marks: bytes = b""
    """The versions of the paths that JSON patches have changed since `value_version` (cluster/model/patches.py)."""


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value or a tombstone, as one replica accepted it."""

    ballot: Ballot
    """The ballot under which this replica accepted the record."""
    version: Ballot
    """The ballot under which this value was first proposed: the version that applications see."""
    weak: bool
    """True if the record was written at the weak or eventual consistency level, which skips the prepare phase."""
    value: bytes | None
    """The value's bytes, or None if the record is a tombstone."""
    content_type: str = ""
    """The media type that the client gave for the value. It is empty for a tombstone."""
    expires_at_ms: NonNegativeInt64 = 0
    """The Unix time in milliseconds at which the value expires, or 0 if it never expires."""
    fences: dict[str, NonNegativeInt64] | None = None
    """The highest fencing token that this key has seen for each lock name, or None if it has seen none.

    The tokens belong to the key and not to one write: they only increase, and outlast a delete by a day or more.
    """
    ancestry: Ancestry | None = None
    """The versions of the writes from which an atomic operation computed this value, or None for a plain overwrite."""
    requests: RequestLog | None = None
    """The key's recent idempotent writes and their results, which let a retry be recognised."""

    @property
    def value_version(self) -> int:
        """The version of the write that set this value. Unlike `version`, it survives a touch and a patch."""
        return self.version if self.ancestry is None else self.ancestry.value_version

    @property
    def root_version(self) -> int:
        """The version of the latest write that replaced the value without reading it, such as a put but not an
        increment.
        """
        return self.version if self.ancestry is None else self.ancestry.root_version

    @property
    def marks(self) -> bytes:
        return b"" if self.ancestry is None else self.ancestry.marks

    @property
    def created_ms(self) -> int:
        """The Unix time at which the value was created or last replaced. If that is unknown, the time is too early."""
        return (self.ancestry.created_ms if self.ancestry else 0) or unix_ms_of(self.root_version)

    def derived_from(self, base: Record | None, now_ms: int, *, keeps_value: bool = False) -> Record:
        """Return a copy of this record that notes that an atomic operation computed it from the record `base`.

        `keeps_value` is True for a touch or a patch, beneath which an earlier put must still be applied.
        """
        if base is None or base.value is None:
            created_ms = self.expires_at_ms and now_ms
        else:
            created_ms = base.ancestry.created_ms if base.ancestry else 0
        if base is None:
            return replace(self, ancestry=Ancestry(self.version, NONE, created_ms))
        if keeps_value:
            return replace(self, ancestry=Ancestry(base.value_version, base.root_version, created_ms, base.marks))
        return replace(self, ancestry=Ancestry(self.version, base.root_version, created_ms))

    def without_marks(self) -> Record:
        """Return a copy for a reader, who needs no marks of patches, or `self` if the record has none."""
        ancestry = self.ancestry
        return replace(self, ancestry=replace(ancestry, marks=b"")) if ancestry and ancestry.marks else self

    def with_ballot(self, ballot: int, weak: bool) -> Record:
        """Return a copy of the record for proposing under another ballot. The version and the value stay the same."""
        return replace(self, ballot=ballot, weak=weak)

    def with_version(self, version: int) -> Record:
        """Return a copy of the record with an earlier version, for a retry that keeps the version of its first attempt.

        The ancestry must not be newer than that version, or the record would supersede newer weak writes.
        """
        ancestry = self.ancestry and replace(
            self.ancestry, value_version=min(self.value_version, version), root_version=min(self.root_version, version)
        )
        return replace(self, version=version, ancestry=ancestry)

    def without_value(self) -> Record:
        """Return a copy of the record without its value, for a reader that needs only the ballot and the version."""
        return replace(self if self.ancestry is None else self.without_marks(), value=None)

    def as_tombstone(self) -> Record:
        """Return the tombstone that replaces this record when it expires. It keeps the version and fencing tokens."""
        return replace(self.without_marks(), value=None, content_type="", expires_at_ms=0)

    def with_fences(self, fences: Fences | None) -> Record:
        """Return a copy with `fences` merged into the record's fencing tokens, or `self` if no token increases."""
        merged = merge_fences(self.fences, fences)
        return self if merged is self.fences else replace(self, fences=merged)

    def without_fences(self) -> Record:
        """Return a copy without the key's fencing tokens and request log, or `self` if it has neither."""
        return self if self.fences is None and self.requests is None else replace(self, fences=None, requests=None)

    def with_inherited_requests(self, earlier: Record) -> Record:
        """Return a copy whose request log also has the entries of the record `earlier`.

        Return `self` if that adds nothing.
        """
        log = inherit_requests(self.requests, earlier.requests)
        return self if log is self.requests else replace(self, requests=log)

    def is_expired(self, now_ms: int) -> bool:
        """Return True if the record's TTL has run out at `now_ms`, a Unix time in milliseconds."""
        return 0 < self.expires_at_ms <= now_ms


def is_intent(record: Record | None) -> bool:
    """Return True if the record holds the provisional write (intent) of a transaction instead of an ordinary value."""
    return record is not None and record.content_type == INTENT_TYPE


class ReplicaState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The Paxos acceptor state of one key on one replica: the promised ballot and the last accepted record.

    A key that the replica has never seen has the state `ReplicaState()`.
    """

    promised: Ballot = NONE
    """The replica rejects every proposal with a ballot lower than this one."""
    record: Record | None = None
    """The record that the replica accepted last. Its ballot never exceeds `promised`."""
    watermark: Ballot = NONE
    """For a key without a record, the GC watermark: the ballot up to which tombstones have been purged.

    Any write to the key up to this ballot counts as deleted. The watermark is stored per partition and not per key. It
    is NONE if the key has a record.
    """

    @property
    def ballot(self) -> int:
        """The ballot of the last accepted record, or NONE if the key has no record."""
        return self.record.ballot if self.record is not None else NONE

    @property
    def version(self) -> int:
        """The version of the key's record.

        For a key without a record, this is the ballot up to which tombstones have been purged, so that an older write
        cannot bring a deleted key back.
        """
        return self.record.version if self.record is not None else self.watermark


class Hint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A weak write that is stored on disk until it can be delivered to replicas that were unreachable."""

    key: bytes
    record: Record
    targets: tuple[int, ...]
    """The node ids of the replicas that have not received the write yet."""
    is_only_copy: bool
    """True if no replica of the key has acknowledged the write.

    This stored hint may then be the only copy of the write, so it is never dropped before it is delivered.
    """


EMPTY_STATE = ReplicaState()
"""The state of a key that has no row."""
