"""Tests of the vote, in which the first proposal wins permanently."""

import pytest

from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged
from kvstore.cluster.model.locks.vote import Proposal, Vote, vote_key
from tests.support.memory_register import FakeClock, MemoryRegister


@pytest.fixture
def register() -> MemoryRegister:
    return MemoryRegister(FakeClock(1_000))


@pytest.fixture
def vote(register: MemoryRegister) -> Vote:
    return Vote(register)


async def test_first_proposal_wins_and_every_caller_gets_the_same_decision(
    vote: Vote, register: MemoryRegister
) -> None:
    assert await vote.decision(1) is None
    first = await vote.propose(Proposal("a", b"1"), 1)
    second = await vote.propose(Proposal("b", b"2"), 1)
    assert (first.is_new, second.is_new) == (True, False)
    assert first.decision == second.decision == await vote.decision(1)
    assert first.decision.winner == Proposal("a", b"1")
    assert first.decision.decided_ms == 1_000
    assert register.changes == 1


@pytest.mark.parametrize("is_applied", [True, False])
async def test_proposal_is_safe_to_retry_after_an_unknown_outcome(
    vote: Vote, register: MemoryRegister, is_applied: bool
) -> None:
    register.next_failure = MayBeChanged("unknown outcome")
    register.is_applied = is_applied
    with pytest.raises(MayBeChanged):
        await vote.propose(Proposal("a", b"1"), 1)
    again = await vote.propose(Proposal("a", b"1"), 1)
    assert again.decision.winner.candidate == "a"
    assert again.is_new is not is_applied
    assert register.changes == 1


async def test_next_proposal_wins_if_the_first_was_not_applied(vote: Vote, register: MemoryRegister) -> None:
    register.next_failure = NotChanged("no quorum")
    with pytest.raises(NotChanged):
        await vote.propose(Proposal("a", b"1"), 1)
    assert (await vote.propose(Proposal("b", b"2"), 1)).is_new


def test_vote_keys_cannot_collide_with_application_keys() -> None:
    assert vote_key("v") == b"\0vote/v"
