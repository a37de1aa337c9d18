"""Tracks whether this cluster holds only part of a backup because a restore is unfinished.

The restore marker, a replicated register, is the source of truth. A node must know the marker's state without reading
it for every request, and even without a quorum. Each node therefore stores the newest state that it has seen in its
data directory, and sends it with every heartbeat. A node learns of a restore from any reachable peer that knows of it.
"""

from collections.abc import Callable

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.snapshot_entries import RestoreMarker

RESTORE_STATE = "restore_state"
"""The node metadata key that stores RestoreStatus.state as a decimal number."""
UNFINISHED = (
    "a restore is running or was interrupted, so this cluster has only part of its data. If `kvstore restore` is no "
    "longer running, run it again with the same backup. To serve the partial data instead, run "
    "`kvstore restore --accept-partial`"
)
log = structlog.get_logger()


class RestoreStatus:
    """Holds what this node knows about the most recent restore, and keeps that knowledge on disk."""

    def __init__(self, services: NodeServices) -> None:
        self._commits = services.commits
        self.state = int(services.engine.metadata.get(RESTORE_STATE, b"0"))
        """One number that encodes when the latest restore began and whether it has finished, or 0 if there was none.

        The number is twice the start time, minus one while the restore is unfinished. It only grows, so the higher of
        two states is the newer one.
        """
        self.is_unfinished = bool(self.state % 2)
        self.on_change: Callable[[], None] = lambda: None
        """Is called when this node learns that a restore has begun or ended."""

    @property
    def began_ms(self) -> int:
        """Return the time at which the most recent restore began, in Unix milliseconds."""
        return (self.state + 1) // 2

    def observe(self, marker: RestoreMarker) -> None:
        """Update this node's restore status from the marker, the replicated key that tracks an unfinished restore."""
        self.merge(2 * marker.began_ms - (not marker.is_done))

    def merge(self, state: int) -> None:
        """Adopt another report of the restore's state if it is newer. It is on disk no later than any later write."""
        if state <= self.state:
            return
        was_unfinished = self.is_unfinished
        self.state = state
        self.is_unfinished = bool(state % 2)
        self._commits.set_metadata(RESTORE_STATE, str(state).encode())
        self.on_change()
        if self.is_unfinished:
            log.warning("restore unfinished: this node rejects requests for data", reason=UNFINISHED)
        elif was_unfinished:
            log.info("the restore has ended, and this node serves data again")
