"""What a watch gives, and what a store tells it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import msgspec

from kvstore.errors import KvstoreError


class Event(msgspec.Struct, frozen=True):
    """A key has changed."""

    key: str
    kind: Literal["put", "delete", "expire"]
    version: str
    """Of the write. An expiry has that of the value, and so has a deletion that was found by reading anew."""
    value: bytes | None = None
    """Of a put, where values were asked for."""
    id: str = ""
    """What `after` takes to go on from here."""

    @property
    def text(self) -> str | None:
        """The value as UTF-8 text. Raises UnicodeDecodeError where it is none."""
        return None if self.value is None else self.value.decode()


class EventBatch(msgspec.Struct, frozen=True):
    """Some events, maybe none."""

    events: Sequence[Event]
    is_reset: bool = False
    """Whether others may have been missed."""
    id: str = ""
    """What `after` takes to go on from here. A store whose events come in the order of all its writes may give none."""
    is_current: bool = False
    """Where there are ids: with these, all is told that was acknowledged before the store was asked for changes."""
    reuses_versions: bool = False
    """Set with a reset when the store went back in time and may have given a known version to another value."""
    error: KvstoreError | None = None
    """Why the store can't be reached. It keeps retrying, and the next news without an error ends the outage."""
