"""What a snapshot says of one key, and what a cluster remembers of a restore. Both are kept on disks."""

from __future__ import annotations

from msgspec import Struct, msgpack

from kvstore.cluster.model.keys import REGISTER, Key
from kvstore.storage.ballot import Ballot
from kvstore.storage.record import NonNegativeInt64, Record

RESTORE_KEY = REGISTER + b"restore"


class Entry(Struct, frozen=True, array_like=True, gc=False):
    """A key of an application, or one of the cluster's own registers. See Record."""

    key: Key
    version: Ballot = 0
    value: bytes | None = None
    content_type: str = ""
    expires_at_ms: NonNegativeInt64 = 0
    fences: dict[str, NonNegativeInt64] | None = None

    @classmethod
    def of(cls, key: bytes, record: Record) -> Entry:
        """Without what differs between replicas."""
        return cls(key, record.version, record.value, record.content_type, record.expires_at_ms, record.fences)

    def under(self, ballot: int) -> Record:
        """As a write of that version."""
        return Record(ballot, ballot, False, self.value, self.content_type, self.expires_at_ms, self.fences)

    @property
    def is_nothing(self) -> bool:
        """Whether it says no more than an absence."""
        return self.value is None and not self.fences

    @property
    def is_value(self) -> bool:
        """Whether an application finds something there."""
        return self.value is not None and not self.key.startswith(REGISTER)


class Mark(Struct, frozen=True):
    """The value of RESTORE_KEY: the last restore that was begun."""

    backup: str = ""
    fence: int = 0
    """Lower ones are from before it."""
    began_ms: int = 0
    is_done: bool = True

    @classmethod
    def decode(cls, value: bytes | None) -> Mark:
        """None: there was no restore."""
        return cls() if value is None else msgpack.decode(value, type=cls)
