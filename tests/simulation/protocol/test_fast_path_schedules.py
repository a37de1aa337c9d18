"""Random schedules of writes that begin with their accept, as in coordination/writing/primary.py."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvstore.cluster.model.changes import Compute, Merge, PutChange, ReadBack, is_plain_put
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.fast_path import accept_after_promises, fast_path_accept, is_plain_promise
from kvstore.cluster.protocol.messages import Accept, Accepted, Change, NoReply, PeerResult, Prepare
from kvstore.cluster.protocol.prepared import PreparedBallot, RecordSummary, prepared_from, summary_of
from kvstore.cluster.protocol.proposer import Chosen, Proposer, Steps
from kvstore.cluster.protocol.steps import SendRequest
from kvstore.storage.ballot import NODE_ID_BITS, NONE
from kvstore.storage.record import Record
from tests.simulation.protocol.register_model import Rules
from tests.simulation.protocol.test_register_schedules import PRESETS, holds

SEEDS = 25
"""Per preset."""
MUTANT_SEEDS = 3_000


class Straight(Proposer):
    """Sends the accept of a prepared ballot first, and goes on from there unless a majority grants it."""

    is_begun = False

    def run(self) -> Steps:
        prepared = None if self.is_begun else self._prepared.take(self.key)
        self.is_begun = True
        if prepared is None:
            return (yield from super().run())
        accept = fast_path_accept(self.key, self.change, prepared, self._new_ballot(prepared.ballot))
        if accept is None:
            self._prepared.put(self.key, *prepared)
            return (yield from super().run())
        self.sent = accept.record.version
        # As a replica that leaves it out ends the waiting, whatever others say: sometimes at the first that grants it.
        enough = 1 if (accept.record.ballot >> NODE_ID_BITS) % 3 == 0 else self.majority
        return (yield from self._send(accept, enough))

    def _send(self, accept: Accept, enough: int) -> Steps:
        answers = yield SendRequest(accept, enough)
        took = [(node_id, answer) for node_id, answer in answers if isinstance(answer, Accepted)]
        if len(took) < self.majority:
            return (yield from self.resume(accept))
        if all(answer.promised_next for _, answer in took):
            self._prepared.put(self.key, accept.next_ballot, accept.record)
        return Chosen(accept.record, tuple(node_id for node_id, _ in took))


class First(Straight):
    """A plain put without a prepared ballot goes by plain promises, as in a prepare round."""

    is_first = True

    def run(self) -> Steps:
        change = self.change
        if not self.is_first or not self.is_plain_put(change) or self.key in self._prepared._ballots:
            self.is_first = False
            return (yield from super().run())
        self.is_first = False
        ballot = self._new_ballot(NONE)
        answers = yield SendRequest(Prepare(self.key, ballot), self.majority, grants=_is_plain)
        if sum(_is_plain(answer) for _, answer in answers) < self.majority:
            return (yield from super().run())
        assert isinstance(change, PutChange)
        accept = accept_after_promises(self.key, change, ballot, self._new_ballot(ballot))
        self.sent = accept.record.version
        return (yield from self._send(accept, self.majority))

    def is_plain_put(self, change: Change | Compute) -> bool:
        return is_plain_put(change)


class Comparing(Straight):
    """Applies the change to this node's own record if the majority that promised has the same summary."""

    is_first = True

    def run(self) -> Steps:
        is_first = self.is_first
        self.is_first = False
        if not is_first or isinstance(self.change, Merge | ReadBack) or self.key in self._prepared._ballots:
            return (yield from super().run())
        ballot = self._new_ballot(NONE)
        answers = yield SendRequest(Prepare(self.key, ballot), self.majority, grants=_is_plain)
        summaries = {
            node_id: summary_of(answer.record, answer.watermark) for node_id, answer in answers if _is_plain(answer)
        }
        prepared = self.prepared_from(ballot, list(summaries.values()))
        if len(summaries) < self.majority or prepared is None:
            return (yield from super().run())
        self.is_begun = True
        accept = fast_path_accept(self.key, self.change, prepared, self._new_ballot(ballot))
        if accept is None:
            self._prepared.put(self.key, *prepared)
            return (yield from Proposer.run(self, tuple(summaries)))
        self.sent = accept.record.version
        return (yield from self._send(accept, self.majority))

    def prepared_from(self, ballot: int, summaries: list[RecordSummary]) -> PreparedBallot | None:
        return prepared_from(ballot, self._prepared.own_state(self.key), summaries)


def _is_plain(answer: PeerResult) -> bool:
    return not isinstance(answer, NoReply) and is_plain_promise(answer)


class ComparesOneSummary(Comparing):
    """Trusts its own record if the first replica that replied has it too."""

    def prepared_from(self, ballot: int, summaries: list[RecordSummary]) -> PreparedBallot | None:
        return super().prepared_from(ballot, summaries[:1])


class MindsNoCondition(First):
    """Takes a put that is to be the first for one that asks for nothing."""

    def is_plain_put(self, change: Change | Compute) -> bool:
        return isinstance(change, PutChange) and change.condition.holds(None) and change.fence is None


class Blind(Straight):
    """A plain put without a prepared ballot asks nobody first, also where others are at work."""

    def run(self) -> Steps:
        change = self.change
        if self.is_begun or not self.may_go_blind(change) or self.key in self._prepared._ballots:
            return (yield from super().run())
        self.is_begun = True
        assert isinstance(change, PutChange)
        ballot = self._new_ballot(NONE)
        accept = accept_after_promises(self.key, change, ballot, self._new_ballot(ballot))
        self.sent = accept.record.version
        return (yield from self._send(accept, self.majority))

    def may_go_blind(self, change: Change | Compute) -> bool:
        return is_plain_put(change)


class ConditionsGoBlind(Blind):
    """Judges a condition on nothing."""

    def may_go_blind(self, change: Change | Compute) -> bool:
        return isinstance(change, PutChange) and change.condition.holds(None) and change.fence is None


class PromisesWithoutTheFences(Acceptor):
    """Tells of the next promise who does not know which fences the key has seen."""

    def sender_knew_fences_and_requests(self, message: Accept, record: Record) -> bool:
        return True


class ForgetsThatItWasSent(Straight):
    """Begins anew, as if nothing had left this node."""

    def resume(self, begun: Accept) -> Steps:
        self.sent = None
        return (yield from self.run())


@pytest.mark.parametrize("proposer", [Straight, First, Comparing, Blind])
@pytest.mark.parametrize("preset", PRESETS)
def test_every_schedule_is_linearizable_and_converges(preset: str, proposer: type[Proposer]) -> None:
    for seed in range(SEEDS):
        assert holds(seed, PRESETS[preset], Rules(proposer=proposer)), f"{preset}: seed {seed}"


@pytest.mark.parametrize("mutant", [MindsNoCondition, ComparesOneSummary, ConditionsGoBlind, ForgetsThatItWasSent])
def test_a_rule_that_is_left_out_is_noticed(mutant: type[Proposer]) -> None:
    """A condition is held against what is there, and what was sent is not forgotten."""
    presets = list(PRESETS.values())
    schedules = ((seed, presets[seed % len(presets)]) for seed in range(MUTANT_SEEDS))
    assert not all(holds(seed, options, Rules(proposer=mutant)) for seed, options in schedules)


def test_who_asked_nobody_is_not_promised_more_where_fences_were_seen() -> None:
    """Else the next write is held against no fence, and one of an earlier holder succeeds."""
    options = replace(PRESETS["fenced, one missed it"], kinds=(10, 80, 10), calls=10, relay=0.02)
    seeds = range(600, 1_100)  # those before it are known to show nothing
    assert all(holds(seed, options, Rules(proposer=Blind)) for seed in seeds)
    mutant = Rules(proposer=Blind, acceptor=PromisesWithoutTheFences())
    assert not all(holds(seed, options, mutant) for seed in seeds)
