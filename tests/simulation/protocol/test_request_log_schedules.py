"""Tests retry-safe writes under random schedules, with a mutant for each rule that makes retries safe."""

from collections import Counter
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.cluster.coordination.writing.ownership_lease import OwnershipLeases
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.writes import retries
from kvstore.cluster.protocol.writes.proposer import Proposer
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.storage import record
from kvstore.storage.ballot import NONE
from kvstore.storage.request_log import RequestLog, inherit_requests
from tests.simulation.protocol.request_log_model import PRESETS, RequestLogModel, RequestLogNode, is_correct

ALL, PUTS, LENT, CONDITIONS, TRIMMED, PURGED, UUIDS = PRESETS.values()
SEEDS = 100
MUTANT_SEEDS = 3_000


@pytest.mark.extended
def test_no_schedule_applies_a_write_twice_or_reports_a_wrong_result() -> None:
    counts = sum(
        (RequestLogModel(seed, options).run() for options in PRESETS.values() for seed in range(SEEDS)), Counter()
    )
    assert min(counts[case] for case in ("replays", "refusals", "unknown", "skipped prepares", "purges")) >= 50, counts


# The product's own functions, which the mutants below wrap.
look_up = retries.look_up
accept = Proposer._accept
apply_once = Proposer._apply_once
start = UnpreparedPuts.__init__
admit = UnpreparedPuts.admit
lower_bound = UnpreparedPuts.lower_bound
may_skip_prepare = UnpreparedPuts.may_skip_prepare


def apply_without_looking(self, base, ballot):
    with patch.object(retries, "look_up", lambda *_: retries.RequestStatus.NEW):
        return apply_once(self, base, ballot)


def ignore_finished_below(base, request, watermark=NONE):
    if base is not None and base.requests is not None:
        entries = tuple(entry for entry in base.requests.entries if entry.id.finished_below <= request.number)
        base = replace(base, requests=replace(base.requests, entries=entries))
    return look_up(base, request, watermark)


def inherit_results(log, earlier):
    merged = inherit_requests(log, earlier)
    if merged is log:
        return log
    results = {entry.id: entry for entry in earlier.entries}
    return replace(merged, entries=tuple(results.get(entry.id, entry) for entry in merged.entries))


def complete_log(entries, forgotten_ms=0, is_partial=False):
    return RequestLog(entries, forgotten_ms, is_partial=False)


def skip_under_any_ballot(self, request, ballot, own):
    return may_skip_prepare(self, request, NONE + 1, own)


def trust_ids_from_before_the_start(self, *arguments):
    start(self, *arguments)
    self._owner_since_ms = 0


def stand_in_under_any_ballot(self, key, change, topology):
    """Other nodes still never skip the prepare, but they propose under their ordinary ballots."""
    return min(lower_bound(self, key, change, topology), NONE + 1)


def admit_without_lead(self, key, change, request, topology):
    with patch.object(UnpreparedPuts, "lower_bound", lambda *_: NONE):
        return admit(self, key, change, request, topology)


def accept_without_noting(self, *arguments):
    was_maybe_applied = self.may_be_applied
    steps = accept(self, *arguments)
    step = next(steps)
    self.may_be_applied = was_maybe_applied
    try:
        steps.send((yield step))
    except StopIteration as stop:
        return stop.value


MUTANTS = {
    "a retry does not look in the log": (ALL, [(Proposer, "_apply_once", apply_without_looking)]),
    "a refusal is not logged": (CONDITIONS, [(retries, "with_logged_refusal", lambda change, base: base)]),
    "a timeout after an accept is not applied": (CONDITIONS, [(Proposer, "_accept", accept_without_noting)]),
    "a finished request counts as new": (ALL, [(retries, "look_up", ignore_finished_below)]),
    "a trimmed request counts as new": (TRIMMED, [(retries, "is_forgotten", lambda *_: False)]),
    "a trimmed UUID counts as new": (UUIDS, [(retries, "is_forgotten", lambda *_: False)]),
    "the floor is ignored": (
        PURGED,
        [(retries, "look_up", lambda base, request, watermark=NONE: look_up(base, request))],
    ),
    "a restarted node ignores floors from before": (
        PURGED,
        [(RequestLogNode, "known_watermark", lambda self: max(self.watermark, self.committed_barrier))],
    ),
    "replicas do not inherit ids": (PUTS, [(Acceptor, "with_requests_of", lambda self, new, earlier: new)]),
    "proposers do not inherit ids": (
        PUTS,
        [(Proposer, "with_all_fences_and_requests", lambda self, base, promises: base)],
    ),
    "inherited ids keep their results": (PUTS, [(record, "inherit_requests", inherit_results)]),
    "a put without a prepare claims a complete log": (
        PUTS,
        [(retries, "RequestLog", complete_log)],
    ),
    "every node skips the prepare": (PUTS, [(UnpreparedPuts, "lower_bound", lambda *_: NONE)]),
    "a lender owns what it has lent": (LENT, [(OwnershipLeases, "keep", lambda *_: True)]),
    "a borrower needs no lease": (LENT, [(OwnershipLeases, "borrow", lambda *_: True)]),
    "a lease outlasts the ballot ceiling": (
        LENT,
        [(BallotClock, "promise_ceiling", lambda self, _, lead_ms: self.latest_ms() + lead_ms)],
    ),
    "a second attempt skips the prepare": (PUTS, [(UnpreparedPuts, "is_first_attempt", lambda *_: True)]),
    "a restarted owner trusts older ids": (PUTS, [(UnpreparedPuts, "__init__", trust_ids_from_before_the_start)]),
    "the owner skips the prepare under any ballot": (
        PUTS,
        [(UnpreparedPuts, "may_skip_prepare", skip_under_any_ballot)],
    ),
    "stand-ins use ordinary ballots": (
        PUTS,
        [(UnpreparedPuts, "lower_bound", stand_in_under_any_ballot), (UnpreparedPuts, "admit", admit_without_lead)],
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", MUTANTS)
def test_schedules_catch_request_log_mutant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    options, replacements = MUTANTS[name]
    for replacement in replacements:
        monkeypatch.setattr(*replacement)
    assert not all(is_correct(seed, options) for seed in range(MUTANT_SEEDS))
