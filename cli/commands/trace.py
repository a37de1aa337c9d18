"""`trace`: one real request, and its way over the nodes as a waterfall."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from http import HTTPStatus

import click
import msgspec
from msgspec.structs import replace

from kvstore.api.durations import duration_text
from kvstore.api.paths import WHOAMI
from kvstore.backends.arguments import normalize_operation
from kvstore.backends.store import TIMEOUT_S
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.key_requests import terms_of
from kvstore.cli.common.options import KEY, DashArgumentCommand, tracing_options
from kvstore.cli.common.output import escape_unprintable, show_fields, wants_json
from kvstore.cli.common.signals import track_change
from kvstore.cli.common.value_files import value_of
from kvstore.cluster.protocol.trace_messages import FETCH_SPANS_TIMEOUT_S, TraceSpan
from kvstore.cluster.tracing.attribution import walk
from kvstore.errors import KvstoreError
from kvstore.server.tracing.request_trace import HEADER, RequestTrace, describe_time_share
from kvstore.values import Get, Put

BAR_MIN = 10
BAR_MAX = 60
"""Columns for the whole of the request's time."""


@click.command("trace", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
# Without a variable: nothing in the environment may turn a look into a write.
@click.option("--write", metavar="VALUE", help="Trace a write: this replaces the value. - is stdin, @FILE a file.")
@tracing_options
@click.pass_obj
def trace_command(choices: CliOptions, /, *, key: str, write: str | None) -> None:
    """Read KEY once, and draw the request's way over the nodes with its times.

    The first endpoint that answers is asked. A request that fails is drawn too; a key without a value is no failure.
    """
    from kvstore.backends.cluster.encoding.requests import request_of  # noqa: PLC0415
    from kvstore.backends.cluster.nodes import Nodes, Request  # noqa: PLC0415 - see cli/opening.py
    from kvstore.backends.cluster.older_nodes import send_skipping_older_nodes  # noqa: PLC0415

    terms = terms_of(choices)
    timeout_s = choices.timeout or TIMEOUT_S
    plain = request_of(normalize_operation(Get(key) if write is None else Put(key, value_of(write, None))), terms)
    query = {**plain.query, "timeout": duration_text(timeout_s)}
    headers = {**plain.headers, HEADER: "true"}

    async def traced(nodes: Nodes) -> object:
        greeting = Request("GET", WHOAMI, is_timed=False)
        endpoint = (await send_skipping_older_nodes(nodes, greeting, max(timeout_s, TIMEOUT_S))).endpoint
        request = replace(plain, query=query, headers=headers, only=endpoint, is_timed=False)
        asking = nodes.send(request, timeout_s + FETCH_SPANS_TIMEOUT_S + 1)
        answer = await (asking if write is None else track_change(f"the write of {escape_unprintable(key)!r}", asking))
        if HEADER not in answer.headers:
            told = f"the request was done, but {endpoint} tells no traces: upgrade that node, or ask another"
            raise CommandFailed(told, ExitCode.UNEXPECTED)
        return answer.json()["trace"]

    try:
        _show(key, with_nodes(choices, traced), choices.output)
    except KvstoreError as error:
        if "trace" not in error.fields:
            if error.status == 404:
                raise CommandFailed("the node that answered tells no traces: upgrade it, or ask another") from None
            raise
        _show(key, error.fields["trace"], choices.output)
        if error.status != 404:
            raise


def _show(key: str, told: object, output: str | None) -> None:
    story = msgspec.convert(told, RequestTrace)
    if wants_json(output):
        show_fields({"key": key, **msgspec.to_builtins(story)}, output)
        return
    whole = story.span
    status = f"{story.status} {HTTPStatus(story.status).phrase}"
    print(
        f"{whole.what} "
        f"{escape_unprintable(key)}, {story.consistency}, through {whole.node}: {status} in {story.took_ms:.2f} ms\n"
    )
    print(*_waterfall(whole), "", "Where the time went", sep="\n")
    for share in story.spent:
        print(f"{share.ms:9.2f} ms {share.ms / story.took_ms:4.0%}  {describe_time_share(share)}")


def _waterfall(whole: TraceSpan) -> Iterator[str]:
    solid, faint = "█░" if sys.stdout.encoding.lower().startswith("utf") else "#."
    rows = [(f"{'  ' * depth}{span.node} {span.what}", span) for depth, span in walk(whole)]
    aside = {id(inner) for _, span in rows if not span.awaited for _, inner in walk(span)}
    width = max(len(label) for label, _ in rows)
    room = min(BAR_MAX, max(BAR_MIN, shutil.get_terminal_size().columns - width - len(" 12345.67 ms ||")))
    for label, span in rows:
        first = min(room - 1, int(room * span.start_ms / whole.end_ms))
        last = min(room, max(first + 1, round(room * span.end_ms / whole.end_ms)))
        bar = " " * first + (faint if id(span) in aside else solid) * (last - first)
        edge = ">" if span.end_ms > whole.end_ms else "|"
        yield f"{label:{width}} {span.end_ms - span.start_ms:8.2f} ms |{bar:{room}}{edge}"
    if aside:
        yield f"\n{solid} held the answer up   {faint} did not   > went on after it"
