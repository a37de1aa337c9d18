"""Tests that the simulator forms groups of transactions, with members that fail and coordinators that crash."""

from collections import Counter
from dataclasses import dataclass, replace
from functools import partial

import pytest

from kvstore.cluster.transactions.group import Group
from tests.simulation.coordinator_failures import QUIET
from tests.simulation.group_scenarios import pause_at_commit
from tests.simulation.loop import Lifetime, current_lifetime
from tests.simulation.machine import Machine
from tests.simulation.options import draw_group_options
from tests.simulation.runner import run_seed


@dataclass
class Members:
    """The members of one group that have reached each step, and the process of their coordinator."""

    process: Lifetime
    joined: int = 0
    added: int = 0
    unlocked: int = 0
    has_crashed: bool = False
    """Whether the coordinator was killed between the first add() and the last unlock."""


@pytest.fixture
def groups(monkeypatch: pytest.MonkeyPatch) -> dict[Group, Members]:
    found: dict[Group, Members] = {}
    join, add, on_unlocked = Group.join, Group.add, Group.on_unlocked
    kill = Machine.kill

    def counted_join(self: Group, keys: list[bytes]) -> bool:
        found.setdefault(self, Members(current_lifetime())).joined += (has_joined := join(self, keys))
        return has_joined

    def counted_add(self: Group, versions: dict[bytes, int]) -> bool:
        found[self].added += (is_added := add(self, versions))
        return is_added

    def counted_on_unlocked(self: Group) -> bool:
        found[self].unlocked += 1
        return on_unlocked(self)

    def noted_kill(self: Machine, reason: str, **options: bool) -> None:
        for members in found.values():
            if self.process is not None and members.process is self.process.lifetime:
                members.has_crashed = members.unlocked < members.added
        kill(self, reason, **options)

    monkeypatch.setattr(Machine, "kill", noted_kill)
    monkeypatch.setattr(Group, "join", counted_join)
    monkeypatch.setattr(Group, "add", counted_add)
    monkeypatch.setattr(Group, "on_unlocked", counted_on_unlocked)
    return found


def count_kinds(groups: dict[Group, Members]) -> Counter[str]:
    kinds = Counter[str]()
    for members in groups.values():
        if members.unlocked > 1:
            kinds["committed"] += 1
            kinds["committed without a member"] += members.joined > members.added
        kinds["lost their coordinator"] += members.added > 1 and members.has_crashed
    return kinds


def test_group_commits_without_its_failed_members(groups: dict[Group, Members]) -> None:
    run_seed(0, replace(QUIET, group_clients=1, duration_s=0.5, think_s=0.2))
    assert count_kinds(groups)["committed without a member"] > 0


@pytest.mark.parametrize("is_commit_sent", [False, True])
def test_members_stay_atomic_if_their_coordinator_pauses_at_the_commit(is_commit_sent: bool) -> None:
    run_seed(1, QUIET, script=partial(pause_at_commit, is_commit_sent=is_commit_sent))


@pytest.mark.extended
def test_seeds_with_groups_have_no_violation(groups: dict[Group, Members]) -> None:
    for seed in range(12):
        run_seed(seed, draw_group_options(seed))
    kinds = count_kinds(groups)
    assert kinds["committed"] >= 50, kinds
    assert kinds["committed without a member"] >= 20, kinds
    assert kinds["lost their coordinator"] >= 1, kinds
