"""The output of `kvstore verify`: progress while a history is checked, and then the result.

The first line of stdout is only the verdict. JSON is printed only on request, even when stdout is a pipe, because
scripts read the exit code or the first line. A violation is also written to an HTML timeline.
"""

import json
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.terminal.output import escape_unprintable, note
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.output_files import write_in_place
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
"""A consistency check that finishes within this time shows no progress display."""
FINDINGS_SHOWN = 5
"""The most consistency violations that the text output explains. The JSON output has all of them."""
KEYS_NAMED = 5
"""The most keys that `kvstore verify` names when it lists further violations or keys that it could not decide."""


def check_with_progress(history: History, *, initial: Any = None, time_limit_s: float = 300.0) -> CheckResult:
    """Check a history for consistency violations, and show progress on stderr if that is slow.

    Keys that are not checked within the time limit are reported as undecided.
    """
    began = time.monotonic()
    budget = SearchBudget(is_expired=lambda: time.monotonic() - began > time_limit_s)
    with ProgressDisplay(quiet_s=QUICK_S) as progress:

        def show_progress(done: int, total: int) -> None:
            progress.show(f"verify: checked {done:,} of {total:,} keys", done, total)

        return judge(history, initial=initial, budget=budget, progress=show_progress)


def print_result(
    result: CheckResult,
    history: History,
    *,
    output: str | None = None,
    timeline: Path | None = None,
    extra_fields: Mapping[str, Any] = {},
) -> ExitCode:
    """Print a check result on stdout, write a timeline if there are findings, and return the exit code.

    Args:
        result: The result to print.
        history: The checked history, which supplies the context in the timeline.
        output: "json" for JSON. Any other value selects text.
        timeline: The path of the timeline page. By default, the page goes into a new temporary directory.
        extra_fields: Additional fields for the JSON output.
    """
    timeline_path = _write_timeline(result, history, timeline)
    if output == "json":
        timeline_field = {"timeline": None if timeline_path is None else str(timeline_path)}
        print(json.dumps({**_result_fields(result), **timeline_field, **extra_fields}))
    else:
        print(result.verdict)
        for line in _text_lines(result):
            print(escape_unprintable(line))
    if timeline_path is not None:
        note(f"timeline: {timeline_path}")
    return EXIT_CODES[result.verdict]


def _result_fields(result: CheckResult) -> dict[str, Any]:
    """Return the fields of a check result for the JSON output."""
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
        where = f"; {violated_keys:,} of the keys have violations" if violated_keys and part.keys > 1 else ""
        lines.append(f"{part.check}: {part.verdict}, {part.operations:,} operations on {keys}{where}")
    for finding in result.findings[:FINDINGS_SHOWN]:
        lines += ["", *_finding_lines(finding)]
    hidden = result.findings[FINDINGS_SHOWN:]
    if hidden:
        others = list(dict.fromkeys(finding.key for finding in hidden))
        lines += ["", f"{len(hidden):,} more findings on {_list_keys(others)}; use -o json to see them all"]
    if result.undecided:
        lines += ["", f"undecided keys: {len(result.undecided):,} ({_list_keys(result.undecided)})"]
    lines += [f"note: {text}" for text in result.notes]
    return lines


def _finding_lines(finding: Finding) -> Iterator[str]:
    """Yield the text output for one consistency violation: its message, and a table of the operations involved."""
    from kvstore.cli.common.terminal.table import table_lines  # noqa: PLC0415 - `verify --help` and most verdicts need no table

    yield f"{finding.check}, {finding.key!r}: {finding.message}"
    if finding.operations:
        cells = [COLUMNS, *(list(map(escape_unprintable, row)) for row in table_rows(finding))]
        yield ""
        yield from (f"  {line}" for line in table_lines(cells, shutil.get_terminal_size().columns - 2))
        if not finding.is_minimal and finding.check == "linearizability":
            yield ""
            yield "  This counterexample may not be minimal, because the search for a smaller one hit its limit."


def _list_keys(keys: Sequence[str]) -> str:
    return ", ".join([*map(repr, keys[:KEYS_NAMED]), *(["…"] if len(keys) > KEYS_NAMED else [])])


def _write_timeline(result: CheckResult, history: History, timeline: Path | None = None) -> Path | None:
    """Write an HTML timeline of the violations and return its path.

    Return None if there are none or the write fails.
    """
    if not result.findings:
        return None
    try:
        name = f"{Path(history.source).name or 'history'}.html"
        path = timeline or Path(tempfile.mkdtemp(prefix="kvstore-timeline-"), name)  # Nothing goes next to the history.
        write_in_place(path, page_of(history, result, history.source).encode())
    except OSError as error:
        note(f"kvstore: Cannot write the timeline: {error}. With --history, --timeline FILE selects another path.")
        return None
    return path
