"""Tests of reading history files in the three supported formats."""

import gzip
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvstore.tools.verify.formats import INITIAL_VALUES, guess_format, read_history
from kvstore.tools.verify.history import History, HistoryError, OperationKind, Outcome
from kvstore.tools.verify.judge import judge
from tests.support.archives import extract

EXAMPLES = sorted((Path(__file__).parent / "examples").glob("*-*"))


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)
def test_examples_get_the_verdict_in_their_names(path: Path) -> None:
    file_format, verdict = path.stem.split("-")[:2]

    assert judge(read_history(path, file_format), initial=INITIAL_VALUES[file_format]).verdict == verdict
    assert guess_format(path) == file_format or path.stat().st_size == 0


def test_labelled_histories_get_their_known_verdicts(tmp_path: Path) -> None:
    """The archive has part of the test data of anishathalye/porcupine at commit 55508eb, with its MIT licence."""
    extract(Path(__file__).with_name("porcupine.tar.xz"), tmp_path)
    labels = json.loads((tmp_path / "verdicts.json").read_text("utf-8"))
    files = sorted(tmp_path.glob("*/*"))
    assert len(files) > 50
    for file in files:
        label = labels[file.relative_to(tmp_path).as_posix()]
        history = read_history(file, label["model"])
        expected = {True: "valid", False: "violated", None: "undecided"}[label["linearizable"]]
        assert len(history) == label["invocations"], file.name
        assert judge(history, initial=INITIAL_VALUES[label["model"]]).verdict == expected, file.name


def test_etcd_log_is_parsed_into_operations_and_outcomes() -> None:
    history = read_history(Path(__file__).parent / "examples" / "etcd-valid.log", "etcd")

    parsed = [(op.kind, op.argument, op.outcome) for op in history]
    assert parsed == [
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


ENCODINGS: dict[str, Callable[[str], bytes]] = {
    "with a byte order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16 with CRLF": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "appended to an empty file": lambda text: f"\ufeff\n\ufeff{text}".encode(),
    "with blank lines": lambda text: text.replace("\n", "\n \n").encode(),
    "without a final newline": lambda text: text.rstrip("\n").encode(),
    "in capitals": lambda text: re.sub(
        r":(invoke|ok|read|write|get|append)\b", lambda found: found[0].upper(), text
    ).encode(),
    "gzipped": lambda text: gzip.compress(text.encode()),
}


@pytest.mark.parametrize("variant", ENCODINGS)
@pytest.mark.parametrize("example", ["jsonl-valid.jsonl", "etcd-valid.log", "kv-valid.txt"])
def test_file_encoding_and_whitespace_do_not_change_the_history(example: str, variant: str, tmp_path: Path) -> None:
    path = EXAMPLES[0].parent / example
    file_format = example.split("-", maxsplit=1)[0]
    (tmp_path / "saved").write_bytes(ENCODINGS[variant](path.read_text("utf-8")))

    assert guess_format(tmp_path / "saved") == file_format
    assert operation_fields(read_history(tmp_path / "saved", file_format)) == operation_fields(
        read_history(path, file_format)
    )


def operation_fields(history: History) -> list[tuple[Any, ...]]:
    return [(op.process, op.kind, op.key, op.argument, op.outcome, op.result, op.version) for op in history]


JSON_STYLES: dict[str, Callable[[list[dict[str, Any]]], str]] = {
    "as an array": json.dumps,
    "as an array over many lines": lambda events: json.dumps(events, indent=2),
    "with integers as floats": lambda events: re.sub(r": (\d),", r": \1.0,", json.dumps(events)),
    "with commas": lambda events: "".join(f"{json.dumps(event)},\n" for event in events),
    "in capitals": lambda events: "\n".join(
        json.dumps({**event, "type": event["type"].upper(), "op": event["op"].replace("-", "_").upper()})
        for event in events
    ),
}


@pytest.mark.parametrize("variant", JSON_STYLES)
def test_common_json_styles_are_accepted(variant: str, tmp_path: Path) -> None:
    path = EXAMPLES[0].parent / "jsonl-valid.jsonl"
    (tmp_path / "written").write_text(JSON_STYLES[variant](list(map(json.loads, path.read_text("utf-8").splitlines()))))

    assert guess_format(tmp_path / "written") == "jsonl"
    assert operation_fields(read_history(tmp_path / "written", "jsonl")) == operation_fields(
        read_history(path, "jsonl")
    )


def test_common_aliases_of_operation_names_are_accepted(tmp_path: Path) -> None:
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
def test_truncated_last_line_is_skipped_with_a_note(example: str, tmp_path: Path) -> None:
    """A killed program leaves such a line. The operation that the line would have completed stays open."""
    path = EXAMPLES[0].parent / example
    file_format = example.split("-", maxsplit=1)[0]
    lines = path.read_text("utf-8").splitlines(keepends=True)
    (tmp_path / "cut").write_text("".join(lines)[: -len(lines[-1]) + 30])
    (tmp_path / "whole").write_text("".join(lines[:-1]))

    truncated = read_history(tmp_path / "cut", file_format)
    assert operation_fields(truncated) == operation_fields(read_history(tmp_path / "whole", file_format))
    assert truncated.notes == judge(truncated, initial=INITIAL_VALUES[file_format]).notes[:1]
    assert f"the last event, on line {len(lines)}, is truncated" in truncated.notes[0]


@pytest.mark.parametrize(
    ("file_format", "line"),
    [
        ("etcd", "INFO  jepsen.util - :nemesis\t:info\t:start\tnil"),
        ("kv", "{:process :nemesis, :type :info, :f :start}"),
    ],
)
def test_jepsen_nemesis_events_are_ignored(file_format: str, line: str, tmp_path: Path) -> None:
    (tmp_path / "history").write_text(f"{line}\n{line}\n")

    history = read_history(tmp_path / "history", file_format)
    assert (len(history), history.notes) == (0, ("2 events of Jepsen's nemesis (its fault injector) were ignored",))


INVOKE_PREFIX = '{"process": 1, "type": "invoke", "key": "k", '


@pytest.mark.parametrize(
    ("file_format", "text", "message"),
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
        ("kv", "{:process 0, :type :invoke, :f :get}", "line 1: the event is missing field key"),
        ("jsonl", "[1]", "line 1: invalid event '1': expected a line like {"),
        ("jsonl", "{", "line 1: invalid event '{'"),
        (
            "jsonl",
            f'{INVOKE_PREFIX}"op": "read"}}\n{{"process": 1, type: "ok"}}\n',
            'line 2: invalid event \'{"process": 1, type',
        ),
        ("jsonl", f'{INVOKE_PREFIX}"op": "put", "value": NaN}}', "invalid event"),
        ("jsonl", '{"process": 1, "type": "done"}', "line 1: unknown event type 'done': expected one of invoke, ok,"),
        ("jsonl", '{"type": "ok"}', "line 1: the event is missing field process"),
        ("jsonl", '{"process": 1, "type": "invoke", "op": "put"}', "line 1: the event is missing field key"),
        (
            "jsonl",
            f'\n{INVOKE_PREFIX}"op": "wirte", "value": 1}}',
            "line 2: unknown operation 'wirte': did you mean write?",
        ),
        (
            "jsonl",
            f'{INVOKE_PREFIX}"op": "put", "vlaue": 1}}',
            "line 1: the event is missing field value; is 'vlaue' a typo?",
        ),
        (
            "jsonl",
            f'{INVOKE_PREFIX}"op": "cas", "value": [1, 2]}}',
            "line 1: the event is missing field expected or expected_version",
        ),
        ("jsonl", f'{INVOKE_PREFIX}"op": "increment", "value": "1"}}', 'line 1: invalid value "1": must be a number'),
        (
            "jsonl",
            f'{INVOKE_PREFIX}"op": "acquire", "ttl": "soon"}}',
            'line 1: invalid ttl "soon": must be a number of seconds',
        ),
        (
            "jsonl",
            f'{INVOKE_PREFIX}"op": "read"}}\n{{"process": 1, "type": "ok"}}',
            "line 2: the event is missing field value or version",
        ),
        ("jsonl", f'{INVOKE_PREFIX}"op": "read-all", "level": "STRONG"}}', "must be one of strong, weak, eventual"),
        ("jsonl", f'{INVOKE_PREFIX}"op": "read", "claims": ["monotonic"]}}', "must be a list of monotonic-reads and"),
        ("jsonl", f'{INVOKE_PREFIX}"op": "read", "at": "noon"}}', 'line 1: invalid at "noon": must be a number'),
    ],
)
def test_invalid_history_is_rejected_with_its_line_number(
    file_format: str, text: str, message: str, tmp_path: Path
) -> None:
    path = tmp_path / "history"
    path.write_text(text + "\n")

    with pytest.raises(HistoryError) as caught:
        read_history(path, file_format)

    assert message in str(caught.value)
