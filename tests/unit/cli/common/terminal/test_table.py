"""Tests that a table fits the terminal width without truncating its cells."""

import pytest
from rich.cells import cell_len

from kvstore.cli.common.terminal.output import print_table
from kvstore.cli.common.terminal.table import table_lines

HEADER = ["key", "version", "size", "content type"]
OTHER_CELLS = ["039c55df5dc00001", "12", "application/octet-stream"]


@pytest.mark.parametrize(
    "key",
    ["users/1234567/profile/settings", "users/1234567/profile/settings/2026", "x" * 300, "日本語" * 40, "🦆é" * 99],
)
def test_long_key_is_shown_in_full_within_the_width(key: str) -> None:
    header, *lines, last = table_lines([HEADER, [key, *OTHER_CELLS]], 80)
    assert header.split() == ["key", "version", "size", "content", "type"]
    assert last.split()[-3:] == OTHER_CELLS
    assert max(map(cell_len, [*lines, last])) <= 80
    assert "".join(lines) == key or last.startswith(key)


def test_long_cells_wrap_within_their_column() -> None:
    lines = list(
        table_lines([["name", "http", "ready"], ["n1", "host" * 9 + ":7001", "no: it waits for n2 and n3"]], 40)
    )
    assert max(map(cell_len, lines)) <= 40
    assert "".join(line[6:22].strip() for line in lines[1:]) == "host" * 9 + ":7001"
    assert " ".join(line[24:].strip() for line in lines[1:]).split() == ["no:", "it", "waits", "for", "n2", "and", "n3"]


def test_numbers_stay_whole_while_titles_can_wrap() -> None:
    titles = ["prefix", "versions", "keep for", "value bytes max", "keys max", "bytes max", "keys used", "bytes used"]
    cells = ["app/", "20", "7d", "1048576", "100000", "107374182400", "99999", "10485760000"]
    lines = list(table_lines([titles, cells], 80))
    assert lines[-1].split() == cells
    assert max(map(cell_len, lines)) <= 80


def test_numbers_wrap_if_they_cannot_fit() -> None:
    assert list(table_lines([["n1", "1234567890"]], 10)) == ["n1  123456", "    7890"]


def test_long_last_cell_of_a_narrow_column_is_printed_below_its_row() -> None:
    reason = "no: this node has lost state and is recovering from the other replicas. " * 4
    cells = ["n1", *["127.0.0.1"] * 6]
    row, *below, other = table_lines([[*cells, reason], [*cells, "yes"]], 80)
    assert (row.split(), other.split()) == (cells, [*cells, "yes"])
    assert " ".join(below).split() == reason.split()
    assert len(below) == 4
    assert max(map(cell_len, below)) <= 80


@pytest.mark.parametrize("word", ["cafe\u0301/", "ผู้ใช้/ที่อยู่/", "उपयोगकर्ता/", "e" + "\u0301" * 50, "❤\ufe0f"])
def test_text_with_combining_characters_is_shown_in_full(word: str) -> None:
    text = word * 40 + "END"
    for width in range(20, 100):
        for row in ([text, "-"], ["-", text]):
            lines = list(table_lines([row], width))
            assert "".join(lines).replace(" ", "").replace("-", "") == text
            assert max(map(cell_len, lines)) <= width


def test_table_without_rows_keeps_its_titles_on_a_narrow_terminal(monkeypatch, capsys) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    print_table([], ["prefix", "keep_max", "keep_for"])
    assert capsys.readouterr().out.split() == ["prefix", "keep", "keep", "max", "for"]


def test_wrapped_text_is_not_read_as_markup() -> None:
    text = "[bold]:smile:[/x]\\[" * 3
    assert "".join(line[3:] for line in table_lines([["k", text]], 30)) == text
