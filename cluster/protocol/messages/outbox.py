"""The messages with which a node asks the members about their outboxes."""

import msgspec


class InspectOutbox(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=102):
    """Asks a member for an OutboxSummary that will stay true after a crash."""


class FindChanges(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=280):
    """Asks a member which of the changes with these provisional versions are still in its outbox."""

    versions: frozenset[int]


class ChangesFound(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=280):
    keys: dict[int, bytes]
    """The key of each waiting change, by provisional version."""


class OutboxSummary(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=102):
    epoch: int
    """The member's topology epoch, which shows whether the sender may have missed a new member."""
    runs: frozenset[int]
    """The member's current run, and the earlier ones that still have waiting changes."""
    earliest_ms: int
    """No waiting or future change of the member's data directory has an earlier `taken_ms`."""
