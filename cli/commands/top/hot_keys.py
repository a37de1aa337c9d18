"""Formats the report of `top --keys`: a table of the busiest keys, and one of the busiest prefixes."""

from collections.abc import Sequence
from textwrap import wrap

from rich.text import Text

from kvstore.api.bodies.hot_keys import HotKeysReport, HotName
from kvstore.cli.common.terminal.output import escape_unprintable
from kvstore.cli.common.terminal.table import table_lines


def render_hot_keys(report: HotKeysReport, width: int) -> Text:
    title = f"The last {report.window_s} s, estimated from a sample. Only names that you may read are listed."
    lines = [Text(line, "dim") for line in wrap(title, width)]
    if report.missing:
        warning = escape_unprintable(f"No report from {', '.join(report.missing)}, so the rates may be too low.")
        lines += [Text(line, "yellow") for line in wrap(warning, width)]
    lines += [Text(), *_table("key", report.keys, width), Text(), *_table("prefix", report.prefixes, width)]
    return Text("\n").join(lines)


def _table(subject: str, names: Sequence[HotName], width: int) -> list[Text]:
    if not names:
        return [Text(f"No {subject} stands out.", "dim")]
    rows = [(escape_unprintable(hot.name), hot.kind, _rate(hot.reads_per_s), _rate(hot.writes_per_s)) for hot in names]
    titles, *lines = table_lines([(subject, "kind", "reads/s", "writes/s"), *rows], width)
    return [Text(titles, "bold"), *map(Text, lines)]


def _rate(per_s: float) -> str:
    return f"{per_s:g}" if per_s < 10 else f"{per_s:.0f}"
