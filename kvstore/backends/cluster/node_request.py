"""Describes one request to a cluster: what to send, and whether a retry is safe if the response is lost."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from msgspec import Struct

from kvstore.backends.cluster.transport.messages import READ_METHODS, NodeResponse
from kvstore.errors import KvstoreError


class Request(Struct, frozen=True):
    """One logical request to a cluster, which may take several attempts at several nodes."""

    method: str
    path: str
    """The percent-encoded path."""
    query: Mapping[str, str] = {}
    headers: Mapping[str, str] = {}
    body: bytes | Callable[[float], bytes] = b""
    """The body, or a function that builds the body for each attempt from the seconds that remain to wait for a lock."""
    may_repeat: bool = False
    """Whether applying the write twice is harmless, so that it may be retried after a lost response."""
    wait_s: float = 0.0
    """How long the node may wait for a lock before it responds. This time is added to the timeout."""
    ttl_s: float | None = None
    """The TTL of the written value. It counts from the start of the request, unless there is an idempotency key."""
    only: str | None = None
    """If set, the request goes to this endpoint and no other."""
    is_timed: bool = True
    """Whether to send the `timeout` query parameter. A few routes do not accept that parameter."""
    done_if: type[KvstoreError] | None = None
    """An error class that, after a lost response, proves that the earlier attempt was applied.

    The caller gets AlreadyApplied instead of that error.
    """
    unknown_if: type[KvstoreError] | None = None
    """An error class that, after a lost response, may have been caused by the earlier attempt itself.

    The caller gets OutcomeUnknown instead of that error.
    """
    idempotency_key: str | None = None
    is_key_optional: bool = False
    """Whether the client generated the idempotency key. A generated key is left out for a node that cannot accept it.
    """
    may_have_id: bool = False
    """Whether a request id may replace the generated idempotency key, which is cheaper (see pool/request_ids.py)."""
    release_token: Callable[[str, float], Awaitable[bool]] | None = None
    """A function that releases the lock token of an attempt whose response was lost.

    It takes the token and a timeout in seconds, and returns False if the release should be retried later.
    """
    lock_tokens: dict[str, NodeResponse | None] | None = None
    """If set, each attempt uses a new lock token, and the tokens that may hold the lock are recorded in this
    dictionary.

    Each token maps to its response, or to None if no response arrived.
    """
    waiting_since_s: float | None = None
    """The event loop time at which the caller began to wait for the lock. It determines the position in the lock's
    queue.
    """
    lowest_key: bytes | None = None
    """The lowest key of a transaction. The transaction goes to this key's primary, which also stores the transaction
    record.
    """

    @property
    def is_read(self) -> bool:
        """Return True if the request's HTTP method is GET or HEAD."""
        return self.method in READ_METHODS


class AlreadyApplied(Exception):
    """Raised when a response was lost, and the error of the retry proves that the earlier attempt was applied."""
