"""A saved history with bounded reads keeps its meaning."""

from pathlib import Path

import pytest

from kvstore.tools.verify.formats import read_history
from kvstore.tools.verify.history import HistoryError
from kvstore.tools.verify.judge import judge

SAMPLE = Path(__file__).with_name("bounded-history.jsonl")


def test_only_the_read_that_understates_its_age_is_reported():
    (finding,) = judge(read_history(SAMPLE, "jsonl")).findings
    assert (finding.check, [each.process for each in finding.operations]) == ("bounded", [3, 5])


@pytest.mark.parametrize(
    ("old", "new", "field"), [('"max_staleness":0.2,', "", "max_staleness"), ('"age":0.9', '"age":"1s"', "age")]
)
def test_read_without_a_valid_bound_or_age_is_rejected(tmp_path, old, new, field):
    (path := tmp_path / "history.jsonl").write_text(SAMPLE.read_text().replace(old, new))
    with pytest.raises(HistoryError, match=field):
        read_history(path, "jsonl")
