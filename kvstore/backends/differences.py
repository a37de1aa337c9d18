"""Lets a reader that has an earlier copy of a prefix fetch only what has changed, instead of listing the prefix."""

from collections.abc import AsyncIterable, Awaitable, Callable, Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple, Protocol

from kvstore.values import Entry


class KnownValue(Protocol):
    @property
    def version(self) -> str: ...

    @property
    def value(self) -> bytes: ...

    @property
    def _fingerprint(self) -> int:
        """The hash that cluster/model/key_digests.py defines, or 0 if it has not been computed."""

    def _compute_fingerprint(self, prefix: str) -> int: ...


class KnownKeys(NamedTuple):
    """The reader's copy. In a namespace, the prefix and the keys are relative to it, and so are the Differences."""

    prefix: str
    values: Mapping[str, KnownValue]
    bytes_max: int
    """The reader rejects a state whose keys and values are larger, so a comparison may stop once it has that much."""
    history_proof: object = None
    """The `Freshness.history_proof` of the stream that the copy came from."""

    def fingerprints(self) -> list[int]:
        """Return the fingerprints in the order of `values`."""
        cached = list(map(attrgetter("_fingerprint"), self.values.values()))
        return cached if all(cached) else [known._compute_fingerprint(self.prefix) for known in self.values.values()]


class Differences(NamedTuple):
    changed: list[Entry]
    """The keys that are new, or have another version or value."""
    removed: list[str]


Compare = Callable[[KnownKeys], Awaitable[Differences | None]]
"""Returns how a strong listing would differ from the reader's copy, or None if the reader has to list the prefix."""


def size_of(entries: Sequence[Entry]) -> int:
    return sum(len(entry.key) + len(entry.value or b"") for entry in entries)


async def compare_with_listing(known: KnownKeys, pages: AsyncIterable[Sequence[Entry]]) -> Differences:
    unlisted = dict(known.values)
    changed: list[Entry] = []
    changed_bytes = 0
    async for entries in pages:
        start = len(changed)
        for entry in entries:
            old = unlisted.pop(entry.key, None)
            if old is None or old.version != entry.version or old.value != entry.value:
                changed.append(entry)
        changed_bytes += size_of(changed[start:])
        if changed_bytes > known.bytes_max:
            break
    return Differences(changed, list(unlisted))
