"""What a storage engine found out about lost commits when it opened the data directory.

The engine keeps the finding in the node's metadata until the cluster has dealt with it.
"""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

LOG_TRUNCATED_METADATA = "log_cut_short"
"""The name of the metadata entry for LogFinding.loss. It is emptied when the node has recovered its data."""
LOG_IN_DOUBT_METADATA = "log_in_doubt"
"""The name of the metadata entry for LogFinding.doubt. It is removed when the node is verified or begins a recovery."""


class LogState(Enum):
    """Whether the write-ahead log still has every transaction that was committed."""

    INTACT = "nothing suggests that a commit was lost"
    IN_DOUBT = "commits may have been lost, but a power cut that loses nothing leaves the same signs"
    LOST = "commits were lost"


class LogFinding(NamedTuple):
    """The state of the write-ahead log, with the reasons. A reason is empty if it does not apply."""

    loss: str = ""
    """Why the log is known to have lost commits."""
    doubt: str = ""
    """Why the log may have lost commits. These can be other commits than those of `loss`."""

    @classmethod
    def load(cls, metadata: Mapping[str, bytes]) -> LogFinding:
        """Return the finding in an engine's metadata."""
        names = LOG_TRUNCATED_METADATA, LOG_IN_DOUBT_METADATA
        return cls(*(metadata.get(name, b"").decode("utf-8", "replace") for name in names))

    @property
    def state(self) -> LogState:
        return LogState.LOST if self.loss else LogState.IN_DOUBT if self.doubt else LogState.INTACT
