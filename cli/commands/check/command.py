"""`check`: the command, and what it says of a path that is no node's folder."""

from __future__ import annotations

import os
import shlex
from functools import partial
from pathlib import Path

import click

from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import common_options
from kvstore.cli.common.output import show_fields, wants_json
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.cli.common.signals import run
from kvstore.storage.engine import DataDirectoryLocked, DataDirectoryUnusable
from kvstore.storage.shared_file.schema import is_shared_file as is_embedded
from kvstore.storage.sqlite.checking.files import HEADER_BYTES, STATE_FILE_NAMES, is_data_directory, read_file
from kvstore.storage.sqlite.data_directory import DATABASE_NAME

_WANTED = "name the folder that the node has as --data"


@click.command("check")
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path, readable=False))
@common_options
@click.pass_obj
def check_command(choices: CliOptions, folder: Path) -> ExitCode:
    """Look for damage in the folder of a stopped node.

    Says what is damaged, what the other members still have, and what to do. Changes nothing. The others are asked at
    --endpoints, or else where the folder knows them. Exit 0 if it is sound, 9 if it is damaged, 2 if it can't be
    checked.
    """
    from kvstore.cli.commands.check import advice, diagnosis, other_replicas, render  # noqa: PLC0415 - `--help` needs none of it

    folder = Path(os.path.expanduser(folder))
    try:
        if (reason := _why_no_folder(folder)) is not None:
            raise DataDirectoryUnusable(reason)
        with ProgressDisplay() as progress:
            found = diagnosis.diagnose(folder, partial(_show, progress))
    except DataDirectoryLocked as error:
        raise CommandFailed(f"{error}; stop it first, or ask it with `kvstore status`", ExitCode.USAGE) from None
    except DataDirectoryUnusable as error:
        raise CommandFailed(str(error), ExitCode.USAGE) from None
    except OSError as error:
        hint = "run this as the node's user" if isinstance(error, PermissionError) else "nothing was checked"
        told = f"{error.filename or folder} can't be read: {error.strerror}; {hint}"
        raise CommandFailed(told, ExitCode.USAGE) from None
    heard = run(other_replicas.ask_others(found, choices)) if found.findings else other_replicas.Others()
    report = render.report_of(found, heard, advice.advise(found, heard))
    if wants_json(choices.output):
        show_fields(report, "json")
    else:
        render.print_report(report)
    return ExitCode.VIOLATION if found.findings else ExitCode.DONE


def _show(progress: ProgressDisplay, what: str, done: int, total: int | None) -> None:
    progress.show(f"check: {done:,} of {total:,} {what}" if total else f"check: {what}", done, total)


def _why_no_folder(path: Path) -> str | None:
    """None for a node's folder, however damaged. Raises OSError."""
    if not path.exists():
        return f"{path} does not exist; {_WANTED}"
    file = path / DATABASE_NAME if path.is_dir() else path
    if is_embedded(read_file(file, HEADER_BYTES)):
        return f"{file} is an embedded store (--file), which verifies each value as it is read, not a node's folder"
    if not path.is_dir():
        meant = _line("check", path.parent) if path.name in STATE_FILE_NAMES else _line("backup check", path)
        return f"{path} is a file, not a node's folder. Did you mean: {meant}"
    if is_data_directory(path):
        return None
    if below := sorted(one for one in path.iterdir() if os.access(one / DATABASE_NAME, os.F_OK)):
        return f"{path} holds the folders of nodes; check each:" + "".join(
            f"\n  {_line('check', one)}" for one in below
        )
    return f"{path} is not a node's folder: it has no {DATABASE_NAME}; {_WANTED}"


def _line(command: str, path: Path) -> str:
    return f"kvstore {command} {shlex.quote(str(path))}"
