"""The messages with which a node reads a block of a key range from a replica. storage/ranges.py has their contents."""

from msgspec import Struct

from kvstore.storage.ballot import Ballot
from kvstore.storage.ranges import RangeBlock, RangeQuery


class RangeReply(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False, tag=110):
    """The reply to ReadRange and ReadMarkedRange: what the replica has on disk in the first part of the range."""

    block: RangeBlock
    watermarks: dict[int, Ballot]
    """The replica's GC watermarks that are above those in the query, by partition."""
    lacking: dict[bytes, int] = {}
    """The first keys whose rows may lack a deferred or displaced write, each with the size of that write's value."""


class ReadRange(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False, tag=110):
    """Asks a replica for the digest of a key range, and optionally for its rows."""

    query: RangeQuery
    allows_unverified: bool = False
    """True for a weak read that no verified replica can serve. See NodeHealth.serves_weak_alone."""
    is_only_replica: bool = False
    """True if the read asks no other replica, so that this one must have checked its rows (replica/leaf_trust.py)."""
    wants_deferred: bool = False
    """As in ReadRecord."""
