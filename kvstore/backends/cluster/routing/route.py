"""Determines the key that a request concerns, and whether the request should go to that key's primary or any replica.

- Strong puts and deletes, fenced reads, atomic operations, vote proposals and lock changes go to the primary, which
  proposes all changes of the key. Any other node would forward them, which costs the cluster about a sixth more work.
- Under load, strong puts and deletes are spread over the replicas instead. One node is the primary of all keys with the
  same replicas, and it spends less time on writes that reach it in groups than on HTTP requests.
- Weak or eventual writes and all other reads go to any replica, because a node that is not a replica has no copy of the
  key.
- A request that waits for a lock is not routed. The primary keeps the lock's queue, and a client that waits at another
  node keeps its position if the primary fails.
- Batches of writes are spread likewise, by their first key, so that all nodes share the work of coordinating a load.
  A node forwards the operations of a batch together, so splitting the batch in the client would gain nothing.
- Listings and other batches are not routed. A listing involves all nodes anyway.

The destination is derived from the method, path, query and headers. The keys of a transaction or a batch are in its
body, so the caller supplies one of them (Request.routing_key), which decides where the request goes.
"""

from collections.abc import Mapping
from urllib.parse import unquote, unquote_to_bytes

from msgspec import Struct

from kvstore.api.operations import ATOMIC_PATHS
from kvstore.api.paths import ELECTIONS, KEYS, LOCKS, VOTES
from kvstore.cluster.model.locks.state import lock_key
from kvstore.cluster.model.locks.vote import vote_key

_BLIND_WRITES = ("PUT", "DELETE")
_READS = frozenset({"GET", "HEAD"})
_INTERNAL_KEY_ROUTES = ((LOCKS, lock_key), (VOTES, vote_key), (ELECTIONS, lock_key))


class Destination(Struct, frozen=True, gc=False):
    """The key that a request concerns, and the kind of node that should receive the request."""

    key: bytes
    """An application's key, or the internal key under which a lock or a vote is stored."""
    to_primary: bool
    """True if the request should go to the key's primary, and False if any replica of the key will do."""
    may_spread: bool = False
    """True if the request may go through any replica of the key while the primary is busy."""


def route_of(
    method: str, path: str, query: Mapping[str, str], headers: Mapping[str, str], *, waits: bool = False
) -> Destination | None:
    """Return the destination of a request, or None if all nodes can serve the request equally well.

    `path` is percent-encoded. `waits` is True if the request may wait for a lock. A request without a consistency level
    is assumed to be strong.
    """
    if waits:
        return None
    if path.startswith(KEYS):
        is_read = method in _READS
        to_primary = "KV-Fence" in headers if is_read else query.get("consistency", "strong") == "strong"
        raw = path[len(KEYS) :]
        return Destination(
            unquote_to_bytes(raw) if "%" in raw else raw.encode(), to_primary, to_primary and method in _BLIND_WRITES
        )
    if path.startswith(ATOMIC_PATHS):
        return Destination(unquote_to_bytes(path.split("/", 3)[3]), query.get("consistency", "strong") == "strong")
    for prefix, internal_key in _INTERNAL_KEY_ROUTES:
        if path.startswith(prefix):
            return Destination(internal_key(unquote(path[len(prefix) :])), method not in _READS)
    return None
