"""The URL paths of the HTTP API and a few other protocol constants, shared by the server and its clients.

A path that ends with a slash is followed by a key, or by the name of a lock, a vote or an election. The paths of the
atomic operations are in operations.py.
"""

from base64 import b64encode
from urllib.parse import quote

KEYS = "/v1/kv/"
LOCKS = "/v1/locks/"
OBSERVE = "/v1/observe/"
BREAK_LOCK = "/v1/break-lock/"
VOTES = "/v1/votes/"
ELECTIONS = "/v1/elections/"
LISTING = "/v1/kv"
HELD_LOCKS = "/v1/locks"
BATCH = "/v1/batch"
CLUSTER = "/v1/cluster"
CLUSTER_HEALTH = f"{CLUSTER}/health"
TXN = "/v1/txn"
COUNT = "/v1/count"
USAGE = "/v1/usage"
WATCH = "/v1/watch"
WATCH_COMPARE = "/v1/watch/compare"
WATCH_PROGRESS = "/v1/watch/progress"
PLACEMENT = "/v1/cluster/partitions"
STATS = "/v1/stats"
HOT_KEYS = "/v1/stats/keys"
REPLICAS = "/v1/replicas"
CONSOLE = "/ui"
PLAN = "/v1/cluster/plan"
COMMIT = "/v1/cluster/commit"
PROGRESS = "/v1/cluster/progress"
ABORT = "/v1/cluster/abort"
RECOVER = "/v1/cluster/recover"
HISTORY = "/v1/history"
POLICIES = "/v1/policies"
POLICY_HARMS = "/v1/policies/harms"
TOKENS = "/v1/tokens"
WHOAMI = "/v1/whoami"
SNAPSHOTS = "/v1/snapshots"
RESTORE = "/v1/restore"
ACCEPT_PARTIAL = f"{RESTORE}/accept-partial"
COPY_MARKS = "/v1/copy-marks"
COPY_SOURCES = "/v1/copy-sources"
PROMOTION = "/v1/promotion"
COPY = "KV-Copy"
"""The request header that marks a write as that of `kvstore copy`, which a promoted cluster rejects."""
EXEMPT_POLICIES = "KV-Exempt-Policies"
"""The request header that names the policies whose limits do not apply to a batch, as in `prefix=a%2F&prefix=b%2F`."""
LIVE = "/livez"
EVENT_STREAM = "text/event-stream"
CALLS = "/v1/calls"
GENERATED_KEY_PREFIX = "kv-auto-"
"""The prefix of the idempotency keys that a client library generates.

A node stores a request's result in one of two places: with the written data if the idempotency key was generated, and
separately if the user chose it. The prefix tells the node where to look when the request is retried.
"""

UNKNOWN_PATH_DETAIL = "Nothing is served under this path; see /openapi.json."
"""The `detail` of the 404 response to a path that the node does not serve. This text is part of the protocol.

An unknown path and a missing key both have the code `not-found`. Clients of every release tell them apart by this text,
so it must stay byte for byte.
"""
REGISTRATION = "KV-Registration"
"""The request header that marks a write as that of a registered key, which a rollback then leaves alone."""
CHANGES = "/v1/changes"
VALUE_LENGTH = "KV-Value-Length"
"""The response header with the size of a value. A proxy may drop Content-Length, and then break off unnoticed."""


def is_generated_key(idempotency_key: str | None) -> bool:
    """Return True if a client generated this idempotency key. A caller can only have it from an OutcomeUnknown."""
    return idempotency_key is not None and idempotency_key.startswith(GENERATED_KEY_PREFIX)


def key_path(key: str | bytes) -> str:
    """Return the URL path of a key. Special characters are percent-encoded, except for `/`."""
    return KEYS + quote(key, safe="/")


def value_fields(value: bytes) -> dict[str, str]:
    """Return the JSON field for a value: `value` if the value is valid UTF-8, and `value_base64` otherwise."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": b64encode(value).decode()}
