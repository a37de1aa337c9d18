"""The events that a watch delivers to the application, and the batches in which a backend reports them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import msgspec

from kvstore.errors import KvstoreError


class Event(msgspec.Struct, frozen=True):
    """A change to one key, as reported by a watch."""

    key: str
    """The key that changed."""
    kind: Literal["put", "delete", "expire"]
    """Whether the key was written, was deleted, or reached the end of its TTL."""
    version: str
    """The version of the write.

    An `expire` event has the version of the expired value. So does a `delete` event that the watch discovered by
    listing the keys again.
    """
    value: bytes | None = None
    """The new value. It is set only for a `put` event of a watch that requested values."""
    id: str = ""
    """The position of this event. Pass it as `after` to resume a watch just after this event."""

    @property
    def text(self) -> str | None:
        """The value decoded as UTF-8, or None if the event has no value.

        Raises:
            UnicodeDecodeError: The value is not valid UTF-8.
        """
        return None if self.value is None else self.value.decode()


class EventBatch(msgspec.Struct, frozen=True):
    """Zero or more events that a backend delivers to a watch together, with the state of the stream."""

    events: Sequence[Event]
    is_reset: bool = False
    """True if events may have been missed before this batch."""
    id: str = ""
    """The `after` argument that resumes the stream after this batch.

    A backend may leave the id empty if it delivers events in the global order of its writes.
    """
    is_current: bool = False
    """True once the stream has delivered every write that was acknowledged before the stream was opened.

    Only backends that set `id` set this field.
    """
    reuses_versions: bool = False
    """True on a reset if the store was restored to an earlier state, and may give a known version to a different value.
    """
    error: KvstoreError | None = None
    """The reason why the store is unreachable. The backend keeps retrying, and a batch without an error ends the
    outage.
    """
