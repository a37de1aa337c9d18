"""Judging a history at a terminal, and what is shown of the verdict.

The first line of stdout is the verdict alone. JSON comes only where it is asked for, also in a pipe: a script reads
the exit code or the first line. A violation is drawn as a page for a browser, too.
"""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.output import escape_unprintable, note
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.tools.verify.checkers.registers import SearchBudget
from kvstore.tools.verify.describe import COLUMNS, table_rows
from kvstore.tools.verify.explain.timeline import render_timeline as page_of
from kvstore.tools.verify.history import History, to_events
from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.verdict import CheckResult, Finding, Verdict

EXIT_CODES = {
    Verdict.VALID: ExitCode.DONE,
    Verdict.VIOLATED: ExitCode.VIOLATION,
    Verdict.UNDECIDED: ExitCode.UNEXPECTED,
}
QUICK_S = 1.0
"""A check that is over by then shows no progress."""
FINDINGS_SHOWN = 5
"""In words; JSON has them all."""
KEYS_NAMED = 5
"""Of those whose findings are not shown, or that are not decided."""


def check_with_progress(history: History, *, initial: Any = None, time_limit_s: float = 300.0) -> CheckResult:
    """The verdict, with progress on stderr where it takes long. Past the time limit what is left is undecided."""
    began = time.monotonic()
    budget = SearchBudget(is_expired=lambda: time.monotonic() - began > time_limit_s)
    with ProgressDisplay(quiet_s=QUICK_S) as progress:

        def show_progress(done: int, of: int) -> None:
            progress.show(f"verify: {done:,} of {of:,} keys", done, of)

        return judge(history, initial=initial, budget=budget, progress=show_progress)


def print_result(
    result: CheckResult,
    history: History,
    *,
    output: str | None = None,
    timeline: Path | None = None,
    extra_fields: Mapping[str, Any] = {},
) -> ExitCode:
    """Shows the verdict on stdout, draws a violation as a page, and returns the exit code.

    output: "json", or anything else for words. timeline: where the page goes; below the folder for temporary files
    when absent. more: what JSON has besides.
    """
    timeline_path = _write_timeline(result, history, timeline)
    if output == "json":
        print(
            json.dumps(
                {
                    **_result_fields(result),
                    "timeline": None if timeline_path is None else str(timeline_path),
                    **extra_fields,
                }
            )
        )
    else:
        print(result.verdict)
        for line in _text_lines(result):
            print(escape_unprintable(line))
    if timeline_path is not None:
        note(f"timeline: {timeline_path}")
    return EXIT_CODES[result.verdict]


def _result_fields(result: CheckResult) -> dict[str, Any]:
    """The judgement as JSON has it."""
    return {
        "verdict": str(result.verdict),
        "operations": result.operations,
        "keys": result.keys,
        "checks": [
            {"check": part.check, "verdict": str(part.verdict), "operations": part.operations, "keys": part.keys}
            for part in result.parts or (result,)
        ],
        "findings": [_finding_fields(finding) for finding in result.findings],
        "undecided": list(result.undecided),
        "notes": list(result.notes),
    }


def _finding_fields(finding: Finding) -> dict[str, Any]:
    return {
        "check": finding.check,
        "key": finding.key,
        "what": finding.message,
        "minimal": finding.is_minimal,
        "events": to_events(finding.operations),
        "details": finding.details,
    }


def _text_lines(result: CheckResult) -> list[str]:
    lines = []
    for part in result.parts or (result,):
        keys = f"{part.keys:,} key{'' if part.keys == 1 else 's'}"
        violated_keys = len({finding.key for finding in part.findings})
        where = f"; broken on {violated_keys:,} of them" if violated_keys and part.keys > 1 else ""
        lines.append(f"{part.check}: {part.verdict}, {part.operations:,} operations on {keys}{where}")
    for finding in result.findings[:FINDINGS_SHOWN]:
        lines += ["", *_finding_lines(finding)]
    hidden = result.findings[FINDINGS_SHOWN:]
    if hidden:
        others = list(dict.fromkeys(finding.key for finding in hidden))
        lines += ["", f"{len(hidden):,} further findings, on {_list_keys(others)}: -o json shows them all"]
    if result.undecided:
        lines += ["", f"not decided: {len(result.undecided):,} ({_list_keys(result.undecided)})"]
    lines += [f"note: {text}" for text in result.notes]
    return lines


def _finding_lines(finding: Finding) -> Iterator[str]:
    """What is wrong, and the operations that show it."""
    from kvstore.cli.common.table import table_lines  # noqa: PLC0415 - `verify --help` and most verdicts need no table

    yield f"{finding.check}, {finding.key!r}: {finding.message}"
    if finding.operations:
        cells = [COLUMNS, *(list(map(escape_unprintable, row)) for row in table_rows(finding))]
        yield ""
        yield from (f"  {line}" for line in table_lines(cells, shutil.get_terminal_size().columns - 2))
        if not finding.is_minimal and finding.check == "linearizability":
            yield from ("", "  There may be fewer that show it: the search for the fewest was cut short.")


def _list_keys(keys: Sequence[str]) -> str:
    return ", ".join([*map(repr, keys[:KEYS_NAMED]), *(["…"] if len(keys) > KEYS_NAMED else [])])


def _write_timeline(result: CheckResult, history: History, timeline: Path | None = None) -> Path | None:
    """Draws the findings as a page. Where it was written; None where there is nothing to draw, or no room for it."""
    if not result.findings:
        return None
    try:
        path = timeline or _temporary_timeline_path(history.source)
        path.write_text(page_of(history, result, history.source), "utf-8")
    except OSError as error:
        note(f"kvstore: the timeline could not be written: {error} (--timeline FILE puts it elsewhere)")
        return None
    return path


def _temporary_timeline_path(source: str) -> Path:
    """`<history>.html`, below the folder for temporary files: a history is read, and nothing is left beside it."""
    return Path(tempfile.mkdtemp(prefix="kvstore-timeline-")) / f"{Path(source).name or 'history'}.html"
