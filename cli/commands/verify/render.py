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
from kvstore.tools.verify.checkers.registers import Budget
from kvstore.tools.verify.explain.timeline import timeline as page_of
from kvstore.tools.verify.history import History, events_of
from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.verdict import COLUMNS, Finding, Judgement, Verdict, rows_of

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


def judge_aloud(history: History, *, initial: Any = None, time_limit_s: float = 300.0) -> Judgement:
    """The verdict, with progress on stderr where it takes long. Past the time limit what is left is undecided."""
    began = time.monotonic()
    budget = Budget(is_over=lambda: time.monotonic() - began > time_limit_s)
    with ProgressDisplay(quiet_s=QUICK_S) as progress:

        def tell(done: int, of: int) -> None:
            progress.show(f"verify: {done:,} of {of:,} keys", done, of)

        return judge(history, initial=initial, budget=budget, progress=tell)


def show_judgement(
    judgement: Judgement,
    history: History,
    *,
    output: str | None = None,
    timeline: Path | None = None,
    more: Mapping[str, Any] = {},
) -> ExitCode:
    """Shows the verdict on stdout, draws a violation as a page, and returns the exit code.

    output: "json", or anything else for words. timeline: where the page goes; below the folder for temporary files
    when absent. more: what JSON has besides.
    """
    drawn = _draw(judgement, history, timeline)
    if output == "json":
        print(json.dumps({**_fields(judgement), "timeline": None if drawn is None else str(drawn), **more}))
    else:
        print(judgement.verdict)
        for line in _words(judgement):
            print(escape_unprintable(line))
    if drawn is not None:
        note(f"timeline: {drawn}")
    return EXIT_CODES[judgement.verdict]


def _fields(judgement: Judgement) -> dict[str, Any]:
    """The judgement as JSON has it."""
    return {
        "verdict": str(judgement.verdict),
        "operations": judgement.operations,
        "keys": judgement.keys,
        "checks": [
            {"check": part.check, "verdict": str(part.verdict), "operations": part.operations, "keys": part.keys}
            for part in judgement.parts or (judgement,)
        ],
        "findings": [_finding_fields(finding) for finding in judgement.findings],
        "undecided": list(judgement.undecided),
        "notes": list(judgement.notes),
    }


def _finding_fields(finding: Finding) -> dict[str, Any]:
    return {
        "check": finding.check,
        "key": finding.key,
        "what": finding.what,
        "minimal": finding.is_minimal,
        "events": events_of(finding.operations),
        "details": finding.details,
    }


def _words(judgement: Judgement) -> list[str]:
    lines = []
    for part in judgement.parts or (judgement,):
        keys = f"{part.keys:,} key{'' if part.keys == 1 else 's'}"
        broken = len({finding.key for finding in part.findings})
        where = f"; broken on {broken:,} of them" if broken and part.keys > 1 else ""
        lines.append(f"{part.check}: {part.verdict}, {part.operations:,} operations on {keys}{where}")
    for finding in judgement.findings[:FINDINGS_SHOWN]:
        lines += ["", *_explained(finding)]
    hidden = judgement.findings[FINDINGS_SHOWN:]
    if hidden:
        others = list(dict.fromkeys(finding.key for finding in hidden))
        lines += ["", f"{len(hidden):,} further findings, on {_some(others)}: -o json shows them all"]
    if judgement.undecided:
        lines += ["", f"not decided: {len(judgement.undecided):,} ({_some(judgement.undecided)})"]
    lines += [f"note: {text}" for text in judgement.notes]
    return lines


def _explained(finding: Finding) -> Iterator[str]:
    """What is wrong, and the operations that show it."""
    from kvstore.cli.common.table import table_lines  # noqa: PLC0415 - `verify --help` and most verdicts need no table

    yield f"{finding.check}, {finding.key!r}: {finding.what}"
    if finding.operations:
        cells = [COLUMNS, *(list(map(escape_unprintable, row)) for row in rows_of(finding))]
        yield ""
        yield from (f"  {line}" for line in table_lines(cells, shutil.get_terminal_size().columns - 2))
        if not finding.is_minimal and finding.check == "linearizability":
            yield from ("", "  There may be fewer that show it: the search for the fewest was cut short.")


def _some(keys: Sequence[str]) -> str:
    return ", ".join([*map(repr, keys[:KEYS_NAMED]), *(["…"] if len(keys) > KEYS_NAMED else [])])


def _draw(judgement: Judgement, history: History, timeline: Path | None = None) -> Path | None:
    """Draws the findings as a page. Where it was written; None where there is nothing to draw, or no room for it."""
    if not judgement.findings:
        return None
    try:
        path = timeline or _in_a_folder_of_its_own(history.source)
        path.write_text(page_of(history, judgement, history.source), "utf-8")
    except OSError as error:
        note(f"kvstore: the timeline could not be written: {error} (--timeline FILE puts it elsewhere)")
        return None
    return path


def _in_a_folder_of_its_own(source: str) -> Path:
    """`<history>.html`, below the folder for temporary files: a history is read, and nothing is left beside it."""
    return Path(tempfile.mkdtemp(prefix="kvstore-timeline-")) / f"{Path(source).name or 'history'}.html"
