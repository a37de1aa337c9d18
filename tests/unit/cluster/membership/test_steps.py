"""Tests of staging the steps of a membership change."""

from kvstore.cluster.membership.steps import (
    Join,
    SetReplicas,
    SetZone,
    add_step,
)


def test_new_step_replaces_a_staged_step_with_the_same_target() -> None:
    staged = (SetReplicas(5), Join("new"), SetZone("n0", "a"))
    assert add_step(staged, Join("new")) == staged
    assert add_step(staged, SetReplicas(4)) == (SetReplicas(4), *staged[1:])
    assert add_step(staged, SetZone("n1", "b")) == (*staged, SetZone("n1", "b"))
