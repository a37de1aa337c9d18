"""Route, which says how to handle a request. The routes themselves are defined in ../routes.py."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from kvstore.errors import KvstoreError
from kvstore.server.http.access.authorization import ProtectedRoute
from kvstore.server.http.parsing.key_uses import FindKeyUse
from kvstore.server.http.request_types import Headers
from kvstore.server.http.responses.response import Response
from kvstore.server.stats.key_sample import Access

type Serve[Context] = Callable[[Context], Awaitable[Response | None]]
"""`Context` is always RequestContext, which refers to its route and therefore cannot be imported here."""
HeaderCheck = Callable[[Headers], None]


@dataclass(frozen=True, slots=True)
class Route[Context](ProtectedRoute):
    """The handler for one HTTP method of one path, and the checks that a request must pass before the handler runs."""

    operation: str
    """The name under which the route's requests are counted; see ../operation_names.py."""
    serve: Serve[Context]
    """The handler. It returns the response, or None if it will send the response through the RequestContext."""
    check_headers: HeaderCheck
    """Raises a KvstoreError if the request has headers that the route does not support.

    Each route has its own object, which is the key under which a parse cache notes that its headers have passed.
    """
    serve_fast: Callable[[Context, bytes], None] | None = None
    """A synchronous handler for requests that arrive with their complete body. It saves the cost of creating an asyncio
    task.
    """
    replay: Callable[[Context, KvstoreError], Awaitable[Response]] | None = None
    """Looks up the stored response to a request with an Idempotency-Key before it is rejected.

    An earlier attempt may have succeeded.
    """
    find_key_use: FindKeyUse | None = None
    """Finds the keys whose policies apply. Every route with a consistency level has it."""
    access: Access | None = None
    """How the key or name in the path counts in the sample of hot keys, or None if it does not count."""
    is_polled: bool = False
    """Whether the console reads the route periodically. Its requests then count as monitoring, not as operations."""
    is_rate_limited: bool = True
    """Whether a request counts against its token's rate limit. A request of the kind VITAL never does."""
    renewal: Route[Context] | None = None
    """The route for a request with KV-Renewal whose token has a rate limit. Its handler applies the limit."""
