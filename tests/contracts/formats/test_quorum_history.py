"""A saved history of the workload `quorums` keeps its meaning."""

from pathlib import Path

from kvstore.tools.verify.formats import read_history
from kvstore.tools.verify.judge import judge


def test_only_the_stale_read_of_all_replicas_is_reported():
    (finding,) = judge(read_history(Path(__file__).with_name("quorum-history.jsonl"), "jsonl")).findings
    assert (finding.check, sorted(each.process for each in finding.operations)) == ("quorums", [1, 2, 4])
