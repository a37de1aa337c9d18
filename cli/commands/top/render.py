"""Formats a statistics report for `top`: warnings, a table of members and a table of requests."""

from collections.abc import Iterator, Mapping, Sequence
from textwrap import wrap

from rich.filesize import decimal
from rich.text import Text

from kvstore.api.bodies.hot_keys import HotKeysReport
from kvstore.api.bodies.stats_report import MemberStats, StatsReport, StatsStatus
from kvstore.cli.commands.top.hot_keys import render_hot_keys
from kvstore.cli.common.terminal.output import escape_unprintable
from kvstore.cli.common.terminal.table import Row, table_lines, table_width
from kvstore.cluster.model.stats import TrafficStats

BAR_CELLS = 12
"""The width, in terminal cells, of the longest bar in the request table of `kvstore top`."""
COLUMNS_MIN = 4
"""A table keeps at least this many columns, however narrow the terminal is."""
_TRAFFIC_COLUMNS = ("req/s", "errors", "denied", "p50", "p99")
_MEMBER_COLUMNS = ("node", "state", *_TRAFFIC_COLUMNS, "commit", "link", "lag", "cpu", "free")
_LEGEND = (
    "errors: status 5xx, such as overload; denied: token, permission or rate limit; "
    "commit: disk write; link: round trip to the nearest peer; lag: event loop delay"
)
_NO_STATS_REASONS: Mapping[StatsStatus, str] = {
    "down": "is down or unreachable",
    "changing": "is switching to another membership epoch",
}


def render_report(report: StatsReport | HotKeysReport, width: int) -> Text:
    """Return the whole screen for one report. The warnings come first, because a small terminal cuts off the end."""
    if isinstance(report, HotKeysReport):
        return render_hot_keys(report, width)
    title = f"The last 10 s, as reported by {report.node}. Times are in ms."
    sentences = [(title, "dim"), *_findings(report), *_restart_notices(report)]
    slow = {entry.member for entry in report.slow}
    lines = [
        *(
            Text(line, style)
            for text, style in sentences
            for line in wrap(escape_unprintable(text), width, subsequent_indent="  ")
        ),
        Text(),
        *_table([_MEMBER_COLUMNS, *(_member_row(member, member.name in slow) for member in report.members)], width),
        Text(),
        *_request_table(report.members, width),
        Text(),
        *(Text(line, "dim") for line in wrap(_LEGEND, width)),
    ]
    return Text("\n").join(lines)


def _findings(report: StatsReport) -> Iterator[tuple[str, str]]:
    """Yield a warning and its text style for each slow, unhealthy or missing member.

    If there is no such member, yield a sentence that says so.
    """
    for slow in report.slow:
        yield f"{slow.detail} {slow.advice}", "bold red"
    for member in report.members:
        if member.state in _NO_STATS_REASONS:
            yield f"{member.name} {_NO_STATS_REASONS[member.state]}.", "yellow"
        for reason in member.figures.unfit if member.figures else ():
            yield f"{member.name}: {reason}.", "yellow"
    if not report.slow and all(member.figures and not member.figures.unfit for member in report.members):
        yield "All members are healthy.", "green"


def _restart_notices(report: StatsReport) -> Iterator[tuple[str, str]]:
    for name, uptime_s in report.recently_started.items():
        yield f"{name} started {uptime_s} s ago. A restart removes a node's earlier figures.", "yellow"


def _member_row(member: MemberStats, is_slow: bool) -> Row:
    if (figures := member.figures) is None:
        return (member.name, member.state, *("-" for _ in _MEMBER_COLUMNS[2:]))
    nearest_ms = min((times.now_ms for times in figures.round_trips.values()), default=None)
    return (
        member.name,
        "SLOW" if is_slow else "unhealthy" if figures.unfit else "ok",
        *_traffic_cells(figures.total),
        _format_number(figures.commit.now_ms if figures.commit else None),
        _format_number(nearest_ms),
        _format_number(figures.loop_lag.p99_ms if figures.loop_lag else None),
        f"{figures.cpu:.0%}",
        decimal(figures.disk_free_bytes, precision=0),
    )


def _request_table(members: Sequence[MemberStats], width: int) -> list[Text]:
    """Return the table of requests, with one row for each operation, consistency level and node."""
    requests = [(member.name, stats) for member in members if member.figures for stats in member.figures.requests]
    if not requests:
        return [Text("No requests.", "dim")]
    highest_count = max(stats.count for _, stats in requests)
    rows = [
        (
            stats.operation,
            stats.level or "-",
            name,
            *_traffic_cells(stats),
            "#" * round(BAR_CELLS * stats.count / highest_count),
        )
        for name, stats in sorted(requests, key=lambda pair: (pair[1].operation, pair[1].level))
    ]
    return _table([("request", "level", "node", *_TRAFFIC_COLUMNS, ""), *rows], width)


def _table(rows: Sequence[Row], width: int) -> list[Text]:
    """Return a table's lines. Columns that do not fit are dropped, because wrapped numbers are unreadable."""
    rows = [list(map(escape_unprintable, row)) for row in rows]
    while table_width(rows) > width and len(rows[0]) > COLUMNS_MIN:
        rows = [row[:-1] for row in rows]
    titles, *lines = table_lines(rows, width)
    return [Text(titles, "bold"), *map(Text, lines)]


def _traffic_cells(traffic: TrafficStats) -> Row:
    return (
        _format_number(traffic.per_s),
        str(traffic.errors),
        str(traffic.denied),
        _format_number(traffic.p50_ms),
        _format_number(traffic.p99_ms),
    )


def _format_number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.2g}" if value < 10 else f"{value:.0f}"
