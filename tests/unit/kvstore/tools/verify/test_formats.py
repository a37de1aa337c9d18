"""Histories in files: three formats, and the verdicts that are known of some."""

from __future__ import annotations

import gzip
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvstore.tools.verify.formats import INITIAL_VALUES, guess_format, read_history
from kvstore.tools.verify.history import History, HistoryError, OperationKind, Outcome, Recorder, to_events
from kvstore.tools.verify.judge import judge
from tests.support.histories import write_history
from tests.support.repository import ROOT

EXAMPLES = sorted((Path(__file__).parent / "examples").glob("*-*"))
LABELLED = ROOT.parent / "shared" / "histories"
"""Porcupine's labelled logs, beside the checkout; 109 of them were judged while this was written."""


def labels() -> dict[str, Any]:
    try:
        known: dict[str, Any] = json.loads((LABELLED / "verdicts.json").read_text("utf-8"))
    except FileNotFoundError:
        return {}
    return {name: label for name, label in known.items() if (LABELLED / name).exists()}


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)
def test_examples_get_the_verdict_in_their_names(path: Path) -> None:
    form, verdict = path.stem.split("-")[:2]

    assert judge(read_history(path, form), initial=INITIAL_VALUES[form]).verdict == verdict
    assert guess_format(path) == form or path.stat().st_size == 0


@pytest.mark.skipif(not labels(), reason=f"there are no labelled histories in {LABELLED}")
@pytest.mark.parametrize("name", labels() or ["none"])
def test_labelled_histories_get_their_verdicts(name: str) -> None:
    label = labels()[name]
    history = read_history(LABELLED / name, label["model"])
    wanted = {True: "valid", False: "violated", None: "undecided"}[label["linearizable"]]

    assert len(history) == label["invocations"]
    assert judge(history, initial=INITIAL_VALUES[label["model"]]).verdict == wanted


def test_an_etcd_log_is_read_as_its_format_says() -> None:
    history = read_history(Path(__file__).parent / "examples" / "etcd-valid.log", "etcd")

    told = [(op.kind, op.argument, op.outcome) for op in history]
    assert told == [
        (OperationKind.PUT, 1, Outcome.OK),
        (OperationKind.READ, None, Outcome.OK),
        (OperationKind.CAS, 3, Outcome.CONFLICT),
        (OperationKind.PUT, 4, Outcome.UNKNOWN),
        (OperationKind.CAS, 2, Outcome.OK),
        (OperationKind.READ, None, Outcome.FAIL),
        (OperationKind.READ, None, Outcome.OK),
        (OperationKind.READ, None, Outcome.OK),
    ]
    assert [op.is_open for op in history] == [False, False, False, True, False, False, False, False]


SAVED: dict[str, Callable[[str], bytes]] = {
    "with a mark": lambda text: text.encode("utf-8-sig"),
    "by Windows": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "joined to an empty one": lambda text: f"\ufeff\n\ufeff{text}".encode(),
    "with blank lines": lambda text: text.replace("\n", "\n \n").encode(),
    "without its last line's end": lambda text: text.rstrip("\n").encode(),
    "in capitals": lambda text: re.sub(
        r":(invoke|ok|read|write|get|append)\b", lambda found: found[0].upper(), text
    ).encode(),
    "packed": lambda text: gzip.compress(text.encode()),
}


@pytest.mark.parametrize("how", SAVED)
@pytest.mark.parametrize("example", ["jsonl-valid.jsonl", "etcd-valid.log", "kv-valid.txt"])
def test_a_history_is_the_same_however_it_was_saved(example: str, how: str, tmp_path: Path) -> None:
    path = EXAMPLES[0].parent / example
    form = example.split("-", maxsplit=1)[0]
    (tmp_path / "saved").write_bytes(SAVED[how](path.read_text("utf-8")))

    assert guess_format(tmp_path / "saved") == form
    assert calls(read_history(tmp_path / "saved", form)) == calls(read_history(path, form))


def calls(history: History) -> list[tuple[Any, ...]]:
    return [(op.process, op.kind, op.key, op.argument, op.outcome, op.result, op.version) for op in history]


WRITTEN: dict[str, Callable[[list[dict[str, Any]]], str]] = {
    "as an array": json.dumps,
    "as an array over many lines": lambda events: json.dumps(events, indent=2),
    "with a point in each number": lambda events: re.sub(r": (\d),", r": \1.0,", json.dumps(events)),
    "with commas": lambda events: "".join(f"{json.dumps(event)},\n" for event in events),
    "in capitals": lambda events: "\n".join(
        json.dumps({**event, "type": event["type"].upper(), "op": event["op"].replace("-", "_").upper()})
        for event in events
    ),
}


@pytest.mark.parametrize("how", WRITTEN)
def test_json_is_understood_as_other_programs_write_it(how: str, tmp_path: Path) -> None:
    path = EXAMPLES[0].parent / "jsonl-valid.jsonl"
    (tmp_path / "written").write_text(WRITTEN[how](list(map(json.loads, path.read_text("utf-8").splitlines()))))

    assert guess_format(tmp_path / "written") == "jsonl"
    assert calls(read_history(tmp_path / "written", "jsonl")) == calls(read_history(path, "jsonl"))


def test_operations_go_by_their_common_names(tmp_path: Path) -> None:
    names = {
        "write": OperationKind.PUT,
        "GET": OperationKind.READ,
        "compareAndSet": OperationKind.CAS,
        "weak_read": OperationKind.WEAK_READ,
    }
    fields = {"type": "invoke", "key": "k", "value": 1, "expected": 2}
    lines = [json.dumps({"process": name, "op": name, **fields}) for name in names]
    (tmp_path / "history").write_text("\n".join(lines))

    assert [op.kind for op in read_history(tmp_path / "history", "jsonl")] == list(names.values())


@pytest.mark.parametrize("example", ["jsonl-valid.jsonl", "etcd-valid.log", "kv-valid.txt"])
def test_a_last_line_that_was_cut_short_is_left_out_and_told(example: str, tmp_path: Path) -> None:
    """As a program leaves it that was killed: the call that the line tells of stays open."""
    path = EXAMPLES[0].parent / example
    form = example.split("-", maxsplit=1)[0]
    lines = path.read_text("utf-8").splitlines(keepends=True)
    (tmp_path / "cut").write_text("".join(lines)[: -len(lines[-1]) + 30])
    (tmp_path / "whole").write_text("".join(lines[:-1]))

    cut = read_history(tmp_path / "cut", form)
    assert calls(cut) == calls(read_history(tmp_path / "whole", form))
    assert cut.notes == judge(cut, initial=INITIAL_VALUES[form]).notes[:1]
    assert f"the last event, on line {len(lines)}, is truncated" in cut.notes[0]


@pytest.mark.parametrize(
    ("form", "line"),
    [
        ("etcd", "INFO  jepsen.util - :nemesis\t:info\t:start\tnil"),
        ("kv", "{:process :nemesis, :type :info, :f :start}"),
    ],
)
def test_the_nemesis_is_no_client(form: str, line: str, tmp_path: Path) -> None:
    (tmp_path / "history").write_text(f"{line}\n{line}\n")

    history = read_history(tmp_path / "history", form)
    assert (len(history), history.notes) == (0, ("2 events of Jepsen's nemesis (its fault injector) were ignored",))


INVOKED = '{"process": 1, "type": "invoke", "key": "k", '


@pytest.mark.parametrize(
    ("form", "text", "says"),
    [
        ("etcd", "INFO  jepsen.util - 0 :invoke :swap 1", "line 1: unknown operation 'swap'"),
        ("etcd", "INFO  jepsen.util - 0 :invoke :cas 1", "expected a line like INFO  jepsen.util - 1 :invoke"),
        (
            "etcd",
            "INFO  jepsen.util - 0 :ok :write 1",
            "line 1: process 0 completes an operation that it did not invoke",
        ),
        ("etcd", "\n\nINFO  jepsen.core - hello", "line 3: invalid event 'INFO  jepsen.core - hello'"),
        ("kv", '{:process 0, :type :invoke, :f :swap, :key "0"}', "line 1: unknown operation 'swap'"),
        (
            "kv",
            '{:process 0, :type :invoke, :f :put, :key "0", :value [1 2]}',
            "expected a line like {:process 1",
        ),
        ("kv", "{:process 0, :type :invoke, :f :get}", "line 1: missing field key"),
        ("jsonl", "[1]", "line 1: invalid event '1': expected a line like {"),
        ("jsonl", "{", "line 1: invalid event '{'"),
        (
            "jsonl",
            f'{INVOKED}"op": "read"}}\n{{"process": 1, type: "ok"}}\n',
            'line 2: invalid event \'{"process": 1, type',
        ),
        ("jsonl", f'{INVOKED}"op": "put", "value": NaN}}', "invalid event"),
        ("jsonl", '{"process": 1, "type": "done"}', "line 1: unknown event type 'done': expected one of invoke, ok,"),
        ("jsonl", '{"type": "ok"}', "line 1: missing field process"),
        ("jsonl", '{"process": 1, "type": "invoke", "op": "put"}', "line 1: missing field key"),
        ("jsonl", f'\n{INVOKED}"op": "wirte", "value": 1}}', "line 2: unknown operation 'wirte': did you mean write?"),
        ("jsonl", f'{INVOKED}"op": "put", "vlaue": 1}}', "line 1: missing field value; is 'vlaue' a typo?"),
        ("jsonl", f'{INVOKED}"op": "cas", "value": [1, 2]}}', "line 1: missing field expected or expected_version"),
        ("jsonl", f'{INVOKED}"op": "increment", "value": "1"}}', 'line 1: invalid value "1": must be a number'),
        (
            "jsonl",
            f'{INVOKED}"op": "acquire", "ttl": "soon"}}',
            'line 1: invalid ttl "soon": must be a number of seconds',
        ),
        (
            "jsonl",
            f'{INVOKED}"op": "read"}}\n{{"process": 1, "type": "ok"}}',
            "line 2: missing field value or version",
        ),
        ("jsonl", f'{INVOKED}"op": "read-all", "level": "STRONG"}}', "must be one of strong, weak, eventual"),
        ("jsonl", f'{INVOKED}"op": "read", "claims": ["monotonic"]}}', "must be a list of monotonic-reads and"),
        ("jsonl", f'{INVOKED}"op": "read", "at": "noon"}}', 'line 1: invalid at "noon": must be a number'),
    ],
)
def test_what_is_no_history_is_refused_with_its_line(form: str, text: str, says: str, tmp_path: Path) -> None:
    path = tmp_path / "history"
    path.write_text(text + "\n")

    with pytest.raises(HistoryError) as refused:
        read_history(path, form)

    assert says in str(refused.value)


def test_a_process_has_one_call_in_flight() -> None:
    recorder = Recorder(lambda: 0.0)
    call = recorder.begin(1, OperationKind.PUT, "k", value="a")

    with pytest.raises(HistoryError, match="before its previous one has completed"):
        recorder.begin(1, OperationKind.READ, "k")
    recorder.ok(call)
    recorder.begin(1, OperationKind.READ, "k")


def test_what_is_recorded_is_read_back_the_same(tmp_path: Path) -> None:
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
