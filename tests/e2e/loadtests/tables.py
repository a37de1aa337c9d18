"""Reads the Markdown tables that the benchmarks print."""

import click
from click.testing import CliRunner


def rows_of(command: click.Command, arguments: str) -> list[list[str]]:
    """Run a benchmark, and return the rows of its table without the headings."""
    result = CliRunner().invoke(command, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    _, _, *rows = (line.split("|")[1:-1] for line in result.output.splitlines() if line.startswith("|"))
    return [[cell.strip() for cell in row] for row in rows]
