"""The accept round that the weak and eventual writes of one event loop iteration share.

rounds.py sends the message and counts the votes. A write without a quorum continues in a run of its own
(weak_write_run.py), which treats the round's replies as those to its own first accept.
"""

from functools import partial
from operator import attrgetter

from kvstore.cluster.coordination.rounds import Round
from kvstore.cluster.coordination.weak_writing.weak_write_run import WeakWriteContext, WeakWriteRun, write_votes
from kvstore.cluster.model.consistency import LocalQuorum
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.acceptor import NOT_PROMISED_NEXT
from kvstore.cluster.protocol.messages.replication import Accept, AcceptedMany, AcceptMany, PeerResult
from kvstore.cluster.protocol.steps import Replies
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.write_path.batch import ChangeBatch


class WeakRound(Round[WeakWriteContext]):
    """Sends several weak writes in one message."""

    request: AcceptMany
    hedges = True
    deadline_of = attrgetter("batch.replica_deadline_s")

    def begin(self) -> None:
        if type(self._quorum) is LocalQuorum:
            self.count_votes = write_votes(self.topology, self.writes[0].key, self._quorum)
        self._replies: dict[int, PeerResult] = {}
        self._followed: dict[int, Accept] = {}
        """The writes that have left the round and that a majority may not have yet, by position."""
        super().begin()

    def _on_reply(self, node_id: int, reply: PeerResult) -> None:
        self._replies[node_id] = reply
        if self._followed and type(reply) is AcceptedMany:
            self._count_late_copies(node_id, reply)
        super()._on_reply(node_id, reply)

    def _replies_to(self, position: int) -> Replies:
        """Return the replies for one write. A replica that has skipped it without a reason may still accept it."""
        replies: Replies = []
        for node_id, reply in self._replies.items():
            if type(reply) is not AcceptedMany:
                replies.append((node_id, reply))
            elif position in reply.refusals:
                replies.append((node_id, reply.refusals[position]))
            elif node_id not in self._skipped_by.get(position, ()):
                replies.append((node_id, NOT_PROMISED_NEXT))
        return replies

    def _count_late_copies(self, node_id: int, reply: AcceptedMany) -> None:
        """A write that was skipped without a reason is sent again, to learn whether the replica has it."""
        minority_writes = self.owner.minority_writes
        skipped = set(reply.skipped)
        for position, accept in self._followed.items():
            version = accept.record.version
            if position not in skipped:
                minority_writes.note_holder(version, node_id)
            elif position in reply.refusals:
                minority_writes.note_reply(version, node_id, reply.refusals[position])
            elif version in minority_writes:
                request = self.context.for_epoch(self.epoch, accept)
                self.context.transport.send(node_id, request, partial(minority_writes.note_reply, version))
        self._followed = {
            position: accept for position, accept in self._followed.items() if accept.record.version in minority_writes
        }

    def _has_failed(self, position: int) -> bool:
        """Wait for all replies, because only they can prove that no replica has the write.

        Refusals can be enough for a write that may be deferred, but this node's own replica replies soon.
        """
        replies = self._replies
        if len(replies) == len(self.targets):
            return True
        own_id = self.owner.services.node_id
        if position not in self._skipped_by or (own_id in self.targets and own_id not in replies):
            return False
        run = WeakWriteRun(self.owner, self.writes[position], self.request.accepts[position].record, self.topology)
        granted = [node_id for node_id, reply in self._replies_to(position) if run.is_granted(reply)]
        return self.count_votes(granted) >= self._quorum

    def on_granted(self, positions: list[int], node_ids: tuple[int, ...]) -> None:
        """Acknowledge the writes that enough replicas have on disk, after storing hints for unreachable replicas.

        A replica that is only slow needs no hint, because the writes were sent to it.
        """
        needs_hints = self.unreachable or not all(map(self.context.peer_health.is_writable, self.targets))
        names = self.topology.names(node_ids)
        written: dict[ChangeBatch, list[tuple[int, WriteOk]]] = {}
        skipped_by = self._skipped_by
        for position in positions:
            if needs_hints or position in skipped_by:
                self._separate_run(position).on_accepted()
                continue
            accept = self._followed[position] = self.request.accepts[position]
            version = accept.record.version
            self.owner.minority_writes.add(accept.key, accept.record, node_ids, needs_hint=True)
            write = self.writes[position]
            del self.owner.in_flight[version]
            written.setdefault(write.batch, []).append((write.index, WriteOk(version, len(node_ids), names)))
        for batch, outcomes in written.items():
            call_safely(batch.on_outcomes, outcomes)

    def fall_back(self, position: int) -> None:
        """Continue a weak write on its own, because it did not reach its quorum as part of the batch."""
        self._separate_run(position).send()

    def on_timeout(self, position: int) -> None:
        """Finish a weak write that has too few acknowledgements and no time left for a retry."""
        self._separate_run(position).on_too_few_acks()

    def _separate_run(self, position: int) -> WeakWriteRun:
        """Return an object that finishes one weak write of this batch on its own."""
        accept = self._followed[position] = self.request.accepts[position]
        run = WeakWriteRun(self.owner, self.writes[position], accept.record, self.topology)
        run.note_replies(self._replies_to(position))
        return run
