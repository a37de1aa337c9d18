"""The events that a watch delivers to the application, and the batches in which a backend reports them."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Literal, Protocol

import msgspec

from kvstore.backends.differences import Compare
from kvstore.errors import KvstoreError
from kvstore.values import ANY_JSON, decode_json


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

    def json[Decoded = Any](self, type: type[Decoded] = ANY_JSON) -> Decoded:
        """Decode the value as JSON.

        Args:
            type: The type to check the data against and convert it to, as for `get_json()`.

        Returns:
            The decoded data.

        Raises:
            ValueError: The event has no value, or the value is not valid JSON or does not have the type.
        """
        return decode_json(self.key, self.value, type)


if TYPE_CHECKING:

    class PutEvent(Event, frozen=True):
        """For type checkers, a `put` event whose `value` and `text` are never None. At run time it is `Event`.

        A watch with `values=True` yields `PutEvent | RemovalEvent`. Test `event.kind` to tell the two apart.
        """

        kind: Literal["put"]
        value: bytes = b""

        @property
        def text(self) -> str: ...

    class RemovalEvent(Event, frozen=True):
        """For type checkers, a `delete` or `expire` event. At run time it is `Event`."""

        kind: Literal["delete", "expire"]

else:
    PutEvent = RemovalEvent = Event


class IntentNotice(msgspec.Struct, frozen=True):
    """Reports that a transaction on a cluster has locked a key, and may have written it."""

    key: str
    after: str
    """The version that the key had. If the transaction commits, every higher version includes or follows its write."""
    transaction: str | None
    """The id that the intents of one transaction share, or None if the node does not know it."""


Boundaries = Literal["batches", "checks", "intents", "unknown"]
"""What separates the transactions in a stream: the end of each batch, each confirmed check, or notices of intents."""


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

    On an engine, a resumed stream may not know this until its next change arrives.
    """
    reuses_versions: bool = False
    """True if the store was restored to an earlier state, so a version seen before may now name a different value.

    This field is set only together with `is_reset`.
    """
    error: KvstoreError | None = None
    """The reason why the store is unreachable. The backend keeps retrying, and a batch without an error ends the
    outage.
    """
    boundaries: Boundaries = "unknown"
    """Only the first batch of a stream sets this field."""
    intents: Sequence[IntentNotice] = ()
    compare: Compare | None = None
    """A cheaper substitute for listing the prefix, which a backend may offer in the first batch of a stream."""


Confirm = Callable[[], None]
"""If this function raises TooLarge, the stream must fail."""


class Freshness(Protocol):
    """Lets the reader of a new stream learn, again and again, that it is current.

    The reader lists the prefix after the first batch, and applies each batch before it asks for the next one. It closes
    the stream at the first error or reset. The backend starts its checks when it is asked for the second batch.
    """

    interval_s: float
    """The longest time between the starts of two checks."""
    wants_intents: bool
    listed_version: str
    """The highest version among the values that the reader's listing has brought."""
    check_now: Callable[[], None]
    """The reader calls this function to have a check sooner. The backend may replace it."""
    history_proof: object
    """Identifies the store's history. The backend may set it as it confirms a check, and gets it back in KnownKeys."""
    versions: Callable[[], dict[str, str]]
    """Returns the version of each key that the reader has received. The keys lack the prefix."""

    @property
    def size_bytes(self) -> int:
        """The approximate memory that the reader's keys and values take."""

    def begin_check(self) -> Confirm:
        """Return a function to call once the reader has applied every strong write that is acknowledged by now."""
