"""`watch`: what changes below a prefix, as lines or as runs of a command."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
from collections.abc import Sequence

import click

from kvstore.cli.choices import Choices
from kvstore.cli.ending import run
from kvstore.cli.errors import CommandFailed, ExitCode
from kvstore.cli.opening import store_of
from kvstore.cli.options import Command, option, store_options
from kvstore.cli.output import note, visible, wants_json
from kvstore.client.asynchronous import AsyncClient
from kvstore.client.events import Event
from kvstore.paths import value_members


@click.command("watch", cls=Command)
@click.argument("prefix", default="")
@click.argument("command", nargs=-1)
@option("--values", is_flag=True, help="Show the values, too.")
@option("--initial", is_flag=True, help="Begin with a put for each key that is there.")
@option("--after", metavar="ID", help="Go on behind the event with this id.")
@store_options
@click.pass_obj
def watch_command(
    choices: Choices, prefix: str, command: tuple[str, ...], values: bool, initial: bool, after: str | None
) -> None:
    """Show each change of the keys with PREFIX, or run a command for it.

    \b
      kvstore watch app/
      kvstore watch app/ -- systemctl reload app
      kvstore watch '' -- ./log.sh     # all keys: before a command the prefix must stand

    COMMAND runs for one event after the other, with the value on its standard input, and KVSTORE_EVENT_KEY, _KIND,
    _VERSION and _ID in its environment. If it fails, that is said, and the watch goes on.
    """
    if command and shutil.which(command[0]) is None:
        raise click.UsageError(f"{command[0]!r} is no program that can be run; write: watch PREFIX -- COMMAND")
    if sys.argv[-2:] == ["--", prefix] and not command and shutil.which(prefix):
        note(f"kvstore: {prefix!r} is taken as the prefix; to run it for all keys, write: watch '' -- COMMAND")

    async def follow() -> None:
        async with AsyncClient(store_of(choices)) as client:
            watch, resets = await client.watch(prefix, values=values or bool(command), initial=initial, after=after), 0
            note(f"kvstore: watching {prefix!r}")
            async for event in watch:
                if resets != (resets := watch.resets):
                    note("kvstore: events were missed, so the prefix is read anew")
                if command:
                    await _run_for(event, command)
                else:
                    print(_json(event) if wants_json(choices.output) else _line(event), flush=True)

    run(follow())


def _fields(event: Event) -> dict[str, str]:
    return {"key": event.key, "kind": event.kind, "version": event.version, "id": event.id}


def _json(event: Event) -> str:
    return json.dumps(_fields(event) | ({} if event.value is None else value_members(event.value)))


def _line(event: Event) -> str:
    value = "" if event.value is None else f"  {event.value.decode(errors='backslashreplace')}"
    return visible(f"{event.version}  {event.kind:6}  {event.key}{value}")


async def _run_for(event: Event, command: Sequence[str]) -> None:
    told = {f"KVSTORE_EVENT_{name.upper()}": text for name, text in _fields(event).items()}
    try:
        process = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE, env=os.environ | told)
    except OSError as error:
        raise CommandFailed(f"{command[0]!r} can't be run: {error.strerror}", ExitCode.USAGE) from error
    assert process.stdin is not None
    try:
        process.stdin.write(event.value or b"")
        process.stdin.close()
        if await process.wait():
            note(f"kvstore: {command[0]} ended with {process.returncode} for {event.key!r}; the watch goes on")
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()
