"""The list of a store's erasures, which retries and mirrors consult where a key's history cannot tell them of one.

One internal key stores the list. No entry expires, because a mirror can return with a cache file of any age. A full
list merges entries into a common prefix, so it can overstate what was erased, but never understates it.

Backups and copies leave the list out.
"""

from collections.abc import Sequence
from itertools import pairwise
from operator import attrgetter

from msgspec import Struct, msgpack

from kvstore.cluster.model.gaps import Gap
from kvstore.cluster.model.keys import REGISTER_PREFIX, common_prefix_length
from kvstore.cluster.model.policies import PolicyTable
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.record import Record

ERASURES_KEY = REGISTER_PREFIX + b"erasures"
ERASURES_BYTES_MAX = 16 << 10
"""Each poll of a mirror reads the whole list. This is enough for about 400 keys of 20 bytes."""


class Erasure(Struct, frozen=True, array_like=True):
    name: bytes
    """The key or the prefix."""
    is_prefix: bool
    time_ms: int
    kept_version: int = 0
    """The version of the value that the key had at the erasure, or 0 for a prefix and for an absent key."""

    @classmethod
    def of_key(cls, key: bytes, current: Record | None, now_ms: int) -> Erasure:
        if current is None:
            return cls(key, False, now_ms)
        kept_version = 0 if current.value is None else current.version
        return cls(key, False, max(now_ms, unix_ms_of(current.version)), kept_version)

    @property
    def until_ms(self) -> int:
        """The latest time in the version of an erased value."""
        return unix_ms_of(self.kept_version) if self.kept_version else self.time_ms

    def applies_to(self, key: bytes) -> bool:
        return key.startswith(self.name) if self.is_prefix else key == self.name

    def may_have_erased(self, key: bytes, version: int, replaced_by: int | None) -> bool:
        """Return False if the value was certainly still current at the erasure, or was written after it."""
        if not self.applies_to(key):
            return False
        if self.kept_version:
            return version < self.kept_version
        return unix_ms_of(replaced_by or version) <= self.time_ms

    def includes(self, other: Erasure) -> bool:
        """Return True if this entry makes the other one unnecessary."""
        has_keys = self.applies_to(other.name) and (self.is_prefix or not other.is_prefix)
        has_versions = not self.kept_version or 0 < other.kept_version <= self.kept_version
        return has_keys and has_versions and other.time_ms <= self.time_ms


def decode_erasures(value: bytes | None) -> list[Erasure]:
    return msgpack.decode(value, type=list[Erasure]) if value else []


def with_erasure(stored: bytes | None, erasure: Erasure) -> bytes:
    """Return the encoded list with another erasure, in at most ERASURES_BYTES_MAX bytes."""
    erasures = _added(decode_erasures(stored), erasure)
    while len(encoded := msgpack.encode(erasures)) > ERASURES_BYTES_MAX:
        merges = (_merged(*pair) for pair in pairwise(erasures))
        erasures = _added(erasures, max(merges, key=lambda each: (len(each.name), -each.time_ms)))
    return encoded


def _added(erasures: list[Erasure], new: Erasure) -> list[Erasure]:
    """Sort by name, which makes the entries with the longest common prefix neighbours."""
    others = [each for each in erasures if not new.includes(each)]
    if not any(each.includes(new) for each in others):
        others.append(new)
    return sorted(others, key=attrgetter("name"))


def _merged(one: Erasure, other: Erasure) -> Erasure:
    """Return the narrowest entry that includes both. Its name does not end within a character."""
    name = one.name[: common_prefix_length(one.name, other.name)].decode(errors="ignore").encode()
    is_prefix = one.is_prefix or other.is_prefix or one.name != other.name
    return Erasure(name, is_prefix, max(one.time_ms, other.time_ms))


def erasure_gaps(
    erasures: Sequence[Erasure], table: PolicyTable, prefix: bytes, since_ms: int, now_ms: int
) -> list[Gap]:
    """Return the gaps under a prefix that the histories may not report. A `since_ms` of 0 asks only for the histories.

    Every name in the result begins with the prefix, because the caller may have no permission to read other keys.
    """
    until_ms: dict[tuple[bytes, bool], int] = {}
    for each in erasures:
        name = max(each.name, prefix, key=len)
        if not (0 < since_ms <= each.until_ms and name.startswith(prefix) and each.applies_to(name)):
            continue
        coverages = table.coverages_under(name).values() if each.is_prefix else [table.coverage_of(name)]
        if not all(one.covers(since_ms, now_ms) and one.forgotten_ms(now_ms) < since_ms for one in coverages):
            until_ms[name, each.is_prefix] = max(each.until_ms, until_ms.get((name, each.is_prefix), 0))
    return [Gap("erased", name, is_prefix, time_ms) for (name, is_prefix), time_ms in until_ms.items()]
