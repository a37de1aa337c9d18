"""What a snapshot says of one key, and what a cluster remembers of a restore. Both are kept on disks."""

from __future__ import annotations

from msgspec import Struct, msgpack

from kvstore.cluster.model.keys import REGISTER_PREFIX, Key
from kvstore.storage.ballot import Ballot
from kvstore.storage.record import NonNegativeInt64, Record

RESTORE_KEY = REGISTER_PREFIX + b"restore"


class SnapshotEntry(Struct, frozen=True, array_like=True, gc=False):
    """A key of an application, or one of the cluster's own registers. See Record."""

    key: Key
    version: Ballot = 0
    value: bytes | None = None
    content_type: str = ""
    expires_at_ms: NonNegativeInt64 = 0
    fences: dict[str, NonNegativeInt64] | None = None

    @classmethod
    def from_record(cls, key: bytes, record: Record) -> SnapshotEntry:
        """Without what differs between replicas."""
        return cls(key, record.version, record.value, record.content_type, record.expires_at_ms, record.fences)

    def to_record(self, ballot: int) -> Record:
        """As a write of that version."""
        return Record(ballot, ballot, False, self.value, self.content_type, self.expires_at_ms, self.fences)

    @property
    def is_empty(self) -> bool:
        """Whether it says no more than an absence."""
        return self.value is None and not self.fences

    @property
    def is_user_value(self) -> bool:
        """Whether an application finds something there."""
        return self.value is not None and not self.key.startswith(REGISTER_PREFIX)


class RestoreMarker(Struct, frozen=True):
    """The value of RESTORE_KEY: the last restore that was begun."""

    backup: str = ""
    fence: int = 0
    """Lower ones are from before it."""
    began_ms: int = 0
    is_done: bool = True

    @classmethod
    def decode(cls, value: bytes | None) -> RestoreMarker:
        """None: there was no restore."""
        return cls() if value is None else msgpack.decode(value, type=cls)
