"""Prints benchmark results as Markdown, so that they can be pasted into the documentation."""

from collections.abc import Callable, Sequence
from itertools import zip_longest

import click

PrintRow = Callable[[Sequence[str]], None]
"""A function that prints one row of a table, given its cells."""


def print_markdown(caption: str, headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a caption and a table. The first column is aligned left, and the others right."""
    print_row = start_markdown(caption, headings, rows)
    for row in rows:
        print_row(row)


def start_markdown(caption: str, headings: Sequence[str], examples: Sequence[Sequence[str]] = ()) -> PrintRow:
    """Print a caption and the headings of a table, and return a function that prints one more row.

    The columns are wide enough for the rows in `examples`, which are not printed and may have fewer cells.
    """
    widths = [max(3, *map(len, column)) for column in zip_longest(headings, *examples, fillvalue="")]

    def print_row(row: Sequence[str]) -> None:
        first, *others = row
        click.echo(
            "| " + " | ".join([first.ljust(widths[0]), *map(str.rjust, others, widths[1:], strict=False)]) + " |"
        )

    click.echo(f"\n{caption}\n")
    print_row(headings)
    print_row(["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])])
    return print_row
