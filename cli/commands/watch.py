"""`watch`: what changes below a prefix, as lines or as runs of a command."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress

import click

from kvstore.api.paths import value_fields
from kvstore.backends.events import Event
from kvstore.cli.common.child_process import CannotStart, CommandProcess, reap_orphans
from kvstore.cli.common.connect import create_store
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, DashArgumentCommand, option, store_options
from kvstore.cli.common.output import escape_unprintable, note, wants_json
from kvstore.cli.common.signals import run
from kvstore.client.async_client import AsyncClient

GRACE_S = 5.0
"""The time between SIGTERM and SIGKILL for a command that still runs when the watch ends."""


@click.command("watch", cls=DashArgumentCommand)
@click.argument("prefix", default="")
@click.argument("command", nargs=-1)
@option("--values", is_flag=True, help="Show the values, too.")
@option("--initial", is_flag=True, help="Begin with a put for each key that is there.")
@option("--after", metavar="ID", help="Go on behind the event with this id.")
@option("--max-outage", type=DURATION, help="Exit with code 5 after being disconnected this long. [default: no limit]")
@store_options
@click.pass_obj
def watch_command(
    choices: CliOptions,
    /,
    *,
    prefix: str,
    command: tuple[str, ...],
    values: bool,
    initial: bool,
    after: str | None,
    max_outage: float | None,
) -> None:
    """Show each change of the keys with PREFIX, or run a command for it.

    \b
      kvstore watch app/
      kvstore watch app/ -- systemctl reload app
      kvstore watch '' -- ./log.sh     # all keys: before a command the prefix must stand

    COMMAND runs for one event after the other, with the value on its standard input, and KVSTORE_EVENT_KEY, _KIND,
    _VERSION and _ID in its environment. If it fails, that is said, and the watch goes on. When the watch is
    stopped, a running COMMAND and the processes that it started get SIGTERM, and SIGKILL 5 s later.

    The watch reconnects by itself. It reports on standard error when it is disconnected, when it is connected again,
    and when it reads the prefix again because it may have missed changes.
    """
    if command and shutil.which(command[0]) is None:
        raise click.UsageError(f"{command[0]!r} is no program that can be run; write: watch PREFIX -- COMMAND")
    if sys.argv[-2:] == ["--", prefix] and not command and shutil.which(prefix):
        note(f"kvstore: {prefix!r} is taken as the prefix; to run it for all keys, write: watch '' -- COMMAND")

    async def follow() -> None:
        async with AsyncClient(create_store(choices)) as client:
            with_values = values or bool(command)
            watch = await client.watch(prefix, values=with_values, initial=initial, after=after, max_outage=max_outage)
            note(f"kvstore: watching {prefix!r}")
            async for event in watch:
                if command:
                    await _run_for(event, command)
                else:
                    print(_json(event) if wants_json(choices.output) else _line(event), flush=True)

    log = logging.getLogger("kvstore.client")
    warnings = _Warnings(logging.WARNING)
    log.addHandler(warnings)
    try:
        run(follow())
    finally:
        log.removeHandler(warnings)


class _Warnings(logging.Handler):
    """Shows the client's warnings, which report outages and resets, on standard error."""

    def emit(self, record: logging.LogRecord) -> None:
        note(f"kvstore: {escape_unprintable(record.getMessage())}")


def _fields(event: Event) -> dict[str, str]:
    return {"key": event.key, "kind": event.kind, "version": event.version, "id": event.id}


def _json(event: Event) -> str:
    return json.dumps(_fields(event) | ({} if event.value is None else value_fields(event.value)))


def _line(event: Event) -> str:
    value = "" if event.value is None else f"  {event.value.decode(errors='backslashreplace')}"
    return escape_unprintable(f"{event.version}  {event.kind:6}  {event.key}{value}")


async def _run_for(event: Event, command: Sequence[str]) -> None:
    told = {f"KVSTORE_EVENT_{name.upper()}": text for name, text in _fields(event).items()}
    # The start is shielded: if it is cancelled, asyncio kills the command but not what the command has started.
    starting = asyncio.ensure_future(CommandProcess.start(command, os.environ | told, stdin=event.value or b""))
    try:
        code = await (await asyncio.shield(starting)).ended()
    except CannotStart as error:
        raise CommandFailed(str(error), ExitCode.USAGE) from error
    except asyncio.CancelledError:
        with suppress(CannotStart):
            await (await starting).end(GRACE_S)
        raise
    reap_orphans()
    if code:
        note(f"kvstore: {command[0]} ended with {code} for {event.key!r}; the watch goes on")
