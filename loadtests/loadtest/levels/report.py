"""The HTML report, which needs no scripts and no network."""

from collections.abc import Iterable
from html import escape

import pygal
from pygal.style import Style

from kvstore.loadtest.levels import table
from kvstore.loadtest.levels.result import ChoiceResult, Result

GUARANTEE_COLOR = "#1d4ed8"
COLORS = {"none": "#b45309", "within bound": "#b45309"}
VIOLATION_COLOR = "#b91c1c"
STYLE = f"""
body {{ font: 15px/1.5 system-ui, sans-serif; color: #1f2937; background: #fff; max-width: 1120px; margin: 2em auto;
        padding: 0 1em; }}
.table {{ overflow-x: auto; }}
table {{ border-collapse: collapse; width: 100%; font-size: 14px; font-variant-numeric: tabular-nums; }}
th, td {{ padding: 0 .5em; text-align: right; }}
td {{ padding-block: .3em; border-top: 1px solid #d1d5db; }}
tr > :first-child, tr > :last-child {{ text-align: left; white-space: nowrap; }}
.violated, .inconclusive, .problem {{ color: {VIOLATION_COLOR}; overflow-wrap: anywhere; }}
#plot {{ display: grid; grid-template-columns: repeat(auto-fill, minmax(260px, 1fr)); gap: 1em .5em; }}
pre {{ background: #f3f4f6; padding: .7em; white-space: pre-wrap; overflow-wrap: anywhere; }}
figure {{ margin: 0; }}
figcaption {{ text-align: center; }}
"""


def render_report(result: Result) -> str:
    rows = table.rows(result)
    header = "".join(f"<tr>{_elements('th', row)}</tr>" for row in rows[: table.HEADER_ROWS])
    body = "".join(f"<tr>{_elements('td', row)}</tr>" for row in rows[table.HEADER_ROWS :])
    panels = "".join(_panel(choice) for choice in result.choices if any(point.reads for point in choice.staleness))
    advice = ""
    if (recommendation := result.recommendation) is not None:
        advice = f"<p>{escape(table.advice(recommendation))}</p><pre>{escape(recommendation.command)}</pre>"
    return f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>kvstore consistency levels</title>
<link rel="icon" href="data:,">
<style>{STYLE}</style>
<h1>What each consistency level costs</h1>
<p class="{result.verdict}"><strong>{escape(table.headline(result))}</strong></p>
<p>{escape(table.setup(result))}</p>
{_elements("p", table.problems(result), ' class="problem"')}
{advice}
<div class="table"><table><thead>{header}</thead><tbody>{body}</tbody></table></div>
<ul>{_elements("li", table.legend(result))}</ul>
<h2>Stale reads by the delay after the write</h2>
<div id="plot">{panels}</div>
</html>
"""


def _elements(tag: str, texts: Iterable[str], attributes: str = "") -> str:
    return "".join(f"<{tag}{attributes}>{escape(text)}</{tag}>" for text in texts)


def _panel(choice: ChoiceResult) -> str:
    """Plot one choice. Each has its own panel with the same axes, because most lines would coincide in one plot."""
    style = Style(
        background="#fff",
        plot_background="#fff",
        foreground="#374151",
        foreground_subtle="#d1d5db",
        guide_stroke_color="#e5e7eb",
        major_guide_stroke_color="#e5e7eb",
        colors=[VIOLATION_COLOR if choice.violations else COLORS.get(choice.guarantee, GUARANTEE_COLOR)],
        opacity=0.15,
        font_family="system-ui, sans-serif",
        label_font_size=12,
        major_label_font_size=12,
        title_font_size=12,
    )
    delays_ms = [point.delay_ms for point in choice.staleness]
    chart = pygal.XY(
        style=style,
        js=[],
        width=280,
        height=210,
        margin=8,
        show_legend=False,
        fill=True,
        dots_size=4,
        stroke_style={"width": 3},
        range=(0, 100),
        xrange=(0, delays_ms[-1]),
        x_labels=delays_ms,
        truncate_label=-1,
        y_labels=[{"value": share, "label": f"{share}%"} for share in range(0, 101, 25)],
        x_title="Delay after the write, ms",
        y_title="Stale reads",
    )
    chart.add("", [(point.delay_ms, 100 * point.share) for point in choice.staleness if point.share is not None])
    stale, reads = sum(point.stale for point in choice.staleness), sum(point.reads for point in choice.staleness)
    caption = f"<strong>{escape(choice.name)}</strong><br>{stale} of {reads} reads were stale"
    return f"<figure><figcaption>{caption}</figcaption>{chart.render(disable_xml_declaration=True)}</figure>"
