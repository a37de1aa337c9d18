"""The primary's queue of writes for one key, with admission control.

The writes of a key are proposed one after another, so a hot key has its own throughput limit, far below the node's. The
queue measures how long recent proposals took, and estimates from that how long a new write would wait.

A write is rejected if it would wait past its deadline. Once the queue has been long for a while, a write is also
rejected if it would keep the queue long. A queue that is always long has no more throughput than a short one, and some
of its clients have disconnected by the time their write is proposed.
"""

from collections import deque
from itertools import islice

from kvstore.cluster.coordination.driver import HasDeadline
from kvstore.cluster.model.changes import Merge, is_unconditional_put
from kvstore.cluster.model.requests import NodeOverloaded
from kvstore.cluster.write_path.batch import PendingWrite
from kvstore.storage.ballot import NONE

QUEUE_MAX = 1_000
"""The limit on writes that wait for one key. At a few hundred writes per second, more would outlast any timeout."""
QUEUE_MIN = 32
"""This many writes may always wait for one key, provided that they can meet their deadlines. Large values are slow to
write, so without this minimum even a few clients would be rejected as overload.
"""
SHORT_WAIT_S = 0.3
"""The longest wait in a key's write queue that does not count as overload. With 96 clients on one key, the wait is 0.1
to 0.2 s.
"""
BURST_S = 0.5
"""How long a key's queue may stay long before writes are rejected. A shorter burst drains by itself."""
NEWEST_SAMPLE_WEIGHT = 0.2
"""The weight of the latest proposal in the moving average of the time per write."""
RETRY_AFTER_S = 1.0
"""The retry delay that is suggested to a client whose write timed out in a key's queue, or found the queue full."""


class WaitingWrites(HasDeadline):
    """A queue of writes that have not been sent to any replica. They are rejected when their deadlines pass."""

    def __init__(self) -> None:
        self.waiting: deque[PendingWrite] = deque()

    def expire(self, now_s: float) -> None:
        overdue = [write for write in self.waiting if write.deadline_s <= now_s]
        self.waiting = deque(write for write in self.waiting if write.deadline_s > now_s)
        self.deadline_s = min((write.deadline_s for write in self.waiting), default=float("inf"))
        for write in overdue:
            write.report(NodeOverloaded(RETRY_AFTER_S))


class KeyQueue(WaitingWrites):
    """The writes that wait behind the running proposal of one key. The queue is dropped when the key becomes idle."""

    def __init__(self) -> None:
        super().__init__()
        self.queued_before_proposal = 0
        """How many of the waiting writes were already queued when the running proposal first contacted the replicas."""
        self.reserved_ballot = 0
        """The ballot for the key's next proposal, if the ballots just below it are reserved as versions for writes that
        will be combined into that proposal. See coalescing.py.
        """
        self.served = 1
        """The number of queued writes that the key's running Paxos proposal completes at once."""
        self._time_per_write_s = 0.0
        """The moving average of a proposal's duration per write. It is 0 until one whole proposal has been timed."""
        self._proposal_began_s = float("-inf")
        self._last_short_s = float("-inf")

    def excessive_wait_s(self, now_s: float, deadline_s: float) -> float:
        """Return the estimated wait of a new write if that wait is too long, or 0 if the write may join the queue."""
        count = len(self.waiting)
        wait_s = (count + 1) * self._time_per_write_s
        # Use half of the limit here, because a queue that is rejecting writes hovers at the limit itself.
        if wait_s <= SHORT_WAIT_S / 2:
            self._last_short_s = now_s
        is_long = count >= QUEUE_MIN and wait_s > SHORT_WAIT_S and now_s - self._last_short_s > BURST_S
        if count >= QUEUE_MAX or is_long or now_s + wait_s > deadline_s:
            return max(wait_s, SHORT_WAIT_S / QUEUE_MAX)
        return 0.0

    def join(self, write: PendingWrite) -> None:
        self.waiting.append(write)
        self.deadline_s = min(self.deadline_s, write.deadline_s)

    def keep_newer_merge(self, write: PendingWrite) -> bool:
        """If this write and a waiting one are both background merges, reject the older one and return True.

        The newer weak write supersedes the older, so weak writes of a hot key cannot fill the queue. The older one
        stays if a write that depends on the value waits behind it.
        """
        index = len(self.waiting) - 1
        while index >= 0 and is_unconditional_put(self.waiting[index].change):
            index -= 1
        version = _background_merge_version(write)
        waiting_version = _background_merge_version(self.waiting[index]) if index >= 0 else NONE
        if not (version and waiting_version) or version == waiting_version:
            return False
        older = write
        if version > waiting_version:
            older = self.waiting[index]
            del self.waiting[index]
            self.queued_before_proposal -= index < self.queued_before_proposal
            self.join(write)
        older.report(NodeOverloaded(RETRY_AFTER_S))
        return True

    def put_first(self, writes: list[PendingWrite]) -> None:
        """Add writes to the front of the queue. They must have arrived before the running proposal began."""
        self.waiting.extendleft(reversed(writes))
        self.deadline_s = min(self.deadline_s, *(write.deadline_s for write in writes))

    def begin_proposal(self, now_s: float, stall_s: float = 0.0) -> None:
        """Record that the key's next Paxos proposal starts now, and update the average time per write.

        A proposal is not timed if stalled disks, which have just lost `stall_s` seconds, may have held it up.
        """
        if self._proposal_began_s > float("-inf") and not 0 < stall_s < 2 * (now_s - self._proposal_began_s):
            took_s = (now_s - self._proposal_began_s) / self.served
            weight = NEWEST_SAMPLE_WEIGHT if self._time_per_write_s else 1.0
            self._time_per_write_s += (took_s - self._time_per_write_s) * weight
        self._proposal_began_s = now_s
        self.served = 1
        self.queued_before_proposal = 0

    def expire(self, now_s: float) -> None:
        queued_before = islice(self.waiting, self.queued_before_proposal)
        self.queued_before_proposal = sum(write.deadline_s > now_s for write in queued_before)
        super().expire(now_s)


def _background_merge_version(write: PendingWrite) -> int:
    change = write.change
    return change.record.version if type(change) is Merge and not change.is_pending else NONE
