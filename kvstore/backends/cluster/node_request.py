"""Describes one request to a cluster: what to send, and what is safe if its response is lost."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from msgspec import Struct

from kvstore.backends.cluster.transport.messages import READ_METHODS, NodeResponse
from kvstore.errors import KvstoreError


class Request(Struct, frozen=True):
    """A request, which may take several attempts at several nodes."""

    method: str
    path: str
    """The percent-encoded path."""
    query: Mapping[str, str] = {}
    headers: Mapping[str, str] = {}
    body: bytes | Callable[[float], bytes] = b""
    """A function is called for each attempt, with the seconds that are left to wait for a lock."""
    may_repeat: bool = False
    """Whether the write does no harm if it is applied twice."""
    wait_s: float = 0.0
    """How long the node may wait for a lock before it responds. This time is added to the timeout."""
    ttl_s: float | None = None
    """How long the value lasts from now, however many attempts it takes to write it."""
    only: str | None = None
    """If set, the request goes to this endpoint and no other."""
    is_timed: bool = True
    """Whether the request has the `timeout` parameter. A few routes do not accept it."""
    done_if: type[KvstoreError] | None = None
    """An error that, after a lost response, proves that the earlier attempt was applied. It becomes AlreadyApplied."""
    unknown_if: type[KvstoreError] | None = None
    """An error that, after a lost response, may have been caused by the earlier attempt. It becomes OutcomeUnknown."""
    idempotency_key: str | None = None
    is_key_optional: bool = False
    """Whether the client chose the idempotency key itself. It is then left out for a node that cannot accept it."""
    may_have_id: bool = False
    """Whether a request id may replace the optional key. That makes the write cheaper: see request_ids.py."""
    release_token: Callable[[str, float], Awaitable[bool]] | None = None
    """Releases the lock token of an attempt whose response was lost, in the given seconds. Returns whether it did."""
    lock_tokens: dict[str, NodeResponse | None] | None = None
    """If set, each attempt has a new lock token. Tokens that may hold the lock are left here, with their responses."""
    waiting_since_s: float | None = None
    """When the caller began to wait for the lock, by the event loop's clock. It decides the place in the queue."""
    lowest_key: bytes | None = None
    """Set for a transaction. It is sent to this key's primary, which also holds the register of its decision."""

    @property
    def is_read(self) -> bool:
        """Return True if the request's method never changes anything."""
        return self.method in READ_METHODS


class AlreadyApplied(Exception):
    """A response was lost, and the error of the next attempt proves that the earlier attempt was applied."""
