"""Track whether this cluster holds only part of a backup.

The restore mark, a replicated register, is the source of truth. A node must know its state without reading it for
every request, and even without a quorum. Each node therefore stores the newest state that it has seen in its data
directory, and sends it with every heartbeat. A node that can reach any peer that knows of a restore learns of it too.
"""

from __future__ import annotations

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.snapshot_entries import RestoreMarker

RESTORE_STATE = "restore_state"
"""The fact that stores RestoreStatus.state as a decimal number."""
UNFINISHED = (
    "a restore is running or was interrupted, so this cluster has only part of its data. If `kvstore restore` is no "
    "longer running, run it again with the same backup. To serve the partial data instead, run "
    "`kvstore restore --accept-partial`"
)
log = structlog.get_logger()


class RestoreStatus:
    """What one node knows about the most recent restore."""

    def __init__(self, services: NodeServices) -> None:
        self._commits = services.commits
        self.state = int(services.engine.metadata.get(RESTORE_STATE, b"0"))
        """Twice the time at which that restore began, minus one while it is unfinished; 0 if there was none.

        The number only grows, so the higher of two states is the newer one."""
        self.is_unfinished = bool(self.state % 2)

    @property
    def began_ms(self) -> int:
        """When the most recent restore began, in Unix milliseconds."""
        return (self.state + 1) // 2

    def observe(self, marker: RestoreMarker) -> None:
        """Record a mark that was read from the register or written to it."""
        self.merge(2 * marker.began_ms - (not marker.is_done))

    def merge(self, state: int) -> None:
        """Adopt the state if it is newer. It reaches the disk no later than any record that is accepted afterwards."""
        if state <= self.state:
            return
        was_unfinished = self.is_unfinished
        self.state = state
        self.is_unfinished = bool(state % 2)
        self._commits.set_metadata(RESTORE_STATE, str(state).encode())
        if self.is_unfinished:
            log.warning("this node refuses requests for data", reason=UNFINISHED)
        elif was_unfinished:
            log.info("the restore has ended, and this node serves data again")
