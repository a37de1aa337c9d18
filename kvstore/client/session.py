"""The asynchronous session. The versions that a session tracks are kept in cluster/model/sessions.py."""

from kvstore.backends.arguments import optional, to_text
from kvstore.backends.store import StoreOpener
from kvstore.client.methods.batches import AsyncBatches
from kvstore.client.methods.keys import AsyncKeys
from kvstore.client.methods.prefixes import AsyncListings
from kvstore.cluster.model.sessions import NEW, SessionVersions
from kvstore.errors import BadRequest
from kvstore.values import Consistency


class AsyncSession(AsyncKeys, AsyncBatches, AsyncListings):
    """A view of a client that guarantees read-your-writes and monotonic reads at any consistency level.

    A read through the session never returns an older version of a key than the session has already written or read.
    After a weak `incr()` or `append()`, every read or write of the key comes after that change.
    Listings and counts show the session's writes, and update the keys that it has used, but add no others.
    Create a session with the client's `session()` method. It works until the client is closed.
    """

    def __init__(self, opened: StoreOpener, consistency: Consistency | None, header: str | None) -> None:
        """Create a session. `opened` is a function that returns the client's open backend."""
        try:
            versions = SessionVersions(optional(to_text, "header", header) or NEW)
        except ValueError as error:
            raise BadRequest(f"Invalid session header: {error}.", code="bad-parameter", parameter="header") from None
        super().__init__(consistency, versions)
        self._open_store = opened

    @property
    def header(self) -> str:
        """The current state of the session as text, for example to store in a cookie.

        To continue the session elsewhere, pass it to `session()` on any client, or send it in the HTTP header
        `KV-Session`.
        """
        return str(self._session)
