"""Prints benchmark results as Markdown, so that they can be pasted into the documentation."""

from __future__ import annotations

from collections.abc import Sequence

import click


def print_markdown(caption: str, headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a caption and a table. The first column is aligned left, and the others right."""
    widths = [max(3, *map(len, column)) for column in zip(headings, *rows, strict=True)]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
    click.echo(f"\n{caption}\n")
    for first, *others in (headings, rule, *rows):
        click.echo("| " + " | ".join([first.ljust(widths[0]), *map(str.rjust, others, widths[1:])]) + " |")
