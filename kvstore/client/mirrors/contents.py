"""The values in a mirror, and the limit on their size."""

from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from kvstore.backends.differences import KnownKeys
from kvstore.backends.events import Event
from kvstore.cluster.model.key_digests import fingerprint_of
from kvstore.errors import TooLarge
from kvstore.values import ANY_JSON, decode_json

BYTES_MAX = 16 << 20
"""The default limit on the size of a mirror. Every process of an application loads that much when it starts."""
BYTES_PER_KEY = 400
"""The memory that a key takes in a mirror and its watch, apart from its name and its value."""


class _Attachments:
    """What a mirror attaches to a value. These are not fields, so that copies and pickles leave them out."""

    __slots__ = ("_decoded", "_fingerprint", "_history", "_settings")
    _decoded: dict[object, Any]
    _fingerprint: int
    _settings: dict[object, Any]

    def __post_init__(self) -> None:
        object.__setattr__(self, "_decoded", {})
        object.__setattr__(self, "_fingerprint", 0)
        object.__setattr__(self, "_settings", {})


@dataclass(frozen=True)
class MirroredValue(_Attachments):
    """The value of a key in a mirror. It never changes, because each write replaces it with another object."""

    __slots__ = ("key", "value", "version")

    key: str
    """The key, including the mirror's prefix."""
    value: bytes
    """The stored bytes."""
    version: str
    """The version of the write that stored the value. Pass it as `if_match` to write only if the key is unchanged."""

    def __reduce__(self) -> tuple[type[MirroredValue], tuple[str, bytes, str]]:
        return MirroredValue, (self.key, self.value, self.version)

    @property
    def text(self) -> str:
        """The value decoded as UTF-8.

        Raises:
            UnicodeDecodeError: The value is not valid UTF-8.
        """
        return self.value.decode()

    def json[Decoded = Any](self, type: type[Decoded] = ANY_JSON) -> Decoded:
        """Decode the value as JSON. Later calls with the same type return the same object, so do not modify it.

        Args:
            type: The type of the result, as for `get_json()`.

        Returns:
            The decoded data.

        Raises:
            ValueError: The value is not valid JSON, or does not have the type.
        """
        if type not in self._decoded:
            self._decoded.setdefault(type, decode_json(self.key, self.value, type))
        decoded: Decoded = self._decoded[type]
        return decoded

    def _compute_fingerprint(self, prefix: str) -> int:
        if not self._fingerprint:
            suffix = self.key[len(prefix) :].encode()
            object.__setattr__(self, "_fingerprint", fingerprint_of(suffix, self.version, self.value))
        return self._fingerprint


Change = tuple[str, MirroredValue | None, MirroredValue | None]
"""A key with its old and its new value. None means that the key is absent."""


class Contents:
    """The state that the events of one watch add up to. One thread changes it, and any thread may read `values`."""

    def __init__(self, prefix: str, bytes_max: int) -> None:
        self._prefix = prefix
        self._bytes_max = bytes_max
        self._bytes = 0
        self.values: dict[str, MirroredValue] = {}
        self._base: dict[str, MirroredValue] | None = None
        """The state that these contents have started from, until they take over."""
        self._touched: dict[str, None] = {}
        """The keys that may differ from `_base`."""

    @property
    def size_bytes(self) -> int:
        return self._bytes

    def start_from(self, earlier: dict[str, MirroredValue], history_proof: object = None) -> KnownKeys | None:
        """Begin as a copy of an earlier state, and describe it for a watch. Stay empty if it exceeds the limit."""
        value_bytes = sum(map(len, map(attrgetter("value"), earlier.values())))
        size = BYTES_PER_KEY * len(earlier) + len("".join(earlier).encode()) + value_bytes
        if not 0 < size <= self._bytes_max:
            return None
        self._base, self.values, self._bytes = earlier, earlier.copy(), size
        return KnownKeys(self._prefix, self.values, self._bytes_max, history_proof)

    def apply(self, event: Event, before_change: Callable[[list[Change]], None] | None = None) -> Change:
        """Raise TooLarge if the event would take the contents over their limit."""
        old = self.values.get(event.key)
        new = MirroredValue(event.key, event.value or b"", event.version) if event.kind == "put" else None
        self._bytes += _size_of(new) - _size_of(old)
        if self._bytes > self._bytes_max:
            raise self.too_large()
        if self._base is not None:
            self._touched[event.key] = None
        if before_change is not None:
            before_change([(event.key, old, new)])
        if new is None:
            self.values.pop(event.key, None)
        else:
            new._compute_fingerprint(self._prefix)  # At a failover, all mirrors would hash all their keys at once.
            self.values[event.key] = new
        return event.key, old, new

    def apply_together(self, events: list[Event]) -> None:
        """Apply events of different keys to a copy of `values`. Raise TooLarge only if the result exceeds the limit."""

        def grows(event: Event) -> bool:
            old = self.values.get(event.key)
            return event.kind == "put" and (old is None or len(event.value or b"") > len(old.value))

        self._base, self.values = self.values, self.values.copy()
        self._touched = {event.key: None for event in events}  # Changes are reported in this order.
        for event in sorted(events, key=grows):
            self.apply(event)

    def too_large(self) -> TooLarge:
        return TooLarge(
            f"Mirror too large: the keys under {self._prefix!r} need more than {self._bytes_max:,} bytes. "
            "Mirror a longer prefix, or raise max_bytes.",
            limit=self._bytes_max,
        )

    def take_over_from(self, earlier: dict[str, MirroredValue]) -> list[Change]:
        """Return the differences from an earlier state, and reuse its unchanged values with their decoded JSON."""
        keys = self._touched if earlier is self._base else earlier | self.values
        self._base, self._touched = None, {}
        changes: list[Change] = []
        for key in keys:
            old, new = earlier.get(key), self.values.get(key)
            if old != new:
                changes.append((key, old, new))
            elif old is not None:
                self.values[key] = old
        return changes


def _size_of(found: MirroredValue | None) -> int:
    return 0 if found is None else BYTES_PER_KEY + len(found.key.encode()) + len(found.value)
