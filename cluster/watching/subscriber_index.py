"""Audience: who watches which prefix at one node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from kvstore.cluster.watching.events import WatchSubscriber

PREFIXES_MAX = 32
"""That replicas are asked for: each request names them."""


class SubscriberIndex:
    """Finding those of a key costs a look-up for each length of a prefix, however many there are."""

    def __init__(self) -> None:
        self.by_prefix: dict[bytes, dict[WatchSubscriber, None]] = {}
        self._lengths: Counter[int] = Counter()

    def add(self, prefix: bytes, subscriber: WatchSubscriber) -> None:
        """One more."""
        self.by_prefix.setdefault(prefix, {})[subscriber] = None
        self._lengths[len(prefix)] += 1

    def remove(self, prefix: bytes, subscriber: WatchSubscriber) -> None:
        """One that was added."""
        del self.by_prefix[prefix][subscriber]
        if not self.by_prefix[prefix]:
            del self.by_prefix[prefix]
        self._lengths -= Counter([len(prefix)])

    def is_watched(self, key: bytes) -> bool:
        """Whether anybody watches it."""
        return any(key[:length] in self.by_prefix for length in self._lengths)

    def subscribers_of(self, key: bytes) -> list[WatchSubscriber]:
        """Those who do."""
        return [
            subscriber
            for length in self._lengths
            if length <= len(key)
            for subscriber in self.by_prefix.get(key[:length], ())
        ]

    def all(self) -> list[WatchSubscriber]:
        """Whatever they watch."""
        return [subscriber for subscribers in self.by_prefix.values() for subscriber in subscribers]


def covering_prefixes(prefixes: Iterable[bytes]) -> tuple[bytes, ...]:
    """No more than PREFIXES_MAX that cover these: the longest are cut short."""
    kept = set(prefixes)
    while len(kept) > PREFIXES_MAX:
        length = max(map(len, kept)) * 3 // 4
        kept = {prefix[:length] for prefix in kept}
    return tuple(sorted(candidate for candidate in kept if not candidate.startswith(tuple(kept - {candidate}))))
