"""Prints the work of each call, or compares two versions of the product: `python -m loadtests work`."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import click
import msgspec

from loadtests.bench.client import CALLERS
from loadtests.bench.tables import print_markdown
from loadtests.bench.work.cases import CASES
from loadtests.bench.work.counters import VALGRIND, Work
from loadtests.bench.work.http_cases import CONNECTIONS, HTTP_CASES
from tests.support.repository import ROOT

TITLES = CASES | {name: case.title for name, case in HTTP_CASES.items()}
Row = tuple[str, int]
"""A case and its number of callers."""


def _archive(commit: str) -> bytes:
    command = ["git", "-C", ROOT, "archive", "--end-of-options", commit]
    git = subprocess.run(command, capture_output=True, check=False)
    if git.returncode:
        raise click.UsageError(f"Cannot read the commit {commit}: {git.stderr.decode().strip()}")
    return git.stdout


def _measure(archive: bytes | None, rows: Sequence[Row], calls: int, unit: str) -> list[Work]:
    """Measure an archive, or else the working tree. Each runs its own benchmark, which depends on its internals."""
    with tempfile.TemporaryDirectory() as directory:
        if archive is not None:
            subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        command = [*(VALGRIND if unit == "instructions" else ()), sys.executable]
        command += ["-m", "loadtests.bench.work.measurement", unit, str(calls)]
        command += [f"{case}:{callers}" for case, callers in rows]
        variables = os.environ | {"PYTHONPATH": os.pathsep.join([directory, str(ROOT)]), "PYTHONHASHSEED": "0"}
        process = subprocess.run(command, cwd=directory, env=variables, stdout=subprocess.PIPE, check=False)
    if process.returncode:
        raise click.ClickException("The measurement failed with the error above.")
    return msgspec.json.Decoder(Work).decode_lines(process.stdout)


def _callers_of(case: str, chosen: Sequence[int]) -> Sequence[int]:
    if case == "idle":
        return (1,)
    return chosen or ((CONNECTIONS,) if case in HTTP_CASES else CALLERS)


def _number(count: float) -> str:
    return f"{count:,.0f}" if abs(count) >= 100 else f"{count:.3g}"


def _total(name: str, work: Work, base: Work | None) -> str:
    if base is None or not base.totals[name]:
        return _number(work.totals[name])
    return f"{_number(work.totals[name])} ({work.totals[name] / base.totals[name] - 1:+.1%})"


def _print_functions(row: Row, work: Work, base: Work | None, limit: int) -> None:
    before = {} if base is None else base.bytecodes
    changes = {name: work.bytecodes.get(name, 0) - before.get(name, 0) for name in work.bytecodes | before}
    names = sorted(filter(changes.get, changes), key=lambda name: -abs(changes[name]))[:limit]
    columns = {"calls": work.calls, "bytecodes": work.bytecodes} | ({} if base is None else {"change": changes})
    lines = [
        [name.removeprefix("kvstore."), *(_number(column.get(name, 0)) for column in columns.values())]
        for name in names
    ]
    if lines:
        print_markdown(f"Functions: {TITLES[row[0]]}, {row[1]} at once.", ["function", *columns], lines)


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(TITLES)))
@click.option("--callers", type=click.IntRange(1), multiple=True, help="May be repeated.")
@click.option("--calls", type=click.IntRange(1), default=128, help="The number of calls in each measurement.")
@click.option("--commit", metavar="COMMIT", help="Measure this commit instead of the working tree.")
@click.option("--base", metavar="COMMIT", help="Show the changes since this commit.")
@click.option("--functions", type=click.IntRange(0), help="List this many functions. With --base, the default is 10.")
@click.option("--instructions", is_flag=True, help="Count instructions with Valgrind. This is slow, but includes C.")
def main(
    names: tuple[str, ...],
    callers: tuple[int, ...],
    calls: int,
    commit: str | None,
    base: str | None,
    functions: int | None,
    instructions: bool,
) -> None:
    """Count the work of the client and three nodes for each call. All cases are measured unless some are named."""
    if instructions and shutil.which(VALGRIND[0]) is None:
        raise click.UsageError("Valgrind is not installed, and --instructions needs it.")
    unit = "instructions" if instructions else "bytecodes"
    rows = [(case, each) for case in names or TITLES for each in _callers_of(case, callers)]
    archives = [None if commit is None else _archive(commit), *([] if base is None else [_archive(base)])]
    with ThreadPoolExecutor() as pool:
        measured, *others = pool.map(lambda archive: _measure(archive, rows, calls, unit), archives)
    results = list(zip(rows, measured, others[0] if others else [None] * len(rows), strict=True))
    print_markdown(
        "The work of the client and three nodes." + (f" The changes are those since {base}." if base else ""),
        ["call", "callers", *measured[0].totals],
        [
            [TITLES[case], str(each), *(_total(name, work, earlier) for name in work.totals)]
            for (case, each), work, earlier in results
        ],
    )
    if functions is None:
        functions = 10 if base else 0
    for result in results:
        _print_functions(*result, functions)
