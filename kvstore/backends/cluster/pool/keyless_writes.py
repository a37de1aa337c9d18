"""Remembers for which writes a node has rejected a generated idempotency key, which saves their first round trip.

A node rejects such a key if the write is weak by default. A write without a key is never retried after a lost response,
so the writes of other prefixes must keep theirs.
"""

from urllib.parse import quote

from kvstore.api.paths import BATCH, LISTING
from kvstore.backends.cluster.node_request import Request
from kvstore.errors import KvstoreError

KEYLESS_S = 2.0
"""How long a rejection is remembered."""
REJECTIONS_MAX = 64
"""Each write looks at all remembered rejections, so older ones are dropped beyond this number."""


class KeylessWrites:
    def __init__(self) -> None:
        self.until_s: dict[tuple[tuple[object, ...], str], float] = {}
        """When each rejection ends, oldest first. It covers a kind of write, and the keys with a quoted prefix."""

    def note_rejection(self, endpoint: str, request: Request, error: KvstoreError, now_s: float) -> None:
        """Remember a rejection. Without `weak_prefix` it holds for all keys, and with None only for this request."""
        if isinstance(prefix := error.fields.get("weak_prefix", ""), str):
            scope = _kind_of(endpoint, request), quote(prefix, safe="/")
            self.until_s.pop(scope, None)
            self.until_s[scope] = now_s + KEYLESS_S

    def includes(self, endpoint: str, request: Request, now_s: float) -> bool:
        """Return True if the node would probably reject a generated key for this request."""
        until_s = self.until_s
        for scope, end_s in [*until_s.items()]:
            if end_s <= now_s or len(until_s) > REJECTIONS_MAX:
                until_s.pop(scope, None)
        if not until_s or not request.is_key_optional or request.needs_level:
            return False
        kind, key = _kind_of(endpoint, request), "".join(request.path.split("/", 3)[3:])
        return any(other == kind and key.startswith(prefix) for other, prefix in [*until_s])


def _kind_of(endpoint: str, request: Request) -> tuple[object, ...]:
    """Return what determines, apart from the key, whether a node accepts a generated idempotency key."""
    return endpoint, request.method, request.query.get("consistency"), request.path in (BATCH, LISTING)
