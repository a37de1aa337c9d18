"""Tells the error responses of nodes from those of other servers, such as proxies.

Only a node knows whether it has applied a write. A proxy may respond with an error after it has forwarded the write,
for example with 503 when its connection to the node breaks.
"""

from typing import Any

PROBLEM_TYPE_PREFIX = "urn:kvstore:"
"""In every release, the `type` field of a node's error response is this prefix followed by the error code."""
REJECTED_BEFORE_FORWARDING = frozenset({400, 401, 403, 405, 407, 411, 413, 414, 415, 421, 426, 431})
"""The statuses with which a proxy rejects the form or the credentials of a request, instead of forwarding it.

A status that reports load, a timeout or a failure, such as 408, 429, 499, 503 or 507, may follow a forwarded request.
So may 404, which nginx sends in place of 502 if the configured error page is missing.
"""


def is_node_error(document: Any) -> bool:
    """Return True if a node wrote this decoded JSON body of an error response."""
    return isinstance(document, dict) and document.get("type") == f"{PROBLEM_TYPE_PREFIX}{document.get('code')}"
