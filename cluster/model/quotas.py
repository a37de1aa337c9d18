"""What keys and their histories count toward a quota, and which writes it refuses, in a cluster and in a file."""

from collections.abc import Collection, Iterator, Mapping

from msgspec import Struct

from kvstore.cluster.model.coverage import FOREVER
from kvstore.cluster.model.history import Author, History
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.requests import OverQuota


class Usage(Struct, frozen=True, array_like=True, gc=False):
    """A number of live keys and a size in bytes, or a change of those."""

    keys: int = 0
    size: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.keys + other.keys, self.size + other.size)

    def __sub__(self, other: Usage) -> Usage:
        return Usage(self.keys - other.keys, self.size - other.size)

    def __mul__(self, factor: int) -> Usage:
        return Usage(self.keys * factor, self.size * factor)

    def at_least(self, other: Usage) -> Usage:
        return Usage(max(self.keys, other.keys), max(self.size, other.size))


NOTHING = Usage()
Growth = dict[bytes, Usage]
"""What a request adds to the usage of each prefix with a quota. It is empty if no quota can refuse the request."""


def usage_of(key: bytes, size: int | None) -> Usage:
    """Return the usage of a key whose value has this size, or that has no value."""
    return NOTHING if size is None else Usage(1, len(key) + size)


def history_parts(history: History, keep_versions: int, keep_for_ms: int) -> Iterator[tuple[int, int]]:
    """Yield the size of each entry and page within the limit on versions, and the time until which it counts.

    Only the head is read, so the entries of a page count as equally large, and as old as the newest of them.
    """
    left = min(history.count or history.stored_count, keep_versions or FOREVER)
    replaced_ms = FOREVER
    for entry in history.entries[:left]:
        until_ms = min(replaced_ms, entry.absent_since_ms) + keep_for_ms if keep_for_ms else FOREVER
        yield history.size_of([entry]), min(until_ms, FOREVER)
        replaced_ms = entry.time_ms
    left -= len(history.entries)
    for page in history.pages:
        if left <= 0:
            return
        size = page.size
        if size is None:
            size = history.size_of(history.entries) * page.length // len(history.entries)
        yield size * min(left, page.length) // page.length, page.replaced_ms + keep_for_ms if keep_for_ms else FOREVER
        left -= page.length


def history_size(history: History, keep_versions: int, keep_for_ms: int, now_ms: int) -> int:
    return sum(size for size, until_ms in history_parts(history, keep_versions, keep_for_ms) if until_ms > now_ms)


def change_of(history: History, before: int | None, after: int | None, policy: Policy, now_ms: int) -> Usage:
    """Return the change of usage that a quota judges if the key of `history` gets a value of another size, or none."""
    old, new = usage_of(history.key, before), usage_of(history.key, after)
    if not policy.keep_versions or before is after is None:
        return new - old
    kept = 0
    if policy.keep_versions > 1:  # A value that is older than the history gets an entry when it is replaced.
        kept = (
            history_size(history, policy.keep_versions - 1, policy.keep_for_ms, now_ms) if history.entries else old.size
        )
    change = (
        new - old + Usage(0, new.size + kept - history_size(history, policy.keep_versions, policy.keep_for_ms, now_ms))
    )
    return Usage(change.keys, min(change.size, 0)) if new.size < old.size else change


def growth_of(
    changes: Collection[tuple[bytes, Usage]], quotas: Mapping[bytes, Policy], author: Author | None = None
) -> Growth:
    """Add up the changes of the keys of one atomic request, so that it may use the space that it frees."""
    totals: Growth = {}
    for key, change in changes:
        for prefix in filter(key.startswith, quotas):
            totals[prefix] = totals.get(prefix, NOTHING) + change
    growth = {}
    for prefix, total in totals.items():
        limited = Usage(quotas[prefix].keys_max and total.keys, quotas[prefix].bytes_max and total.size)
        if (added := limited.at_least(NOTHING)) != NOTHING and not (author and prefix in author.exempt_policies):
            growth[prefix] = added
    return growth


def excess_of(prefix: bytes, quota: Policy, usage: Usage, added: Usage) -> OverQuota | None:
    if added.keys and 0 < quota.keys_max < usage.keys + added.keys:
        return OverQuota(prefix, "keys", usage.keys, quota.keys_max, added.keys)
    if added.size and 0 < quota.bytes_max < usage.size + added.size:
        return OverQuota(prefix, "bytes", usage.size, quota.bytes_max, added.size)
    return None
