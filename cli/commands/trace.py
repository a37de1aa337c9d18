"""The `trace` command, which sends one real request and draws its path through the nodes as a waterfall chart."""

import shutil
import sys
from collections.abc import Iterator
from http import HTTPStatus

import click
import msgspec
from msgspec.structs import replace

from kvstore.api.parsers.durations import duration_text
from kvstore.api.paths import WHOAMI
from kvstore.backends.arguments import normalize_operation
from kvstore.backends.store import TIMEOUT_S
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import fence_option, resolve_fence
from kvstore.cli.common.keys.requests import to_call_options
from kvstore.cli.common.keys.value_files import read_value
from kvstore.cli.common.options import key_command, tracing_options
from kvstore.cli.common.signals import track_change
from kvstore.cli.common.terminal.output import escape_unprintable, show_fields, wants_json
from kvstore.cluster.protocol.messages.traces import FETCH_SPANS_TIMEOUT_S, TraceSpan
from kvstore.cluster.tracing.attribution import walk
from kvstore.errors import KvstoreError
from kvstore.server.tracing.request_trace import HEADER, RequestTrace, describe_time_share
from kvstore.values import Get, Put

TIMELINE_COLUMNS_MIN = 10
"""The minimum width of the timeline in columns, which applies even in a narrow terminal."""
TIMELINE_COLUMNS_MAX = 60
"""The maximum width of the timeline in columns. A wider one would be hard to read."""


@key_command("trace")
# This option has no environment variable, so that the environment can never turn a read into a write.
@click.option(
    "--write",
    metavar="VALUE",
    help="Trace a real write of VALUE, which replaces the key's value. - is stdin, and @FILE is a file.",
)
@fence_option
@tracing_options
def trace_command(options: CliOptions, /, *, key: str, write: str | None, fence: str | None) -> None:
    """Read KEY and show where the request spent its time.

    The request goes to the first endpoint that responds, and its steps on each node are drawn as a waterfall chart. A
    failed request is drawn too. A key that does not exist is not an error.
    """
    from kvstore.backends.cluster.encoding.requests import request_of  # noqa: PLC0415
    from kvstore.backends.cluster.nodes import Nodes, Request  # noqa: PLC0415 - the client is slow to import

    call_options = to_call_options(options)
    timeout_s = options.timeout or TIMEOUT_S
    token = resolve_fence(options, fence)
    operation = Get(key, token) if write is None else Put(key, read_value(write, None), fence=token)
    untraced = request_of(normalize_operation(operation), call_options)
    query = {**untraced.query, "timeout": duration_text(timeout_s)}
    headers = {**untraced.headers, HEADER: "true"}

    async def send_traced(nodes: Nodes) -> object:
        probe = Request("GET", WHOAMI, is_timed=False)
        endpoint = (await nodes.send(probe, max(timeout_s, TIMEOUT_S))).endpoint
        request = replace(untraced, query=query, headers=headers, only=endpoint, is_timed=False)
        pending = nodes.send(request, timeout_s + FETCH_SPANS_TIMEOUT_S + 1)
        response = await track_change("" if write is None else f"the write of {escape_unprintable(key)!r}", pending)
        if HEADER not in response.headers:
            message = f"The request succeeded, but {endpoint} returned no trace; check that no proxy drops {HEADER}"
            raise CommandFailed(message)
        return response.json()["trace"]

    try:
        _show_trace(key, with_nodes(options, send_traced), options.output)
    except KvstoreError as error:
        if "trace" not in error.fields:
            raise
        _show_trace(key, error.fields["trace"], options.output)
        if error.status != 404:
            raise


def _show_trace(key: str, trace_json: object, output: str | None) -> None:
    """Print a request's trace as JSON, or as a waterfall chart followed by a breakdown of the time."""
    trace = msgspec.convert(trace_json, RequestTrace)
    if wants_json(output):
        show_fields({"key": key, **msgspec.to_builtins(trace)}, output)
        return
    root = trace.span
    status = f"{trace.status} {HTTPStatus(trace.status).phrase}"
    request = f"{root.what} {escape_unprintable(key)}, {trace.consistency}, through {root.node}"
    print(f"{request}: {status} in {trace.took_ms:.2f} ms\n")
    print(*_waterfall(root), "", "Where the time went", sep="\n")
    for share in trace.spent:
        print(f"{share.ms:9.2f} ms {share.ms / trace.took_ms:4.0%}  {describe_time_share(share)}")


def _waterfall(root: TraceSpan) -> Iterator[str]:
    """Yield one line of the waterfall chart for each span of a request's trace.

    A legend follows if some spans were still running when the response was sent.
    """
    solid, faint = "█░" if sys.stdout.encoding.lower().startswith("utf") else "#."
    rows = [(f"{'  ' * depth}{span.node} {span.what}", span) for depth, span in walk(root)]
    background = {id(inner) for _, span in rows if not span.awaited for _, inner in walk(span)}
    label_width = max(len(label) for label, _ in rows)
    available = shutil.get_terminal_size().columns - label_width - len(" 12345.67 ms ||")
    columns = min(TIMELINE_COLUMNS_MAX, max(TIMELINE_COLUMNS_MIN, available))
    for label, span in rows:
        first = min(columns - 1, int(columns * span.start_ms / root.end_ms))
        last = min(columns, max(first + 1, round(columns * span.end_ms / root.end_ms)))
        bar = " " * first + (faint if id(span) in background else solid) * (last - first)
        edge = ">" if span.end_ms > root.end_ms else "|"
        yield f"{label:{label_width}} {span.end_ms - span.start_ms:8.2f} ms |{bar:{columns}}{edge}"
    if background:
        yield f"\n{solid} delayed the response   {faint} did not delay it   > continued after the response"
