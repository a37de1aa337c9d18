"""Regenerates the computed table of docs/design/scale.md."""

import re
from pathlib import Path

import click

from loadtests.scale.cost_model import ScaleFigures, compute_figures

PAGE = Path(__file__).parents[2] / "docs" / "design" / "scale.md"
SIZES = (3, 5, 12, 20, 30)
PARTITIONS_DEFAULT = 64


def table_row(figures: ScaleFigures) -> str:
    ratios = (figures.founded, figures.balanced, figures.grown, figures.join, figures.leave)
    return f"| {figures.nodes} | {' | '.join(f'{ratio:.2f}' for ratio in ratios)} |\n"


@click.command()
def main() -> None:
    """Replace the table rows of docs/design/scale.md that start with a number, and leave the rest unchanged."""
    rows = "".join(map(table_row, compute_figures(SIZES, PARTITIONS_DEFAULT)))
    PAGE.write_text(re.sub(r"(?m)(^\| \d.*\n)+", rows, PAGE.read_text("utf-8")), "utf-8")
    print(f"wrote {PAGE}")
