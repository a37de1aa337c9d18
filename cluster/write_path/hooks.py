"""The places where features attach to the path of a write.

The coordinator, the primary and the replica call these hooks, and do not know the features behind them. A feature adds
its callback when it begins to need it, and removes it afterwards. A feature that is not in use therefore runs no code.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from kvstore.cluster.model.requests import FencingToken
from kvstore.cluster.protocol.acceptor import AcceptorDecision
from kvstore.cluster.protocol.messages.replication import Accept
from kvstore.cluster.write_path.batch import PendingWrite, RunningWrites
from kvstore.storage.record import Record, ReplicaState

RecordChanges = Sequence[tuple[bytes, Record | None, Record | None]]
"""Changes to a replica's keys, as (key, old record, new record)."""
AcceptedWrites = Sequence[tuple[bytes, Record | None, Record]]


@dataclass(slots=True)
class WriteHooks:
    """The hooks of one node, in the order in which a write passes them."""

    # -- on the coordinator ------------------------------------------------------------------------------------------

    delay: Callable[[Sequence[bytes], float, Callable[[Sequence[int]], None]], None] | None = None
    """Gets the keys of new writes and their timeout, and calls back with the indexes of those that may begin, until all
    have begun. Snapshot listings attach here while they hold a key range (coordination/write_gate.py).
    """
    wait: Callable[[Sequence[bytes], float], Awaitable[float]] | None = None
    """Takes the place of `delay` for a request that needs all its keys at once. Returns what is left of the timeout."""
    on_finished: Callable[[RunningWrites], None] | None = None
    """Is called when writes that began together have all finished. These three hooks are attached together."""

    # -- on the primary ----------------------------------------------------------------------------------------------

    guard_fenced: Callable[[PendingWrite, Sequence[FencingToken]], None] | None = None
    """Takes each new write that has fencing tokens, and submits it again (coordination/fencing/fence_guard.py)."""
    may_propose: Callable[[PendingWrite], bool] | None = None
    """Returns False to take a write away from the primary, and must then resume the write or release its key. It is
    attached while the primary role moves between nodes (coordination/forwarding/primary_handoff.py).
    """

    # -- on each replica ---------------------------------------------------------------------------------------------

    decide_accept: Callable[[ReplicaState, Accept], AcceptorDecision] | None = None
    """Takes the place of the acceptor while tombstones are being collected (replica/barriers.py)."""
    on_change: list[Callable[[RecordChanges], None]] = field(default_factory=list)
    """Are called before changes reach the disk. Open snapshots save the old records here."""
    on_accepted: Callable[[AcceptedWrites, int], None] | None = None
    """Gets the accepted writes, except those that recovery restores, and the number of the commit that stores them.
    The change log is always attached, because a watch may resume from an earlier write (watching/change_log.py).
    """
    on_restored: Callable[[int], None] | None = None
    """Gets the number of the commit that stores a record from recovery. The change log marks a gap there."""
    on_weak_overwritten: Callable[[bytes, int, Record], None] | None = None
    """Gets the key and version of a replaced weak write, and the new record (weak_writing/superseded_writes.py)."""
