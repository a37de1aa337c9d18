"""Pure functions that work out which keys differ between two replicas, from their digests and rows.

A key differs if its accepted ballots differ. The record with the higher ballot is the newer one, whichever replica
holds it, and the acceptor applies the same rule. There is one exception. If one replica has a tombstone at or below the
GC watermark and the other has nothing, the second replica has already purged the tombstone and the first soon will.
The watermark does not show whether a tombstone with fencing tokens may be purged, so such a tombstone is repaired.

A key also differs if both replicas have the same ballot but different fencing tokens. Neither record is newer then, and
the repair gives both replicas the tokens of both.
"""

from collections.abc import Iterable, Mapping
from math import inf
from typing import NamedTuple

from kvstore.cluster.replica.hash_trees import LEAVES, digest
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary

RUN_LEAVES = 16
"""The number of hash tree leaves that one request may compare, however many rows they have."""
RUN_ROWS = 1_000
"""The approximate number of rows up to which one request compares more than RUN_LEAVES leaves."""
GAP_LEAVES = 3
"""Two differing hash tree leaves are compared in one request if at most this many equal leaves lie between them."""
GAP_ROWS = 32
"""A wider gap is allowed if it has about this many rows or fewer, which cost less than another database query."""


class Difference(NamedTuple):
    """A key whose record differs between this node and a peer. A side that has no record is None."""

    key: bytes
    local: RowSummary | None
    remote: RowSummary | None

    @property
    def is_local_newer(self) -> bool:
        """Return True if this node has the newer record, so that the peer is the replica to repair."""
        return ballot_of(self.local) > ballot_of(self.remote)

    @property
    def only_fences_differ(self) -> bool:
        """Return True if both replicas hold the same write, and only the key's fencing tokens differ."""
        return self.local is not None and self.remote is not None and self.local.ballot == self.remote.ballot


def ballot_of(row: RowSummary | None) -> int:
    """Return the ballot of the row's record, or NONE if there is no record."""
    return row.ballot if row is not None else NONE


def rows_by_digest(rows: Iterable[RowSummary]) -> dict[int, RowSummary]:
    """Index rows by their hash tree digest. Skip rows that hold only a Paxos promise and no record."""
    return {digest(row.key, row.ballot, row.fences): row for row in rows if row.ballot != NONE}


def find_differing_rows(
    own: Mapping[int, RowSummary], missing: Iterable[int], peer_rows: Iterable[RowSummary]
) -> list[Difference]:
    """Return the keys that differ between this node and a peer, sorted by key.

    Args:
        own: This node's rows, by digest.
        missing: The digests in `own` that the peer does not have.
        peer_rows: The peer's rows whose digests are not in `own`.
    """
    local = {row.key: row for row in (own.get(row_digest) for row_digest in missing) if row is not None}
    remote = {row.key: row for row in peer_rows if row.ballot != NONE}
    return [Difference(key, local.get(key), remote.get(key)) for key in sorted(local.keys() | remote.keys())]


def is_awaiting_purge(difference: Difference, watermark: int, now_ms: int) -> bool:
    """Return True if a key differs only because one replica has purged its tombstone and the other has not yet.

    Repairing such a key would only bring back a tombstone that has to be purged again. An expired value counts as a
    tombstone. `watermark` is the higher of the two replicas' GC watermarks.
    """
    row = difference.local or difference.remote
    if row is None or (difference.local is not None and difference.remote is not None) or row.ballot > watermark:
        return False
    return not row.fences and (row.tombstone or 0 < row.expires_at_ms <= now_ms)


def leaf_runs(leaves: Iterable[int], rows_per_leaf: float = inf) -> list[tuple[int, int]]:
    """Group a partition's differing hash tree leaves into (first leaf, count) ranges, one for each request."""
    gap = max(GAP_LEAVES, GAP_ROWS / rows_per_leaf)
    length = min(LEAVES, max(RUN_LEAVES, RUN_ROWS // rows_per_leaf))
    found: list[tuple[int, int]] = []
    for leaf in sorted(leaves):
        if found:
            first, count = found[-1]
            is_near = leaf - (first + count) <= gap and leaf - first < length
            if is_near and leaf // LEAVES == first // LEAVES:
                found[-1] = (first, leaf - first + 1)
                continue
        found.append((leaf, 1))
    return found
