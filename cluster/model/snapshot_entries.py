"""The stored formats of one key in a snapshot, and of the marker that says that a backup was restored."""

from msgspec import UNSET, Struct, UnsetType, msgpack
from msgspec.structs import replace

from kvstore.cluster.model.keys import REGISTER_PREFIX, Key
from kvstore.storage.ballot import Ballot
from kvstore.storage.record import NonNegativeInt64, Record

RESTORE_KEY = REGISTER_PREFIX + b"restore"


class SnapshotEntry(Struct, frozen=True, array_like=True, gc=False):
    """One application key or internal key in a snapshot. The fields have the same meaning as in Record."""

    key: Key
    version: Ballot = 0
    value: bytes | None = None
    content_type: str = ""
    expires_at_ms: NonNegativeInt64 = 0
    fences: dict[str, NonNegativeInt64] | None = None

    @classmethod
    def from_record(cls, key: bytes, record: Record) -> SnapshotEntry:
        """Create the snapshot entry for a key's record, leaving out the fields that can differ between replicas."""
        return cls(key, record.version, record.value, record.content_type, record.expires_at_ms, record.fences)

    def to_record(self, ballot: int) -> Record:
        """Convert the snapshot entry to a replica's record, with `ballot` as both its Paxos ballot and its version."""
        return Record(ballot, ballot, False, self.value, self.content_type, self.expires_at_ms, self.fences)

    @property
    def is_empty(self) -> bool:
        """Return True if the entry has neither a value nor fencing tokens, and so is equivalent to an absent key."""
        return self.value is None and not self.fences

    @property
    def is_user_value(self) -> bool:
        """Return True if the entry is an application key that has a value."""
        return self.value is not None and not self.key.startswith(REGISTER_PREFIX)


class RestoreMarker(Struct, frozen=True):
    """Describes the most recent restore from a backup that was started. It is stored under RESTORE_KEY.

    The marker also says which fencing tokens are retired (locks/forgetting.py).
    """

    backup: str = ""
    fence: int = 0
    """Fencing tokens below this number were granted before the restore, or are retired."""
    began_ms: int = 0
    is_done: bool = True
    original_fence: int | UnsetType = UNSET
    """The value that the restore gave `fence`, if that has been raised since."""

    @property
    def restore_fence(self) -> int:
        """Fencing tokens below this number were granted before the restore."""
        return self.fence if self.original_fence is UNSET else self.original_fence

    def retiring(self, below: int) -> RestoreMarker:
        """Return the marker that retires the tokens below a number. An unfinished restore keeps its marker."""
        if below <= self.fence or not self.is_done:
            return self
        return replace(self, fence=below, original_fence=self.restore_fence)

    @classmethod
    def decode(cls, value: bytes | None) -> RestoreMarker:
        """Decode the stored description of the last restore from backup. For None, return a marker that means "no
        restore".
        """
        return cls() if value is None else msgpack.decode(value, type=cls)
