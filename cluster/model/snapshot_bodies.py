"""The request and response bodies that the backup and restore commands share with the nodes.

They are separate from the nodes' code, which a command would take a tenth of a second to import.
"""

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.storage.ballot import NONE, Ballot, ballot_of, unix_ms_of

ENTRIES_MAX = 1_000
"""The maximum number of backup entries in one request of a restore."""
MARGIN_MS_MAX = 86_400_000
"""The largest margin above a backup that is ahead. It covers 86 million grants of one lock after the backup."""
AGE_MS_MAX = 7 * MARGIN_MS_MAX
"""A higher age is not added, because a clock that was years behind may have dated the backup."""
USUAL_LEAD_MS_MAX = 30_000
"""A restore waits out a lead of up to this. Clock offsets cause such leads."""


class Snapshot(Struct, frozen=True):
    """Describes a snapshot that has been taken and can be read."""

    name: str
    moment_ms: int
    """When the snapshot was taken, in Unix milliseconds by the clock of the node that took it."""
    cluster_id: str
    values: int
    """The estimated number of values in the snapshot, including those of the cluster's internal keys."""
    n: int = 0
    """The cluster's number of replicas. A node of release 0.7.0 leaves it out."""


class RestorePart(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One request of a restore, with some of the backup's entries. The first and the last part have no entries."""

    backup: Annotated[str, Meta(min_length=1, max_length=64, description="The name of the backup.")]
    version: Annotated[Ballot, Meta(description="The highest version in the whole backup.")] = NONE
    fence: Annotated[int, Meta(ge=0, le=1 << 62, description="The highest fencing token in the whole backup.")] = 0
    value_bytes: Annotated[
        int,
        Meta(
            ge=0,
            description="The size of the largest value in the whole backup.",
            extra_json_schema={"use": "value size"},
        ),
    ] = 0
    entries: Annotated[
        tuple[SnapshotEntry, ...],
        Meta(max_length=ENTRIES_MAX, description="The entries to write, in the format of a snapshot page."),
    ] = ()
    is_last: Annotated[bool, Meta(description="True for the last part, sent after all others were acknowledged.")] = (
        False
    )
    keep_tokens: Annotated[
        bool,
        Meta(
            description="True to let the access tokens in this part work, even those that were revoked or rotated "
            "after the backup. By default they are restored as expired, and `PATCH /v1/tokens/{name}` renews each."
        ),
    ] = False

    def lead_ms(self, clock_ms: int) -> int:
        """Return how far the backup's versions and fencing tokens are ahead of a clock, or 0 if they are not."""
        return max(unix_ms_of(self.version), self.fence, clock_ms) - clock_ms

    def with_margin(self, clock_ms: int, age_ms: int = 0) -> RestorePart:
        """Raise `version` and `fence` above those that the old cluster issued after the backup.

        Normally the time of the restore exceeds them. But after a clock has been ahead, versions and fencing tokens
        count up from the time that it had reached, until the corrected clock catches up. If the backup is ahead of
        `clock_ms`, the restore therefore skips as much again. Its age is added too, so that a second restore of the
        same backup continues above the first.
        """
        if not (lead_ms := self.lead_ms(clock_ms)):
            return self
        fence = clock_ms + lead_ms + min(lead_ms, MARGIN_MS_MAX) + min(max(age_ms, 0), AGE_MS_MAX)
        return replace(self, version=ballot_of(fence, 0, 0), fence=fence)
