"""A saved history with reads of mirrors keeps its meaning."""

from pathlib import Path

import pytest

from kvstore.tools.verify.formats import read_history
from kvstore.tools.verify.history import HistoryError
from kvstore.tools.verify.judge import judge

SAMPLE = Path(__file__).with_name("mirror-history.jsonl")


def test_only_the_stale_mirror_of_the_sample_is_reported():
    (finding,) = judge(read_history(SAMPLE, "jsonl")).findings
    assert (finding.check, [each.process for each in finding.operations]) == ("mirror", [1, 3])


@pytest.mark.parametrize("bound", ["", '"max_staleness":"1s",', '"max_staleness":-1,'])
def test_read_without_a_valid_bound_is_rejected(tmp_path, bound):
    (path := tmp_path / "history.jsonl").write_text(SAMPLE.read_text().replace('"max_staleness":0.5,', bound))
    with pytest.raises(HistoryError, match="max_staleness"):
        read_history(path, "jsonl")


def test_audit_of_a_mirror_may_lag_but_not_split_a_transfer():
    (finding,) = judge(read_history(SAMPLE.with_name("atomic-mirror-history.jsonl"), "jsonl")).findings
    assert (finding.check, [each.process for each in finding.operations]) == ("bank", [3])
