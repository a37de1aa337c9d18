"""Describes one request to a cluster: what to send, and whether a retry is safe if the response is lost."""

from collections.abc import Awaitable, Callable, Mapping

from msgspec import Struct

from kvstore.api.headers.rate_limits import RENEWAL
from kvstore.api.paths import ELECTIONS, GENERATED_KEY_PREFIX, LOCKS, REGISTRATION
from kvstore.backends.cluster.transport.messages import READ_METHODS, NodeResponse
from kvstore.errors import KvstoreError

UNDRAWN_KEY = GENERATED_KEY_PREFIX
"""Stands for a generated idempotency key until an attempt needs one. Most writes get a request id instead."""


class Request(Struct, frozen=True):
    """One logical request to a cluster, which may take several attempts at several nodes."""

    method: str
    path: str
    """The percent-encoded path."""
    query: Mapping[str, str] = {}
    headers: Mapping[str, str] = {}
    body: bytes | Callable[[float], bytes] = b""
    """The request body, or a function that builds the body of each attempt from the remaining lock wait in seconds."""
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
    """The error class which shows, on a retry after a lost response, that the first attempt was applied.

    For example, LockLost on a retried release means that the first release succeeded. The caller gets AlreadyApplied
    instead of such an error.
    """
    unknown_if: type[KvstoreError] | None = None
    """The error class that a retry may get only because an earlier attempt, whose response was lost, was applied.

    Such an error does not prove that the write failed, so the caller gets OutcomeUnknown instead.
    """
    idempotency_key: str | None = None
    is_key_optional: bool = False
    """Whether the client generated the idempotency key. A generated key is left out for a node that cannot accept it.
    """
    may_have_id: bool = False
    """Whether the write may use a request id (a client id and a sequence number) as its idempotency key.

    A request id is cheaper for the cluster than a random idempotency key (see pool/request_ids.py).
    """
    change_id: str | None = None
    """The id by which a node recognizes the retry of a weak increment or append. No other node knows that id."""
    has_weak_append: bool = False
    """Whether the request must go to the node that has the client's earlier weak appends (pool/append_node.py)."""
    outbox_endpoint: str | None = None
    """The endpoint to try first, because a weak change that the request concerns may still wait there."""
    release_token: Callable[[str, float], Awaitable[bool]] | None = None
    """A function that releases the lock in case an acquire attempt got it but the response was lost.

    The function takes the attempt's lock token and a timeout in seconds. It returns False if the release should be
    retried later.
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
    routing_key: bytes | None = None
    """For a request with several keys, the key to whose primary the request is sent.

    A transaction uses its lowest key, whose primary also stores the transaction's commit status. A batch uses its first
    key, which spreads the work of coordinating a bulk load over the nodes.
    """
    is_open_ended: bool = False
    """Whether the node works on the request for up to half of its timeout, and then says where to continue."""
    lasting_code: str | None = None
    """The code of an otherwise temporary error after which this request is not sent to the same node again."""
    waits_for_rate_limit: bool = True
    needs_level: bool = False
    """Whether the request has an increment or an append, and names no level.

    If a node rejects its generated idempotency key, the caller gets that error, and sends the request again with the
    level that the error names. Only a weak change that names its level has a change id and keeps its order.
    """
    on_error_response: Callable[[NodeResponse], None] | None = None
    """Receives each response with an error status, whose headers the raised error does not keep."""

    @property
    def is_read(self) -> bool:
        """Return True if the request's HTTP method is GET or HEAD."""
        return self.method in READ_METHODS

    @property
    def is_lease_update(self) -> bool:
        """Return True if the request renews or releases a lease, or renews a key."""
        is_marked = RENEWAL in self.headers or REGISTRATION in self.headers
        return is_marked or (self.path.startswith((LOCKS, ELECTIONS)) and self.method in ("PUT", "DELETE"))

    @property
    def is_renewal(self) -> bool:
        return self.is_lease_update and self.method != "DELETE"

    @property
    def renews_lock(self) -> bool:
        return self.method == "PUT" and self.path.startswith((LOCKS, ELECTIONS))

    @property
    def is_weak(self) -> bool:
        """Return True if the request's consistency level is weak or eventual, so that it needs no quorum by default."""
        return self.query.get("consistency", "strong") != "strong"

    @property
    def stays_near(self) -> bool:
        """Return True if the nearest node should get the request even while that node reaches no quorum."""
        query = self.query
        if not query:
            return False
        return self.is_weak or "max-staleness" in query or "local" in (query.get("r"), query.get("w"))


class AlreadyApplied(Exception):
    """Raised when a response was lost, and the error of the retry proves that the earlier attempt was applied."""
