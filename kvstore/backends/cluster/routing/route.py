"""What a request is about, and which node spares the others work. Pure.

    strong put or delete, a read under a fence,      the key's primary, which proposes all changes of the key: any
    an edit, a vote, a step of a lock                other node hands it on, at some sixth more work for all of them
    weak or eventual put or delete, any other read   a replica, where not every node is one: any other node holds
                                                     nothing of the key, and has to ask
    acquiring a lock with a wait                     nobody in particular: the line is kept by the primary, and who
                                                     waits at another node keeps the place when that one dies
    listing, batch                                   nobody in particular: a listing asks all nodes anyway, and what a
                                                     batch hands on travels together: splitting it gains nothing

All of this is read from the path and the headers. A transaction has its keys in its body, so the client names the
lowest of them itself, and sends the transaction to that key's primary.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import unquote, unquote_to_bytes

from kvstore.api.paths import APPEND, ELECTIONS, GETSET, INCR, KEYS, LOCKS, TOUCH, VOTES
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.state import lock_key
from kvstore.cluster.model.locks.vote import vote_key

_READS = frozenset({"GET", "HEAD"})
_INTERNAL_KEY_ROUTES = ((LOCKS, lock_key), (VOTES, vote_key), (ELECTIONS, lock_key))
_ATOMIC_OPERATIONS = (INCR, APPEND, TOUCH, GETSET)


class Destination(NamedTuple):
    """Where a request wants to go."""

    key: bytes
    """The register that it is about: a key of applications, or that of a lock or vote."""
    to_primary: bool
    """Else any replica is as good."""


def route_of(
    method: str, path: str, query: Mapping[str, str], headers: Mapping[str, str], *, waits: bool = False
) -> Destination | None:
    """The route of a request; None where all nodes are alike. waits: for a lock that others hold.

    path: percent-encoded. A level that the request does not name is taken to be strong.
    """
    if waits:
        return None
    if path.startswith(KEYS):
        is_read = method in _READS
        to_primary = "KV-Fence" in headers if is_read else query.get("consistency", Level.STRONG) == Level.STRONG
        raw = path[len(KEYS) :]
        return Destination(unquote_to_bytes(raw) if "%" in raw else raw.encode(), to_primary)
    if path.startswith(_ATOMIC_OPERATIONS):
        return Destination(unquote_to_bytes(path.split("/", 3)[3]), True)
    for prefix, internal_key in _INTERNAL_KEY_ROUTES:
        if path.startswith(prefix):
            return Destination(internal_key(unquote(path[len(prefix) :])), method not in _READS)
    return None
