"""Audience: who watches which prefix at one node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from kvstore.cluster.watching.events import Watcher

PREFIXES_MAX = 32
"""That replicas are asked for: each request names them."""


class Audience:
    """Finding those of a key costs a look-up for each length of a prefix, however many there are."""

    def __init__(self) -> None:
        self.by_prefix: dict[bytes, dict[Watcher, None]] = {}
        self._lengths: Counter[int] = Counter()

    def add(self, prefix: bytes, watcher: Watcher) -> None:
        """One more."""
        self.by_prefix.setdefault(prefix, {})[watcher] = None
        self._lengths[len(prefix)] += 1

    def remove(self, prefix: bytes, watcher: Watcher) -> None:
        """One that was added."""
        del self.by_prefix[prefix][watcher]
        if not self.by_prefix[prefix]:
            del self.by_prefix[prefix]
        self._lengths -= Counter([len(prefix)])

    def wants(self, key: bytes) -> bool:
        """Whether anybody watches it."""
        return any(key[:length] in self.by_prefix for length in self._lengths)

    def of(self, key: bytes) -> list[Watcher]:
        """Those who do."""
        return [one for length in self._lengths if length <= len(key) for one in self.by_prefix.get(key[:length], ())]

    def all(self) -> list[Watcher]:
        """Whatever they watch."""
        return [one for watchers in self.by_prefix.values() for one in watchers]


def few(prefixes: Iterable[bytes]) -> tuple[bytes, ...]:
    """No more than PREFIXES_MAX that cover these: the longest are cut short."""
    kept = set(prefixes)
    while len(kept) > PREFIXES_MAX:
        length = max(map(len, kept)) * 3 // 4
        kept = {prefix[:length] for prefix in kept}
    return tuple(sorted(one for one in kept if not one.startswith(tuple(kept - {one}))))
