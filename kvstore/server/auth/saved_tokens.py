"""The copy of the offline tokens that a node keeps in its data directory, for a restart without a majority."""

import msgspec
import structlog

from kvstore.server.auth.tokens import TokenRecord, TokenStore

SAVE_INTERVAL_FRACTION = 0.01
"""The copy is saved at this fraction of the shortest offline time, which is how much of it a restart can cost."""
SAVE_INTERVAL_S_MIN = 0.5
"""The token table is not read more often than this, so a shorter interval would save nothing new."""
SAVE_INTERVAL_S_MAX = 60.0
"""One commit a minute is cheap, even on an idle node."""
CLOCK_STEP_MS_MAX = 1_000
"""How far the wall clock may have gone back during a restart. Time synchronisation makes such small corrections."""
log = structlog.get_logger()


class SavedTokens(msgspec.Struct, frozen=True):
    """The stored form of a node's offline tokens. Times are Unix milliseconds."""

    cluster_id: str
    version: int
    """The version of the token table at the last strong read."""
    tokens: list[TokenRecord]
    read_ms: int
    """When the last successful strong read of the token table started."""
    saved_ms: int
    age_ms: int
    """The time from that read until `saved_ms`, on the monotonic clock. Setting the wall clock does not change it."""

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def age_at(self, now_ms: int) -> int:
        """Return the milliseconds since the strong read, including the time for which the node was down."""
        return self.age_ms + max(0, now_ms - self.saved_ms)


class TokenSaver:
    """Loads a node's saved tokens, and decides when to save them again."""

    def __init__(self, store: TokenStore) -> None:
        self._store = store
        self._has_stored_copy = bool(store.load())
        self._saved: SavedTokens | None = None
        self._saved_s = float("-inf")

    def load(self, now_ms: int) -> SavedTokens | None:
        """Return the saved tokens, or None if there are none or this node must not trust them."""
        if not self._has_stored_copy:
            return None
        try:
            saved = msgspec.msgpack.decode(self._store.load(), type=SavedTokens)
        except msgspec.DecodeError as error:
            reason = f"they are corrupt: {error}"
        else:
            if saved.cluster_id != self._store.cluster_id:
                reason = "they belong to the cluster from which this data directory was copied"
            elif now_ms < saved.saved_ms - CLOCK_STEP_MS_MAX:
                reason = "the wall clock has been set back, so their age is unknown"
            else:
                return saved
        log.warning("ignoring the saved offline tokens; this node needs a majority to verify tokens", reason=reason)
        return None

    def save_if_due(self, current: SavedTokens, now_s: float, *, is_urgent: bool) -> None:
        """Save `current` if its tokens have changed, the saved times are out of date, or `is_urgent` is set."""
        if not current.tokens:
            if self._has_stored_copy:
                self._store.save(b"")
            self._saved = None
        elif is_urgent or self._is_due(current, now_s):
            self._store.save(current.encode())
            self._saved = current
            self._saved_s = now_s
        self._has_stored_copy = bool(current.tokens)

    def _is_due(self, current: SavedTokens, now_s: float) -> bool:
        saved = self._saved
        if saved is None or saved.tokens != current.tokens:
            return True
        offline_times_ms = [token.offline_ms or 0 for token in saved.tokens]
        interval_s = SAVE_INTERVAL_FRACTION * min(offline_times_ms) / 1000
        if now_s < self._saved_s + min(max(interval_s, SAVE_INTERVAL_S_MIN), SAVE_INTERVAL_S_MAX):
            return False
        # A node without a majority keeps saving the age until every offline time is over. Otherwise a restart with a
        # wall clock that was set back would return the time that has passed.
        return saved.read_ms != current.read_ms or saved.age_ms < max(offline_times_ms)
