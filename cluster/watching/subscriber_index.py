"""The index from watched key prefixes to their subscribers on one node."""

from collections import Counter
from collections.abc import Iterable

from kvstore.cluster.watching.events import WatchSubscriber

PREFIXES_MAX = 32
"""The maximum number of watched key prefixes in one request for a replica's change log, which keeps requests small."""


class SubscriberIndex:
    """Finds the subscribers of a key with one lookup per distinct prefix length, however many subscribers there are."""

    def __init__(self) -> None:
        self.by_prefix: dict[bytes, dict[WatchSubscriber, None]] = {}
        self._lengths: Counter[int] = Counter()

    def add(self, prefix: bytes, subscriber: WatchSubscriber) -> None:
        """Register a subscriber for all keys that start with `prefix`."""
        self.by_prefix.setdefault(prefix, {})[subscriber] = None
        self._lengths[len(prefix)] += 1

    def remove(self, prefix: bytes, subscriber: WatchSubscriber) -> None:
        del self.by_prefix[prefix][subscriber]
        if not self.by_prefix[prefix]:
            del self.by_prefix[prefix]
        self._lengths -= Counter([len(prefix)])

    def is_watched(self, key: bytes) -> bool:
        """Return True if any subscriber watches a prefix of `key`."""
        return any(key[:length] in self.by_prefix for length in self._lengths)

    def prefixes_of(self, key: bytes) -> list[bytes]:
        """Return the watched prefixes of `key`."""
        return [key[:length] for length in self._lengths if length <= len(key) and key[:length] in self.by_prefix]

    def subscribers_of(self, key: bytes) -> list[WatchSubscriber]:
        """Return the subscribers that watch a prefix of `key`."""
        return [subscriber for prefix in self.prefixes_of(key) for subscriber in self.by_prefix[prefix]]

    def all(self) -> list[WatchSubscriber]:
        return [subscriber for subscribers in self.by_prefix.values() for subscriber in subscribers]


def covering_prefixes(prefixes: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return at most PREFIXES_MAX prefixes that cover all the given ones, shortening the longest as needed."""
    kept = set(prefixes)
    while len(kept) > PREFIXES_MAX:
        length = max(map(len, kept)) * 3 // 4
        kept = {prefix[:length] for prefix in kept}
    return tuple(sorted(candidate for candidate in kept if not candidate.startswith(tuple(kept - {candidate}))))
