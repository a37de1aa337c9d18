"""Tests of when `kvstore cluster commit` prints what a membership change is waiting for."""

from types import SimpleNamespace

import pytest

from kvstore.cli.commands.cluster import wait


def test_reason_is_printed_once_and_only_if_it_lasts_even_when_polls_are_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = iter(range(0, 100, 5))
    monkeypatch.setattr(wait, "time", SimpleNamespace(monotonic=lambda: next(seconds)))
    lines: list[str] = []
    printer = wait._BlockerPrinter(SimpleNamespace(print_line=lines.append))
    for reasons in ((), ("brief",), ("lasting",), ("lasting",), ("lasting",)):
        printer.update(reasons)
    assert lines == ["Waiting for: lasting"]
    for count in (30, 20, 10):
        printer.update((f"n1: it must deliver {count} pending weak writes",))
    assert lines[1:] == ["Waiting for: n1: it must deliver 20 pending weak writes"]
