"""A report as lines: the verdict, the members, their requests. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from textwrap import wrap

from rich.filesize import decimal
from rich.text import Text

from kvstore.api.stats_report import MemberStats, StatsReport, StatsStatus
from kvstore.cli.common.output import escape_unprintable
from kvstore.cli.common.table import Row, table_lines, table_width
from kvstore.cluster.model.stats import LatencyStats, TrafficStats

BAR_CELLS = 12
COLUMNS_MIN = 4
_TRAFFIC = ("req/s", "errors", "p50", "p99")
_MEMBERS = ("node", "state", *_TRAFFIC, "commit", "link", "lag", "cpu", "free")
_NO_FIGURES: Mapping[StatsStatus, str] = {
    "down": "is down, or cut off",
    "older": "runs an older version, which tells no figures",
    "changing": "is entering another epoch",
}


def page(report: StatsReport, width: int) -> Text:
    """What matters most comes first, for a screen may be too short."""
    title = f"The last 10 s, through {report.node}. Times in ms."
    words = [(title, "dim"), *_findings(report)]
    slow = {one.member for one in report.slow}
    lines = [
        *(
            Text(line, style)
            for text, style in words
            for line in wrap(escape_unprintable(text), width, subsequent_indent="  ")
        ),
        Text(),
        *_table([_MEMBERS, *(_member(member, member.name in slow) for member in report.members)], width),
        Text(),
        *_requests(report.members, width),
    ]
    return Text("\n").join(lines)


def _findings(report: StatsReport) -> Iterator[tuple[str, str]]:
    """Sentences, with their styles."""
    for slow in report.slow:
        yield f"{slow.detail} {slow.advice}", "bold red"
    for member in report.members:
        if member.state in _NO_FIGURES:
            yield f"{member.name} {_NO_FIGURES[member.state]}.", "yellow"
        for reason in member.figures.unfit if member.figures else ():
            yield f"{member.name}: {reason}.", "yellow"
    if not report.slow and all(member.figures and not member.figures.unfit for member in report.members):
        yield "All members keep pace.", "green"


def _member(member: MemberStats, is_slow: bool) -> Row:
    if (figures := member.figures) is None:
        return (member.name, member.state, *("-" for _ in _MEMBERS[2:]))
    nearest = min(figures.round_trips.values(), key=lambda times: times.now_ms, default=None)
    return (
        member.name,
        "SLOW" if is_slow else "unfit" if figures.unfit else "ok",
        *_traffic(figures.total),
        _now(figures.commit),
        _now(nearest),
        _number(figures.loop_lag.p99_ms if figures.loop_lag else None),
        f"{figures.cpu:.0%}",
        decimal(figures.disk_free_bytes, precision=0),
    )


def _requests(members: Sequence[MemberStats], width: int) -> list[Text]:
    found = [(member.name, one) for member in members if member.figures for one in member.figures.requests]
    if not found:
        return [Text("No requests.", "dim")]
    most = max(one.count for _, one in found)
    rows = [
        (one.operation, one.level or "-", name, *_traffic(one), "#" * round(BAR_CELLS * one.count / most))
        for name, one in sorted(found, key=lambda pair: (pair[1].operation, pair[1].level))
    ]
    return _table([("request", "level", "node", *_TRAFFIC, ""), *rows], width)


def _table(rows: Sequence[Row], width: int) -> list[Text]:
    """Without the last columns where there is no room for them: a number that is folded can't be read."""
    rows = [list(map(escape_unprintable, row)) for row in rows]
    while table_width(rows) > width and len(rows[0]) > COLUMNS_MIN:
        rows = [row[:-1] for row in rows]
    titles, *lines = table_lines(rows, width)
    return [Text(titles, "bold"), *map(Text, lines)]


def _traffic(traffic: TrafficStats) -> Row:
    return _number(traffic.per_s), str(traffic.errors), _number(traffic.p50_ms), _number(traffic.p99_ms)


def _now(times: LatencyStats | None) -> str:
    return _number(times.now_ms if times else None)


def _number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.2g}" if value < 10 else f"{value:.0f}"
