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

    An `expire` event has the version of the expired value. If the watch missed a deletion and discovered it by listing
    the keys again, the `delete` event has the version of the deleted value.
    """
    value: bytes | None = None
    """The key's new value, for a `put` event of a watch with `values=True`, and otherwise None."""
    id: str = ""
    """The event's position in the stream of changes.

    Pass an event's `id` as the `after` argument of `watch()` to resume just after that event.
    """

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
    """True once the watch has caught up with every write that was acknowledged before its stream was opened.

    Only backends that give their batches an `id` set this field.
    """
    reuses_versions: bool = False
    """True if the store was restored to an earlier state, so a version seen before may now name a different value.

    This field is set only together with `is_reset`.
    """
    error: KvstoreError | None = None
    """The reason why the store is unreachable. The backend keeps retrying, and a batch without an error ends the
    outage.
    """
