"""Programs can record and check a history through the import paths and names that version 0.1 documented."""

from itertools import count

from kvstore.verify.history import Kind, Recorder
from kvstore.verify.judge import judge
from kvstore.verify.verdict import Judgement, Verdict


def test_stale_read_is_reported_through_the_documented_names():
    recorder = Recorder(count().__next__)
    for value in ("1", "2"):
        recorder.ok(recorder.begin("p1", "put", "k", value=value))
    recorder.ok(recorder.begin("p2", "read", "k"), value="1")

    result = judge(recorder.history())

    assert isinstance(result, Judgement)
    assert result.verdict is Verdict.VIOLATED
    (finding,) = result.findings
    assert "not linearizable" in finding.what
    read = finding.operations[-1]
    assert (read.kind, read.may_be_done, read.more) == (Kind.READ, True, read.extra)
