"""The HTML report of a load test. It opens with the verdict, and needs no scripts and no network."""

import csv
import math
from collections import deque
from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path

import pygal
from pygal.style import Style
from rich.table import Table
from rich.text import Text

from kvstore.loadtest.steps import step_table
from kvstore.loadtest.verdict import BAD, LoadTestVerdict, request_table

LOCUST_REPORT = "locust.html"
POINTS_MAX = 300
"""More points would only hide each other, and a soak of a day has 86,400 seconds."""
LATENCY_MS_MIN = 0.1
"""Locust rounds a short latency to zero, which has no logarithm."""
WINDOW_S = 10
"""The period that the percentiles in Locust's history cover."""
STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #1f2937; background: #fff; max-width: 1000px; margin: 2em auto;
       padding: 0 1em; overflow-wrap: anywhere; }
h1, h2 { margin-bottom: .3em; }
.table { overflow-x: auto; }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums; white-space: nowrap; }
th, td { padding: .3em .7em; text-align: left; }
td { border-top: 1px solid #d1d5db; }
.right { text-align: right; }
.good { color: #15803d; }
.bad { color: #b91c1c; }
figure { margin: 0; }
"""

Point = tuple[float, float, float]
"""A rate in requests a second, with its p50 and p99 in milliseconds."""


def render_report(verdict: LoadTestVerdict, history: Path) -> str:
    """Return the page. `history` is Locust's CSV file with the statistics of each second, next to the page."""
    word, _, summary = verdict.summary().partition(": ")
    checks = [f"{finding.check}: {finding.verdict} {finding.detail}" for finding in verdict.findings]
    sections = [
        f"<p>{escape(verdict.capacity.describe())}</p>" if verdict.capacity else "",
        _list("Problems", verdict.problems, "bad"),
        _list("Missed limits", verdict.missed_limits(), "bad"),
        _list("Warnings", verdict.warnings),
        _list("Consistency check", checks or ["The check did not run."]),
        _list("Workload", verdict.workload),
        _plot(verdict, history),
        f"<h2>Steps</h2>{_table(step_table(verdict.steps))}" if verdict.steps else "",
        "<h2>Requests</h2>",
        "<p>A figure after a slash is the limit, which is a minimum for requests.</p>" if verdict.has_limits else "",
        _table(request_table(verdict)),
    ]
    if history.with_name(LOCUST_REPORT).exists():
        sections.append(f'<p><a href="{LOCUST_REPORT}">Locust\'s report</a> has charts over time and all errors.</p>')
    return f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{word}: kvstore load test</title>
<link rel="icon" href="data:,">
<style>{STYLE}</style>
<h1 class="{"bad" if verdict.exit_code else "good"}">Verdict: {word}</h1>
<p><strong>{escape(summary)}</strong></p>
{"".join(sections)}
</html>
"""


def _list(title: str, texts: Sequence[str], style: str = "") -> str:
    items = "".join(f"<li>{escape(text)}</li>" for text in texts)
    return f'<h2>{title}</h2><ul class="{style}">{items}</ul>' if texts else ""


def _table(table: Table) -> str:
    """Convert a table of the terminal, so that the page and the terminal show the same figures."""

    def row(tag: str, cells: Iterable[object]) -> str:
        parts = []
        for column, cell in zip(table.columns, cells, strict=True):
            style = " bad" if isinstance(cell, Text) and cell.style == BAD else ""
            parts.append(f'<{tag} class="{column.justify}{style}">{escape(str(cell))}</{tag}>')
        return f"<tr>{''.join(parts)}</tr>"

    header = row("th", (column.header for column in table.columns))
    body = "".join(row("td", cells) for cells in zip(*(column.cells for column in table.columns), strict=True))
    return f'<div class="table"><table><thead>{header}</thead><tbody>{body}</tbody></table></div>'


def _plot(verdict: LoadTestVerdict, history: Path) -> str:
    points = [
        (step.offered_rate or step.achieved_rate, step.p50_ms, step.p99_ms) for step in verdict.steps if step.requests
    ]
    is_offered = any(step.offered_rate for step in verdict.steps)
    caption = "Each point is one step."
    if not points:
        points = _history_points(history)
        caption = "Each point is a moment of the run, measured over the ten seconds before it."
    if not points:
        return ""
    style = Style(
        background="#fff",
        plot_background="#fff",
        foreground="#374151",
        guide_stroke_color="#e5e7eb",
        major_guide_stroke_color="#e5e7eb",
        colors=["#1d4ed8", "#b45309", "#6b7280"],
        font_family="system-ui, sans-serif",
        label_font_size=13,
        major_label_font_size=13,
        title_font_size=14,
    )
    limit_ms = verdict.capacity.p99_limit_ms if verdict.capacity else 0
    rate_max = 1.05 * max(rate for rate, _, _ in points) or 1
    heights = [_height(ms) for point in points for ms in (*point[1:], limit_ms or point[1])]
    decades = range(math.ceil(min(heights)) - 1, math.floor(max(heights)) + 2)
    chart = pygal.XY(
        style=style,
        js=[],
        width=960,
        height=380,
        stroke=False,
        dots_size=5 if verdict.steps else 3,
        range=(decades[0], decades[-1]),
        y_labels=list(decades),
        value_formatter=lambda height: f"{10**height:g}",
        xrange=(0, rate_max),
        max_scale=8,
        truncate_label=-1,
        x_title=f"{'Offered' if is_offered else 'Achieved'} requests a second",
        y_title="Latency, ms (logarithmic)",
    )
    chart.add("p50", [(rate, _height(p50_ms)) for rate, p50_ms, _ in points])
    chart.add("p99", [(rate, _height(p99_ms)) for rate, _, p99_ms in points])
    if limit_ms:
        chart.add("p99 limit", [(rate, _height(limit_ms)) for rate in (0, rate_max)], stroke=True, show_dots=False)
    svg = chart.render(disable_xml_declaration=True)
    return f"<h2>Latency against the rate</h2><figure>{svg}<figcaption>{caption}</figcaption></figure>"


def _height(latency_ms: float) -> float:
    """Return the position on a logarithmic axis, on which an overloaded step does not flatten all others."""
    return math.log10(max(latency_ms, LATENCY_MS_MIN))


def _history_points(history: Path) -> list[Point]:
    """Return the points of the seconds with load. Of several neighbours, only that with the highest p99 is kept."""
    if not history.exists():
        return []
    points: list[Point] = []
    window: deque[tuple[int, int]] = deque(maxlen=WINDOW_S + 1)
    with history.open(newline="", errors="replace") as file:
        for row in csv.DictReader(file):
            # A Locust that was killed leaves half a row.
            if (row["Type"], row["Name"]) != ("", "Aggregated") or not row["Total Request Count"]:
                continue
            now_s, count = int(row["Timestamp"]), int(row["Total Request Count"])
            if window and count < window[-1][1]:  # Locust's page has started another test.
                points.clear()
                window.clear()
            is_new = bool(window) and count > window[-1][1] and now_s > window[0][0]
            window.append((now_s, count))
            if is_new and row["99%"] != "N/A":  # Locust's own rate is seconds older than its percentiles.
                points.append(((count - window[0][1]) / (now_s - window[0][0]), float(row["50%"]), float(row["99%"])))
    size = len(points) // POINTS_MAX + 1
    return [max(points[start : start + size], key=lambda point: point[2]) for start in range(0, len(points), size)]
