"""The simulator notices what it must: the quickest of the faults here, all of them with `make campaign`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.faults import BY_NAME, catch

QUICK = (
    "ack-before-commit",
    "cached-ballot-shared",
    "conditions-go-blind",
    "second-proposer-after-silence",
    "silence-taken-for-a-no",
    "old-folder-asks-only-a-majority",
    "copy-taken-for-its-node",
    "expiry-not-settled",
    "displaced-write-forgotten",
    "touch-supersedes-weak-write",
    "edit-supersedes-pending-weak-write",
    "weak-write-merged-twice",
    "hint-dropped",
    "fence-reset-on-release",
    "fence-not-looked-at",
    "lease-broken-early",
    "finish-without-both-majorities",
    "vote-before-the-stream-is-whole",
    "late-accept-of-a-removed-node",
    "two-commits-at-once",
    "abort-after-the-last-step",
    "abort-beside-the-last-step",
    "read-lock-dropped-early",
    "decision-forgotten",
    "late-prepare",
    "commit-after-abort",
    "repetition-not-recognised",
    "request-log-not-read",
    "refusal-not-logged",
    "request-log-not-inherited",
    "dropped-requests-not-remembered",
    "retry-skips-the-prepare",
)
"""Each is caught within a few seeds; by which of them changes with every message that is added to the protocol."""


@pytest.mark.parametrize("name", QUICK)
def test_a_fault_is_caught(name: str) -> None:
    assert catch(BY_NAME[name]) is not None


@pytest.mark.parametrize("name", [name for name, fault in BY_NAME.items() if fault.script])
def test_its_scene_does_no_harm_where_no_rule_is_left_out(name: str) -> None:
    assert catch(replace(BY_NAME[name], patches=list), 1) is None
