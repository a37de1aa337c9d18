"""Proposers for the register model that take the fast paths of cluster/coordination/writing/primary.py."""

from kvstore.cluster.model.changes import Compute, Merge, PutChange, ReadBack, is_plain_put
from kvstore.cluster.protocol.messages.replication import Accept, Accepted, Change, NoReply, PeerResult, Prepare
from kvstore.cluster.protocol.prepared import PreparedBallot, RecordSummary, prepared_from, summary_of
from kvstore.cluster.protocol.steps import SendRequest
from kvstore.cluster.protocol.writes.fast_path import accept_after_promises, fast_path_accept, is_plain_promise
from kvstore.cluster.protocol.writes.proposer import Chosen, Proposer, Steps
from kvstore.storage.ballot import NODE_ID_BITS, NONE


class FastPathProposer(Proposer):
    """Starts with an accept under a prepared ballot, and falls back to a full Paxos run without a majority."""

    has_started = False

    def run(self) -> Steps:
        prepared = None if self.has_started else self.prepared.take(self.key)
        self.has_started = True
        if prepared is None:
            return (yield from super().run())
        accept = fast_path_accept(self.key, self.change, prepared, self.new_ballot(prepared.ballot))
        if accept is None:
            self.prepared.put_back(self.key, prepared)
            return (yield from super().run())
        self.sent = accept.record.version
        # In the product, one replica that omits the write ends the wait. Model that by sometimes stopping at one grant.
        needed = 1 if (accept.record.ballot >> NODE_ID_BITS) % 3 == 0 else self.majority
        return (yield from self._send(accept, needed))

    def _send(self, accept: Accept, needed: int) -> Steps:
        replies = yield SendRequest(accept, needed)
        accepted = [(node_id, reply) for node_id, reply in replies if isinstance(reply, Accepted)]
        if len(accepted) < self.majority:
            return (yield from self.resume(accept))
        if all(reply.promised_next for _, reply in accepted):
            self.prepared.put(self.key, accept.next_ballot, accept.record)
        return Chosen(accept.record, tuple(node_id for node_id, _ in accepted))


class PlainPromiseProposer(FastPathProposer):
    """Sends a plain put without a prepared ballot after plain promises, as the primary's shared prepare round does."""

    is_first = True

    def run(self) -> Steps:
        change = self.change
        if not self.is_first or not self.is_plain_put(change) or self.key in self.prepared._ballots:
            self.is_first = False
            return (yield from super().run())
        self.is_first = False
        ballot = self.new_ballot(NONE)
        replies = yield SendRequest(Prepare(self.key, ballot), self.majority, grants=_is_plain)
        if sum(_is_plain(reply) for _, reply in replies) < self.majority:
            return (yield from super().run())
        assert isinstance(change, PutChange)
        accept = accept_after_promises(self.key, change, ballot, self.new_ballot(ballot))
        self.sent = accept.record.version
        return (yield from self._send(accept, self.majority))

    def is_plain_put(self, change: Change | Compute) -> bool:
        return is_plain_put(change)


class SummaryComparingProposer(FastPathProposer):
    """Applies the change to this node's own record if the majority that promised has the same summary."""

    is_first = True

    def run(self) -> Steps:
        is_first = self.is_first
        self.is_first = False
        if not is_first or isinstance(self.change, ReadBack) or self.key in self.prepared._ballots:
            return (yield from super().run())
        ballot = self.new_ballot(self.change.record.version if isinstance(self.change, Merge) else NONE)
        replies = yield SendRequest(Prepare(self.key, ballot), self.majority, grants=_is_plain)
        summaries = {
            node_id: summary_of(reply.record, reply.watermark) for node_id, reply in replies if _is_plain(reply)
        }
        prepared = self.prepared_from(ballot, list(summaries.values()))
        if len(summaries) < self.majority or prepared is None:
            return (yield from super().run())
        self.has_started = True
        accept = fast_path_accept(self.key, self.change, prepared, self.new_ballot(ballot))
        if accept is None:
            self.prepared.put_back(self.key, prepared)
            return (yield from Proposer.run(self, tuple(summaries)))
        self.sent = accept.record.version
        return (yield from self._send(accept, self.majority))

    def prepared_from(self, ballot: int, summaries: list[RecordSummary]) -> PreparedBallot | None:
        return prepared_from(ballot, self.prepared.own_state(self.key), summaries)


def _is_plain(reply: PeerResult) -> bool:
    return not isinstance(reply, NoReply) and is_plain_promise(reply)


class UnpreparedProposer(FastPathProposer):
    """Sends a plain put without a prepare, even if other proposers are active."""

    def run(self) -> Steps:
        change = self.change
        if self.has_started or not self.may_skip_prepare(change) or self.key in self.prepared._ballots:
            return (yield from super().run())
        self.has_started = True
        assert isinstance(change, PutChange)
        ballot = self.new_ballot(NONE)
        accept = accept_after_promises(self.key, change, ballot, self.new_ballot(ballot))
        self.sent = accept.record.version
        return (yield from self._send(accept, self.majority))

    def may_skip_prepare(self, change: Change | Compute) -> bool:
        return is_plain_put(change)
