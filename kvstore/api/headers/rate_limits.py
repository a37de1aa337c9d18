"""What the client and the server share about the rate limits of access tokens."""

from kvstore.errors import KvstoreError, Overloaded

RATE_LIMITED = "rate-limited"
"""The error code of a request that exceeded the rate limit of its access token."""
RENEWAL = "KV-Renewal"
"""The request header that marks part of a key's renewal. A flood of other requests does not get it rejected, and a rate
limit does not count it if it is a touch or a read.
"""


def is_rate_limited(error: object) -> bool:
    """Return True if a node rejected a request because of a rate limit. Such an error does not indicate an outage."""
    return isinstance(error, Overloaded) and error.code == RATE_LIMITED


def retry_after_s(error: KvstoreError) -> float:
    """Return the seconds until the node that reported a rate limit accepts the token's next request."""
    return float(error.fields.get("retry_after_s", 0.0))
