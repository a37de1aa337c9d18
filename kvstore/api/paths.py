"""Where things are in the HTTP API, and how its JSON has values: for nodes, and for those who call them."""

from __future__ import annotations

from base64 import b64encode
from urllib.parse import quote

KEYS = "/v1/kv/"
LOCKS = "/v1/locks/"
VOTES = "/v1/votes/"
ELECTIONS = "/v1/elections/"
INCR = "/v1/incr/"
APPEND = "/v1/append/"
TOUCH = "/v1/touch/"
GETSET = "/v1/getset/"
"""What stands before a key or a name."""
LISTING = "/v1/kv"
HELD_LOCKS = "/v1/locks"
BATCH = "/v1/batch"
CLUSTER = "/v1/cluster"
TXN = "/v1/txn"
COUNT = "/v1/count"
WATCH = "/v1/watch"
PLACEMENT = "/v1/cluster/partitions"
STATS = "/v1/stats"
REPLICAS = "/v1/replicas"
CONSOLE = "/ui"
PLAN = "/v1/cluster/plan"
COMMIT = "/v1/cluster/commit"
PROGRESS = "/v1/cluster/progress"
ABORT = "/v1/cluster/abort"
RECOVER = "/v1/cluster/recover"
TOKENS = "/v1/tokens"
WHOAMI = "/v1/whoami"
SNAPSHOTS = "/v1/snapshots"
RESTORE = "/v1/restore"
ACCEPT_PARTIAL = f"{RESTORE}/accept-partial"
LIVE = "/livez"
EVENT_STREAM = "text/event-stream"
CALLS = "/v1/calls"
GENERATED_KEY_PREFIX = "kv-auto-"
"""What an idempotency key begins with that a client library has drawn. A node remembers such a key beside what it
writes, and others apart: so it has to know one again when a caller repeats the request with it."""

UNKNOWN_PATH_DETAIL = "Nothing is served under this path; see /openapi.json."
"""The `detail` of the 404 response to a path that the node does not serve. This text is part of the protocol.

An unknown path and a missing key both have the code `not-found`. Clients of every release tell them apart by this text,
so it must stay byte for byte.
"""


def key_path(key: str | bytes) -> str:
    """The percent-encoded path of a key: `/` stays, everything else that is not plain is escaped."""
    return KEYS + quote(key, safe="/")


def value_fields(value: bytes) -> dict[str, str]:
    """A value as JSON can carry it: `value` where it is text, `value_base64` where it is not."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": b64encode(value).decode()}
