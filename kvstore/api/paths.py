"""Where things are in the HTTP API, and how its JSON has values: for nodes, and for those who call them."""

from __future__ import annotations

from base64 import b64encode
from urllib.parse import quote

KEYS, LOCKS, VOTES, ELECTIONS = "/v1/kv/", "/v1/locks/", "/v1/votes/", "/v1/elections/"
INCR, APPEND, TOUCH, GETSET = "/v1/incr/", "/v1/append/", "/v1/touch/", "/v1/getset/"
"""What stands before a key or a name."""
LISTING, HELD_LOCKS, BATCH, CLUSTER = "/v1/kv", "/v1/locks", "/v1/batch", "/v1/cluster"
TXN, COUNT, WATCH = "/v1/txn", "/v1/count", "/v1/watch"
PLACEMENT = "/v1/cluster/partitions"
STATS = "/v1/stats"
REPLICAS, CONSOLE = "/v1/replicas", "/ui"
PLAN, COMMIT, PROGRESS = "/v1/cluster/plan", "/v1/cluster/commit", "/v1/cluster/progress"
ABORT, RECOVER = "/v1/cluster/abort", "/v1/cluster/recover"
TOKENS, WHOAMI = "/v1/tokens", "/v1/whoami"
SNAPSHOTS, RESTORE = "/v1/snapshots", "/v1/restore"
ACCEPT_PARTIAL = f"{RESTORE}/accept-partial"
LIVE = "/livez"
EVENT_STREAM = "text/event-stream"
CALLS = "/v1/calls"
RANDOM_KEY = "kv-auto-"
"""What an idempotency key begins with that a client library has drawn. A node remembers such a key beside what it
writes, and others apart: so it has to know one again when a caller repeats the request with it."""


def key_path(key: str | bytes) -> str:
    """The percent-encoded path of a key: `/` stays, everything else that is not plain is escaped."""
    return KEYS + quote(key, safe="/")


def value_members(value: bytes) -> dict[str, str]:
    """A value as JSON can carry it: `value` where it is text, `value_base64` where it is not."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": b64encode(value).decode()}
