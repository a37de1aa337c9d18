"""Draws the samples of a soak on real nodes as one HTML page that needs no network."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

import pygal
from pygal.style import Style

from tests.soak.rounds import Sample

MIB = 1 << 20
STYLE = Style(font_family="sans-serif", background="white", colors=("#0072b2", "#e69f00", "#009e73"))
HEAD = """<!doctype html><meta charset="utf-8"><title>kvstore soak</title>
<style>body { font-family: sans-serif } img { width: 600px; max-width: 100% }</style>
<h1>kvstore soak</h1><p>n1 runs all the time. The other nodes are restarted, and a gap shows that one is down.</p>
"""
Lines = Mapping[str, Sequence[float | None]]


def write_plots(samples: Sequence[Sample], nodes: Sequence[str], path: Path) -> None:
    def by_node(name: str, unit: int = 1) -> Lines:
        return {node: [_total(sample, f"{node} {name}", unit) for sample in samples] for node in nodes}

    charts = {
        "Disk without the write-ahead log (MiB)": by_node("file bytes", MIB),
        "Write-ahead log (MiB)": by_node("log bytes", MIB),
        "Rows of keys": by_node("rows of records"),
        "Resident memory (MiB)": by_node("memory", MIB),
        "File descriptors": by_node("descriptors"),
        "Latency of all calls of one feature (ms)": {
            statistic.__name__: [1000 * statistic(sample.durations_s) for sample in samples]
            for statistic in (median, max)
        },
    }
    days = [sample.day for sample in samples]
    path.write_text(HEAD + "\n".join(_image(title, days, lines) for title, lines in charts.items()))


def _total(sample: Sample, prefix: str, unit: int) -> float | None:
    sizes = [size for name, size in sample.sizes.items() if name.startswith(prefix)]
    return sum(sizes) / unit if sizes else None


def _image(title: str, days: Sequence[float], lines: Lines) -> str:
    chart = pygal.XY(
        title=title, x_title="Day", width=600, height=320, style=STYLE, js=[], dots_size=1, include_x_axis=True
    )
    for name, values in lines.items():
        chart.add(name, list(zip(days, values, strict=True)), allow_interruptions=True)
    return f'<img alt="{title}" src="{chart.render_data_uri()}">'
