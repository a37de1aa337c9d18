"""The `watch` command, which prints each change to the keys with a prefix, or runs a command for each change."""

import asyncio
import json
import logging
import os
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import click

from kvstore.api.paths import value_fields
from kvstore.backends.events import Event
from kvstore.cli.common.connect import create_client
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import refuse_inherited_fence
from kvstore.cli.common.options import DURATION, DashArgumentCommand, option, store_options
from kvstore.cli.common.processes.child_process import CannotStart, CommandProcess, reap_orphans
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import escape_unprintable, note, wants_json
from kvstore.cli.common.terminal.progress import showing_client_log

GRACE_S = 5.0
"""The time between SIGTERM and SIGKILL for a command that is still running when the watch ends."""


@click.command("watch", cls=DashArgumentCommand)
@click.argument("prefix", default="")
@click.argument("command", nargs=-1)
@option("--exact", is_flag=True, help="Watch only the key that equals PREFIX.")
@option("--values", is_flag=True, help="Include the values.")
@option("--initial", is_flag=True, help="Start with a put event for every existing key.")
@option("--snapshot", is_flag=True, help="Read the initial state, and the state after missed changes, at one moment.")
@option("--after", metavar="ID", help="Resume after the event with this id. Fails if changes since then are lost.")
@option("--max-outage", type=DURATION, help="Exit with code 5 after being disconnected this long. [default: no limit]")
@store_options
@click.pass_obj
def watch_command(
    options: CliOptions, /, *, prefix: str, command: tuple[str, ...], exact: bool, values: bool, **watch_options: Any
) -> None:
    """Print changes to the keys with PREFIX, or run a command.

    \b
      kvstore watch app/
      kvstore watch app/config --exact    # one key
      kvstore watch app/ -- systemctl reload app
      kvstore watch '' -- ./log.sh    # all keys; PREFIX is required before COMMAND

    COMMAND runs once per event, one event at a time. It gets the value on stdin, and the variables KVSTORE_EVENT_KEY,
    KVSTORE_EVENT_KIND, KVSTORE_EVENT_VERSION and KVSTORE_EVENT_ID. If COMMAND fails, the watch prints a warning and
    continues. When the watch is stopped, a running COMMAND and its child processes get SIGTERM, and SIGKILL 5 s later.

    The watch reconnects automatically. It reports on stderr when it disconnects, when it reconnects, and when it
    rereads all keys with the prefix because it may have missed changes.
    """
    if not command:  # COMMAND inherits the token, and runs again for a late write of an earlier holder.
        refuse_inherited_fence("A watch")
    if exact and not prefix:
        raise click.UsageError("--exact needs a key. The syntax is: kvstore watch KEY --exact")
    if command and shutil.which(command[0]) is None:
        raise click.UsageError(f"Command not found: {command[0]!r}. The syntax is: kvstore watch PREFIX -- COMMAND")
    if sys.argv[-2:] == ["--", prefix] and not command and shutil.which(prefix):
        note(f"kvstore: using {prefix!r} as the prefix; to run it as a command for all keys, use: watch '' -- COMMAND")

    async def follow() -> None:
        async with create_client(options) as client:
            key, key_prefix = (prefix, "") if exact else (None, prefix)
            watch = await client.watch(key_prefix, key=key, values=values or bool(command), **watch_options)
            note(f"kvstore: watching {prefix!r}")
            async for event in watch:
                if command:
                    await _run_command_for(event, command)
                else:
                    print(_format_json(event) if wants_json(options.output) else _format_line(event), flush=True)

    with showing_client_log(lambda text: note(f"kvstore: {escape_unprintable(text)}"), logging.WARNING):
        run(follow())


def _event_fields(event: Event) -> dict[str, str]:
    return {"key": event.key, "kind": event.kind, "version": event.version, "id": event.id}


def _format_json(event: Event) -> str:
    return json.dumps(_event_fields(event) | ({} if event.value is None else value_fields(event.value)))


def _format_line(event: Event) -> str:
    value = "" if event.value is None else f"  {event.value.decode(errors='backslashreplace')}"
    return escape_unprintable(f"{event.version}  {event.kind:6}  {event.key}{value}")


async def _run_command_for(event: Event, command: Sequence[str]) -> None:
    """Run the user's command for one event and wait for it to exit. On cancellation, terminate the command."""
    variables = {f"KVSTORE_EVENT_{name.upper()}": text for name, text in _event_fields(event).items()}
    # Shield the start, because on cancellation asyncio would kill the command but not the command's own children.
    starting = asyncio.ensure_future(CommandProcess.start(command, os.environ | variables, stdin=event.value or b""))
    try:
        code = await (await asyncio.shield(starting)).wait()
    except CannotStart as error:
        raise CommandFailed(str(error), ExitCode.USAGE) from error
    except asyncio.CancelledError:
        with suppress(CannotStart):
            await (await starting).terminate(GRACE_S)
        raise
    reap_orphans()
    if code:
        note(f"kvstore: {command[0]} exited with code {code} for the key {event.key!r}; still watching")
