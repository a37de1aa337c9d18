"""Pure functions that decide up to which ballot (the GC watermark) tombstones can safely be purged."""

from collections.abc import Iterable

from kvstore.cluster.protocol.prepared import PREPARED_MS_MAX
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary
from kvstore.storage.record import Record

REQUEST_TIMEOUT_S_MAX = 60.0
"""The longest timeout that a client may set for a request (see kvstore/server/http/parsing/parameters.py)."""
MARGIN_S = 10.0
"""Extra time for messages that are still in flight when a request's deadline passes."""


def shortest_purge_after_s(clock_offset_max_s: float) -> float:
    """Return the lowest allowed setting for the age at which tombstones are purged.

    Safety does not depend on this limit. Writes older than the purged tombstones are rejected, and the limit only
    ensures that almost no running request is that old. The clock offset counts twice, because two clocks can be off in
    opposite directions.
    """
    return REQUEST_TIMEOUT_S_MAX + PREPARED_MS_MAX / 1000 + 2 * clock_offset_max_s + MARGIN_S


def blocks_watermark(copies: Iterable[Record | RowSummary | None], watermark: int) -> bool:
    """Return True if a key that differs between replicas prevents purging tombstones up to the ballot `watermark`.

    `copies` holds the key's record on each replica. The check uses each record's version, the ballot under which it was
    first proposed. A weak write that was proposed again can have a ballot above the watermark, but a version below it.
    A replica that has not received that write would treat it as superseded.
    """
    return any(copy is not None and NONE < copy.version <= watermark for copy in copies)
