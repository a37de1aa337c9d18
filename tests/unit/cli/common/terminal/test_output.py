"""Tests of table and JSON output."""

import io
import json
import sys

import pytest

from kvstore.cli.common.terminal.output import RowStream, escape_unprintable, show_fields, show_rows

ROWS = [{"key": "a", "size": 1, "value": "\x1b[31mred\nline"}, {"key": "ü", "size": 0}]


def test_piped_output_is_json_and_preserves_every_character(capsys: pytest.CaptureFixture[str]) -> None:
    show_rows("keys", ROWS, ("key",), None, epoch=1)
    assert json.loads(capsys.readouterr().out) == {"epoch": 1, "keys": ROWS}
    show_fields(ROWS[1], None)
    assert capsys.readouterr().out == '{"key": "ü", "size": 0}\n'


def test_table_has_one_line_per_row_and_escapes_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    show_rows("keys", ROWS, ("key", "size", "value"), "table")
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines == [["key", "size", "value"], ["a", "1", "\\x1b[31mred\\nline"], ["ü", "0", "-"]]


def test_row_stream_prints_one_json_document_for_all_pages(capsys: pytest.CaptureFixture[str]) -> None:
    with RowStream("keys", ("key",), "json") as rows:
        rows.add(ROWS)
        rows.add([])
        rows.add(ROWS[:1])
    assert json.loads(capsys.readouterr().out) == {"keys": [*ROWS, ROWS[0]]}


def test_interrupted_row_stream_is_not_valid_json(capsys: pytest.CaptureFixture[str]) -> None:
    def fails_half_way() -> None:
        with RowStream("keys", ("key",), "json") as rows:
            rows.add(ROWS)
            raise RuntimeError("the next page never came")

    with pytest.raises(RuntimeError):
        fails_half_way()
    with pytest.raises(json.JSONDecodeError):
        json.loads(capsys.readouterr().out)


def test_escape_unprintable_escapes_only_control_characters() -> None:
    assert escape_unprintable("a ü🦆") == "a ü🦆"
    assert escape_unprintable("\x1b]0;title\x07\r\u202e") == r"\x1b]0;title\x07\r\u202e"


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252", "ascii", "shift_jis"])
@pytest.mark.parametrize("text", ["Zoë 😀 日本", "file-\udce9"])
def test_json_is_valid_utf_8_in_any_locale(monkeypatch: pytest.MonkeyPatch, encoding: str, text: str) -> None:
    printed = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(printed, encoding, "surrogateescape", write_through=True))
    row = {"key": text}
    show_fields(row, "json")
    show_rows("keys", [row], ("key",), "json")
    with RowStream("keys", ("key",), "json") as rows:
        rows.add([row])
    documents = printed.getvalue().decode("utf-8").split("\n", 2)
    assert list(map(json.loads, documents)) == [row, {"keys": [row]}, {"keys": [row]}]
