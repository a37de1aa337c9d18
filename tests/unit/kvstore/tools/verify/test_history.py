"""Tests of recording a history."""

from pathlib import Path

import pytest

from kvstore.tools.verify.formats import read_history
from kvstore.tools.verify.history import HistoryError, OperationKind, Recorder, to_events
from tests.support.histories import write_history


def test_process_may_have_only_one_operation_in_flight() -> None:
    recorder = Recorder(lambda: 0.0)
    call = recorder.begin(1, OperationKind.PUT, "k", value="a")

    with pytest.raises(HistoryError, match="before its previous one has completed"):
        recorder.begin(1, OperationKind.READ, "k")
    recorder.ok(call)
    recorder.begin(1, OperationKind.READ, "k")


def test_recorded_history_round_trips_through_a_file(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    other = tmp_path / "copy.jsonl"
    with path.open("wb") as file:
        now = iter(range(100))
        recorder = Recorder(lambda: float(next(now)), file)
        recorder.ok(recorder.begin(1, OperationKind.PUT, "k", value="a", node="n1"), version="10")
        recorder.conflict(recorder.begin(2, OperationKind.CAS, "k", value="b", expected=None), value="a")
        recorder.unknown(recorder.begin(3, OperationKind.DELETE, "k"), error="outcome-unknown")
        recorder.begin(4, OperationKind.READ, "k")
    written = recorder.history()

    assert read_history(path, "jsonl").operations == written.operations
    write_history(written, other)
    assert to_events(read_history(other, "jsonl")) == to_events(written)
    assert [op.outcome for op in written] == ["ok", "conflict", "unknown", "unknown"]
    assert written.operations[2].extra == {"error": "outcome-unknown"}
