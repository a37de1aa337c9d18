"""Tests that the simulator catches the mutants that are quick to catch. `make campaign` runs all mutants."""

from dataclasses import replace

import pytest

from tests.simulation.faults import BY_NAME, catch
from tests.support.tiers import quick_first

QUICK_PREFIXES = ("bounded-", "command-", "forgetting-", "group-", "history-", "mirror-", "outbox-", "quorum-", "sick-")
QUICK = (
    "ack-before-commit",
    "cached-ballot-shared",
    "conditions-go-blind",
    "second-proposer-after-silence",
    "silence-taken-for-a-no",
    "old-folder-asks-only-a-majority",
    "doubtful-log-asks-only-a-majority",
    "copy-taken-for-its-node",
    "expiry-not-settled",
    "early-reply-without-witness",
    "deferred-write-not-stored",
    "displaced-write-forgotten",
    "touch-supersedes-weak-write",
    "edit-supersedes-pending-weak-write",
    "weak-write-merged-twice",
    "hint-dropped",
    "outbox-progress-not-awaited",
    "fence-reset-on-release",
    "fence-not-looked-at",
    "lease-broken-early",
    "finish-without-both-majorities",
    "vote-before-the-stream-is-whole",
    "late-accept-of-a-removed-node",
    "two-commits-at-once",
    "abort-after-the-last-step",
    "abort-beside-the-last-step",
    "digest-without-tombstones",
    "digests-not-compared",
    "listing-not-sealed",
    "listing-loses-purged-keys",
    "listing-hides-expired-values",
    "listing-reads-current-records",
    "listing-skips-undecided-keys",
    "reads-not-confirmed",
    "batch-ignores-records",
    "summaries-not-compared",
    "decision-forgotten",
    "late-prepare",
    "commit-after-abort",
    "repetition-not-recognised",
    "request-log-not-read",
    "refusal-not-logged",
    "request-log-not-inherited",
    "dropped-requests-not-remembered",
    "retry-skips-the-prepare",
    "old-ballot-beside-hidden-write",
    "minority-writes-not-reported",
    "restart-ahead-of-the-clock",
    "recovery-ahead-of-the-clock",
    "no-relay",
    "restarted-neighbour-ignored",
    "deferred-write-vanishes",
    "requests-stay-on-broken-link",
    "round-waits-for-silent-replica",
    *(name for name in BY_NAME if name.startswith(QUICK_PREFIXES)),
)
"""These mutants are caught within a few seeds. Which seed catches one changes with any new protocol message."""


@pytest.mark.extended
@pytest.mark.parametrize("name", QUICK)
def test_simulator_catches_mutant(name: str) -> None:
    assert catch(BY_NAME[name]) is not None


@pytest.mark.extended
@pytest.mark.parametrize("name", quick_first(4, [name for name, mutant in BY_NAME.items() if mutant.script]))
def test_scenario_of_mutant_passes_without_the_mutation(name: str) -> None:
    assert catch(replace(BY_NAME[name], patches=list), 1) is None
