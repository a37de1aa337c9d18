"""The rules of the profile `levels` that a run on healthy nodes does not reach."""

import pytest

from kvstore.loadtest.levels.choices import Choice
from kvstore.loadtest.levels.members import Members
from kvstore.loadtest.levels.result import Staleness, summarize
from kvstore.loadtest.levels.samples import Samples, is_violation
from kvstore.loadtest.levels.table import percent
from kvstore.values import Receipt, Value, Written

OVERLAPPING = Choice("weak", 2, 2, 3)
STRONG = Choice("strong", 2, 2, 3)


@pytest.mark.parametrize(
    ("choice", "receipt", "read_version", "expected"),
    [
        (OVERLAPPING, Receipt(), "1", True),
        (OVERLAPPING, Receipt(), None, True),
        (OVERLAPPING, Receipt(hinted=True, deferred=True), "1", True),
        (OVERLAPPING, Receipt(), "3", False),
        (OVERLAPPING, Receipt(n=5), "1", False),
        (OVERLAPPING, Receipt(epoch=1), "1", False),
        (STRONG, Receipt(), "3", True),
        (Choice("weak", 2, 1, 3), Receipt(), None, False),
        (Choice("eventual", 1, 1, 1), Receipt(), None, True),
        (Choice("eventual", 1, 1, 1), Receipt(unreplicated=True), None, False),
    ],
)
def test_stale_read_is_a_violation_unless_an_exception_applies(choice, receipt, read_version, expected):
    stale = read_version and Value("key", b"old", read_version, "text/plain", receipt=Receipt(epoch=2))
    assert is_violation(choice, Written("key", "2", choice.level, choice.w, choice.n, receipt), stale) is expected


@pytest.mark.parametrize(("cpu_seconds", "late_ms", "warns"), [(1, 1, False), (9, 1, True), (1, 20, True)])
def test_busy_load_generator_gets_a_warning(cpu_seconds, late_ms, warns):
    members = Members(2, ("n1", "n2"), {"n1": "", "n2": ""}, ())
    result = summarize(Samples(seconds=10, cpu_seconds=cpu_seconds, late_ms=[late_ms]), members, 1)
    assert any("bottleneck" in warning for warning in result.warnings) is warns


@pytest.mark.parametrize(("stale", "text"), [(0, "0%"), (1, "0.1%"), (5000, "50%"), (9999, "99.9%"), (10_000, "100%")])
def test_share_is_never_rounded_to_none_or_all(stale, text):
    assert percent(Staleness(0, 10_000, stale, stale / 10_000)) == text
