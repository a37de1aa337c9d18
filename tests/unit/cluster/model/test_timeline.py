"""Plans over the histories that release 0.2 stored, and over writes that no history has recorded."""

from kvstore.cluster.model.history import Entry, History
from kvstore.cluster.model.policies import Policy, PolicyTable
from kvstore.cluster.model.timeline import VERSION_LAG_MS, Timeline, may_have_changed_unrecorded
from kvstore.cluster.protocol.prepared import PREPARED_MS_MAX
from kvstore.storage.ballot import ballot_of
from kvstore.storage.record import Record

POLICY_MS = 1_790_000_000_000
TABLE = PolicyTable({b"": Policy(20)}, {b"": POLICY_MS})


def plan(times_s: list[int], at_s: int, *, has_one_clock: bool = False) -> tuple | None:
    """Plan for a key whose values 0, 1, ... were written at these seconds after its policy was set."""
    records = [
        Record(version := ballot_of(POLICY_MS + 1_000 * time_s, number, 0), version, False, b"%d" % number)
        for number, time_s in enumerate(times_s)
    ]
    entries = [Entry.of(record, POLICY_MS + 1_000 * time_s) for record, time_s in zip(records, times_s, strict=True)]
    history = History(b"key", tuple(reversed(entries)))
    timeline = Timeline(history, [], records[-1], TABLE.coverage_of(b"key"), POLICY_MS + 3_600_000)
    step = timeline.step_to(POLICY_MS + 1_000 * at_s, has_one_clock=has_one_clock)
    return step and (step.action, step.entry and step.entry.value, step.reason)


def test_delete_says_why_it_is_uncertain() -> None:
    assert plan([10], 5) == ("delete", None, "older-release")
    assert plan([10], -5) == ("delete", None, "before-policy")


def test_key_is_unknown_before_an_entry_whose_time_may_have_been_raised() -> None:
    assert plan([10, 100, 100], 99) == ("unknown", None, None)
    assert plan([10, 100, 100], 100) is None
    assert plan([10, 100, 100], 30) == plan([10, 100, 101], 99) == ("put", b"0", None)
    assert plan([10, 100, 100], 99, has_one_clock=True) == ("put", b"0", None)


def test_old_version_does_not_date_a_write_that_was_made_while_history_was_off() -> None:
    """The write had a ballot that was prepared before the plan's time, although it ran after that time."""
    table = PolicyTable().with_policy(b"", Policy(20), POLICY_MS).with_policy(b"", None, POLICY_MS + 3_000)
    coverage = table.with_policy(b"", Policy(20), POLICY_MS + 4_000).coverage_of(b"key")
    version, at_ms, now_ms = ballot_of(POLICY_MS + 1_000, 0, 0), POLICY_MS + 2_000, POLICY_MS + 9_000
    timeline = Timeline(History(b"key"), [], Record(version, version, False, b"value"), coverage, now_ms)
    assert timeline.step_to(at_ms, has_one_clock=False).action == "unknown"
    assert may_have_changed_unrecorded(version, coverage, at_ms, now_ms, has_one_clock=False)
    assert timeline.step_to(at_ms, has_one_clock=True) is None
    assert timeline.step_to(POLICY_MS + 4_000, has_one_clock=False) is None
    assert VERSION_LAG_MS >= PREPARED_MS_MAX


def test_old_version_does_not_date_a_write_before_the_first_policy() -> None:
    version, coverage = ballot_of(POLICY_MS - 9_000, 0, 0), TABLE.coverage_of(b"key")
    timeline = Timeline(History(b"key"), [], Record(version, version, False, b"mistake"), coverage, POLICY_MS + 1)
    assert timeline.step_to(POLICY_MS - 5_000, has_one_clock=False).action == "unknown"
    assert may_have_changed_unrecorded(version, coverage, POLICY_MS - 5_000, POLICY_MS + 1, has_one_clock=False)


def test_time_without_history_is_remembered_although_the_next_policy_has_an_earlier_clock() -> None:
    table = PolicyTable().with_policy(b"", Policy(20), POLICY_MS).with_policy(b"", None, POLICY_MS + 3_000)
    coverage = table.with_policy(b"", Policy(20), POLICY_MS + 2_000).coverage_of(b"key")
    assert not coverage.covers(POLICY_MS, POLICY_MS + 4_000)
