"""The form in which a scan returns one record, including a tombstone."""

import msgspec

from kvstore.storage.record import Record


class ScanEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One key in the result of a scan. Its record contains the value only if the scan requested values."""

    key: bytes
    record: Record
    size: int
    """The length of the value in bytes, or 0 for a tombstone."""
    tombstone: bool

    @classmethod
    def from_record(cls, key: bytes, record: Record, values: bool) -> ScanEntry:
        """Build a scan entry from a complete record, leaving out the value unless `values` is True."""
        listed = record if values else record.without_value()
        return cls(key, listed, len(record.value or b""), record.value is None)
