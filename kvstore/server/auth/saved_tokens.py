"""The copy of the offline tokens that a node keeps in its data directory, for a restart without a majority."""

from __future__ import annotations

import msgspec
import structlog

from kvstore.server.auth.tokens import TokenRecord

SAVE_INTERVAL_FRACTION = 0.01
"""The copy is saved at this fraction of the shortest offline time, which is how much of it a crash can cost."""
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


def decode(stored: bytes, cluster_id: str, now_ms: int) -> SavedTokens | None:
    """Decode the saved tokens. Return None if there are none, or if this node must not trust them."""
    if not stored:
        return None
    try:
        saved = msgspec.msgpack.decode(stored, type=SavedTokens)
    except msgspec.DecodeError as error:
        reason = f"they are corrupt: {error}"
    else:
        if saved.cluster_id != cluster_id:
            reason = "they belong to the cluster from which this data directory was copied"
        elif now_ms < saved.saved_ms - CLOCK_STEP_MS_MAX:
            reason = "the wall clock has been set back, so their age is unknown"
        else:
            return saved
    log.warning("ignoring the saved offline tokens; this node needs a majority to verify tokens", reason=reason)
    return None


def save_interval_s(offline_tokens: list[TokenRecord]) -> float:
    shortest_s = min(token.offline_ms or 0 for token in offline_tokens) / 1000
    return min(max(SAVE_INTERVAL_FRACTION * shortest_s, SAVE_INTERVAL_S_MIN), SAVE_INTERVAL_S_MAX)
