"""Quorum rounds that carry many keys in one message per replica.

Under load, most writes find all replicas up and no competing writer. A separate message, reply, vote count and timer
for each such write would be wasted work. So the writes that start in the same event loop iteration and have the same
replicas share all four.

The protocol rules are the same as for a single write. Each key has its own ballot, and each replica decides each key
separately (protocol/acceptor.py). A replica's reply lists the keys that it did not grant, with its reasons. If a key
cannot reach a quorum, it falls back to its own protocol run (protocol/writes/proposer.py or weak_write.py there), so a
round never has to work out what went wrong.
"""

from collections.abc import Callable, Iterator, Sequence
from math import inf
from operator import attrgetter
from typing import Protocol

from kvstore.cluster.coordination.driver import HasDeadline, ProtocolContext
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.disk_full import change_needs_disk_space
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    AcceptedMany,
    AcceptMany,
    NoReply,
    PeerResult,
    PrepareMany,
    PromisedMany,
    Refused,
)
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.write_path.batch import PendingWrite

FALLBACK_DELAY_S = 0.05
"""After one replica has refused a write in a batch, how long the write waits for the other replicas before it is
retried on its own. Healthy replicas reply in a fraction of this time.
"""
ROUND_BYTES_MAX = 1024 * 1024
"""The size at which a batch of writes to a replica is split into another message. The last write may exceed the limit.
Every write in a message waits for the whole message, and the message must fit in a network frame.
"""
ACCEPT_OVERHEAD_BYTES = 100
"""The estimated encoded size of a Paxos accept message without its key, value and content type."""
FENCE_OVERHEAD_BYTES = 12
"""The estimated encoded size of a fencing token without its lock name."""
REQUEST_BYTES = 64
"""The estimated encoded size of one entry in a key's request log."""

Accepts = dict[PendingWrite, Accept]
"""Writes that have the same replicas, each with its Paxos accept."""


class TickBatch(HasDeadline):
    """Collects the writes of one event loop iteration, and then starts them in arrival order, grouped by replicas.

    If the upper bound of this node's ballots must first be raised on disk, the writes wait for that here. They have not
    started, so they can still go to another node or fail as not applied if the disk hangs.
    """

    slow_after_s = -inf

    def __init__(
        self,
        context: ProtocolContext,
        topology: Callable[[], Topology],
        *,
        start: Callable[[list[PendingWrite], list[int], Topology], None],
        may_wait: Callable[[PendingWrite], bool],
    ) -> None:
        self.context = context
        self.topology = topology
        self.start = start
        """Is called for each group with its writes, the replicas that seem able to take them, and the topology."""
        self.may_wait = may_wait
        """Is called repeatedly for a write that waits for the disk. It returns False if it has ended that wait."""
        self._writes: list[PendingWrite] = []
        self._awaits_disk = False

    def add(self, write: PendingWrite) -> None:
        """Add a write that will start at the end of the current event loop iteration."""
        if not self._writes:
            self.context.ticks.add_batch(self._flush)
        self._writes.append(write)

    def _flush(self) -> None:
        if self.context.ballots.check_next_durable():
            self._start_all()
            return
        self.context.deadlines.add(self)
        if not self._awaits_disk:
            self._awaits_disk = True
            self.context.ballots.when_durable(self._on_durable)

    def on_slow_replicas(self) -> None:
        """Check on the writes that wait for the disk."""
        writes, self._writes = self._writes, []
        self._writes[:0] = list(filter(self.may_wait, writes))
        if not self._writes:
            self.context.deadlines.discard(self)

    def _on_durable(self) -> None:
        self._awaits_disk = False
        self.context.deadlines.discard(self)
        self._start_all()

    def _start_all(self) -> None:
        writes = self._writes
        self._writes = []
        topology = self.topology()
        writable = self.context.peer_health.writable
        if topology.is_changed:  # The replication factor may have been lowered since the writes were submitted.
            for write in writes:
                write.batch.needed = min(write.batch.needed, topology.n)
        for (node_ids, _), group in topology.group_by_quorum(writes).items():
            alive = writable(node_ids)
            including_full = alive if len(alive) == len(node_ids) else writable(node_ids, needs_space=False)
            if len(including_full) == len(alive):
                call_safely(self.start, group, alive, topology)
                continue
            # A replica whose disk is full still accepts deletions.
            for needs_disk_space, targets in ((False, including_full), (True, alive)):
                matching = [
                    write for write in group if change_needs_disk_space(write.key, write.change) is needs_disk_space
                ]
                if matching:
                    call_safely(self.start, matching, targets, topology)


class RoundOwner(Protocol):
    """What a round needs of the component whose writes it carries."""

    context: ProtocolContext


class Round[OwnerType: RoundOwner](HasDeadline):
    """Sends one message with many writes to their replicas, and counts the votes for each write.

    Subclasses define what happens to a write that reaches a quorum, must be retried on its own, or times out. A
    *position* is the index of a write in the message.
    """

    hedges = False
    """True if a write that is retried on its own can finish without slow replicas. In that case, the batch stops
    waiting for slow replicas soon after any replica has failed.
    """
    deadline_of = attrgetter("deadline_s")
    """Returns the time at which a write stops waiting for the replicas."""
    _fall_back_at_s = inf

    def __init__(
        self,
        owner: OwnerType,
        targets: Sequence[int],
        topology: Topology,
        quorum: int,
        request: AcceptMany | PrepareMany,
        writes: list[PendingWrite],
    ) -> None:
        """`targets` are the node ids to send to. `writes` must be in the same order as the entries of `request`."""
        self.owner = owner
        self.context = owner.context
        self.targets = targets
        self.topology = topology
        self._quorum = quorum
        self.request = request
        self.writes = writes
        self.unreachable: list[int] = []
        """The replicas from which no reply will come."""
        self.unpromised: set[int] = set()
        """The indexes of the writes that some replica accepted without also promising a ballot for the key's next
        write.
        """
        self._undecided = dict.fromkeys(range(len(writes)))
        """The indexes of the writes in this batch that are still waiting for a quorum."""
        self._granted_by: list[int] = []
        """The replicas that have replied and granted every write except those that they listed as skipped."""
        self._skipped_by: dict[int, list[int]] = {}
        """The replicas that refused or skipped each write, by the write's index in the batch."""
        self._possible = set(targets)
        """The replicas that have granted the batch or still may."""
        self.epoch = topology.epoch
        self.count_votes = topology.votes_of(writes[0].key)
        self.deadline_s = min(map(self.deadline_of, writes))

    # -- implemented by subclasses -----------------------------------------------------------------------------------

    def on_granted(self, positions: list[int], node_ids: tuple[int, ...]) -> None:
        """Continue the writes with the indexes `positions`, for which the replicas `node_ids` have formed a quorum."""
        raise NotImplementedError

    def fall_back(self, position: int) -> None:
        """Retry a write on its own, because it did not reach a quorum as part of this batch."""
        raise NotImplementedError

    def on_timeout(self, position: int) -> None:
        """Finish a write whose deadline passed during this round."""
        raise NotImplementedError

    # -- sending and counting ----------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Send the batch to the replicas, as soon as an upper bound on its Paxos ballots is on this node's disk."""
        self.context.deadlines.add(self)
        self.context.ballots.when_durable(self._send)

    def _send(self) -> None:
        if self._undecided:
            request = self.context.for_epoch(self.epoch, self.request)
            for node_id in reversed(self.targets):
                self.context.transport.send(node_id, request, self._on_reply)

    def _on_reply(self, node_id: int, reply: PeerResult) -> None:
        if type(reply) is AcceptedMany or type(reply) is PromisedMany:
            for refusal in reply.refusals.values():  # A late one counts too, so that this replica can be repaired.
                if type(refusal) is Refused:
                    self.context.ballots.absorb(refusal.highest)
            if not self._undecided:
                return
            self._granted_by.append(node_id)
            for position in reply.skipped:
                self._skipped_by.setdefault(position, []).append(node_id)
            if type(reply) is AcceptedMany and reply.unpromised:
                self.unpromised.update(reply.unpromised)
        elif not self._undecided:
            return
        else:
            self._possible.discard(node_id)
            if type(reply) is NoReply:
                self.unreachable.append(node_id)
        self._tally()
        if not self._undecided:
            self._finish()
            return
        if self._fall_back_at_s == inf and (self._skipped_by or self._is_hedging):
            distance_s = 0.0 if self.hedges else self.context.peer_health.distances.longest_s(self.targets)
            self._fall_back_at_s = self.context.clock.monotonic_s() + FALLBACK_DELAY_S + distance_s
        lacks_replica = len(self._possible) < self.topology.n
        self.slow_after_s = -inf if lacks_replica else self._fall_back_at_s

    @property
    def _is_hedging(self) -> bool:
        return self.hedges and len(self._possible) < len(self.targets)

    def _tally(self) -> None:
        """Continue the writes that have reached a quorum, and retry separately those that can no longer reach one."""
        skipped_by = self._skipped_by
        count = self.count_votes
        quorum = self._quorum
        has_quorum = count(self._granted_by) >= quorum
        if has_quorum and not skipped_by:
            unanimous = list(self._undecided)
            self._undecided = {}
            call_safely(self.on_granted, unanimous, tuple(self._granted_by))
            return
        if has_quorum:
            unanimous = [position for position in self._undecided if position not in skipped_by]
            self._undecided = {position: None for position in self._undecided if position in skipped_by}
            if unanimous:
                call_safely(self.on_granted, unanimous, tuple(self._granted_by))
            for position in list(self._undecided):
                if count(node_ids := self.granted_by(position)) >= quorum:
                    del self._undecided[position]
                    call_safely(self.on_granted, [position], node_ids)
        if skipped_by or count(self._possible) < quorum:
            self._fall_back_all([position for position in self._undecided if self._has_failed(position)])

    def _has_failed(self, position: int) -> bool:
        """Return True if the round should not wait any longer for a write that has no quorum yet."""
        return self.count_votes(self._possible.difference(self._skipped_by.get(position, ()))) < self._quorum

    def _fall_back_all(self, positions: list[int]) -> None:
        for position in positions:
            del self._undecided[position]
            call_safely(self.fall_back, position)

    def granted_by(self, position: int) -> tuple[int, ...]:
        """Return the replicas that have so far voted for the write with index `position` in the batch."""
        skipped_by = self._skipped_by.get(position, ())
        return tuple([node_id for node_id in self._granted_by if node_id not in skipped_by])

    def _finish(self) -> None:
        """Free the request and its writes, because the transport keeps this round alive until slow replicas reply."""
        self.context.deadlines.discard(self)
        del self.request, self.writes

    def expire(self, now_s: float) -> None:
        """Time out the writes whose deadline has passed, and keep the round open for the others."""
        for position in list(self._undecided):
            if self.deadline_of(self.writes[position]) <= now_s:
                del self._undecided[position]
                call_safely(self.on_timeout, position)
        if self._undecided:
            self.deadline_s = min([self.deadline_of(self.writes[position]) for position in self._undecided])
        else:
            self._finish()

    def on_slow_replicas(self) -> None:
        """Stop waiting for slow replicas, and separately retry the writes that another replica did not grant.

        Retry all writes if only sick or dead replicas are awaited, and a healthy one that was left out is back.
        """
        if self.context.clock.monotonic_s() >= self._fall_back_at_s:
            self._fall_back_at_s = inf
            self._fall_back_all(
                [position for position in self._undecided if self._is_hedging or position in self._skipped_by]
            )
        elif self.context.are_all_sick_or_down(self._possible.difference(self._granted_by)):
            absent = set(self.topology.replicas_of(self.writes[0].key)) - self._possible
            if self.context.is_any_healthy(absent):
                self._fall_back_all(list(self._undecided))
        if not self._undecided:
            self._finish()


def split_accepts(accepts: Accepts) -> Iterator[tuple[AcceptMany, list[PendingWrite]]]:
    """Split one or more accepts into messages of about ROUND_BYTES_MAX at most, and yield each with its writes."""
    writes = list(accepts)
    messages = list(accepts.values())
    first = 0
    size = 0
    for end, accept_size in enumerate(map(encoded_size, messages[:-1]), 1):
        size += accept_size
        if size >= ROUND_BYTES_MAX:
            yield AcceptMany(messages[first:end]), writes[first:end]
            first = end
            size = 0
    yield AcceptMany(messages[first:]), writes[first:]


def encoded_size(accept: Accept) -> int:
    """Estimate the size of a Paxos accept message on the wire, in bytes."""
    record = accept.record
    size = ACCEPT_OVERHEAD_BYTES + len(accept.key) + len(record.value or b"") + len(record.content_type)
    if record.fences is not None:
        size += sum(FENCE_OVERHEAD_BYTES + len(lock) for lock in record.fences)
    if record.requests is not None:
        size += REQUEST_BYTES * len(record.requests.entries)
    return size if record.ancestry is None else size + len(record.ancestry.marks)
