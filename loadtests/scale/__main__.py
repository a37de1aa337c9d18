"""Regenerates the tables and the plot of docs/design/scale.md. It requires matplotlib."""

from __future__ import annotations

import re
from pathlib import Path

from matplotlib import pyplot

from kvstore.api.limits import PARTITIONS_MAX
from loadtests.scale.cost_model import ScaleFigures, compute_figures

PAGE = Path(__file__).parents[2] / "docs" / "design" / "scale.md"
SIZES = (3, 5, 12, 20, 30, 50, 100, 300, 1_000)
PARTITIONS_DEFAULT = 64


def table_rows(figures: ScaleFigures, by_default: ScaleFigures) -> list[str]:
    """Return the Markdown row of one cluster size for each table of the page, in the order of the tables.

    `figures` are computed for the maximum number of partitions, and `by_default` for the default number.
    """
    tables = (
        [f"{ratio:.2f}" for ratio in (figures.founded, figures.balanced, figures.grown)],
        [f"{ratio:.2f}" for ratio in (by_default.founded, by_default.balanced, by_default.grown)],
        [f"{figures.join:.2f}", f"{figures.leave:.2f}", f"{figures.plan_bytes:,}", f"{figures.topology_bytes:,}"],
        [f"{figures.frames_per_s:,.0f}", f"{figures.bytes_per_s:,.0f}", f"{figures.connections:,}"],
    )
    return [f"| {figures.nodes:,} | {' | '.join(cells)} |\n" for cells in tables]


def plot(most: list[ScaleFigures], default: list[ScaleFigures]) -> None:
    """Save an SVG file with two charts: how evenly the data is placed, and the heartbeat traffic per node."""
    pyplot.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "scale"})
    figure, (even, beats) = pyplot.subplots(1, 2, figsize=(10, 4), layout="constrained")
    for rows, partitions, colour in ((default, PARTITIONS_DEFAULT, "C1"), (most, PARTITIONS_MAX, "C0")):
        even.plot(SIZES, [figures.founded for figures in rows], f"{colour}--", label=f"{partitions:,} partitions, new")
        even.plot(
            SIZES, [figures.balanced for figures in rows], f"{colour}.-", label=f"{partitions:,} partitions, balanced"
        )
    even.axhline(1.1, color="grey", linestyle=":", label="10 % above the mean")
    even.set(title="Fullest node relative to the mean", ylim=(0.95, 2.5))
    beats.plot(SIZES, [figures.bytes_per_s for figures in most], "C2.-", label="bytes")
    beats.plot(SIZES, [figures.frames_per_s for figures in most], "C4.-", label="messages")
    beats.set(title="Heartbeat traffic of one node per second", yscale="log")
    beats.yaxis.set_major_formatter("{x:,.0f}")
    for axes in (even, beats):
        axes.set(xscale="log", xlabel="nodes", xticks=(3, 10, 30, 100, 300, 1_000))
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.minorticks_off()
        axes.grid(alpha=0.25)
        axes.legend(loc="upper left", fontsize="small")
    figure.savefig(PAGE.with_suffix(".svg"), metadata={"Date": None, "Creator": None})


def main() -> None:
    """Replace the table rows that start with a number, leave the rest of the page unchanged, and redraw the plot."""
    most, default = (list(compute_figures(SIZES, partitions)) for partitions in (PARTITIONS_MAX, PARTITIONS_DEFAULT))
    tables = map("".join, zip(*map(table_rows, most, default), strict=True))
    PAGE.write_text(re.sub(r"(?m)(^\| \d.*\n)+", lambda _: next(tables), PAGE.read_text("utf-8")), "utf-8")
    plot(most, default)
    print(f"wrote {PAGE} and its plot")


if __name__ == "__main__":
    main()
