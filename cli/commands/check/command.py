"""The `check` command, and its explanations for a path that is not a node's data directory."""

import os
import shlex
from functools import partial
from pathlib import Path

import click

from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import common_options
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import show_fields, wants_json
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.storage.engine import DataDirectoryLocked, DataDirectoryUnusable, DiskReadFailed
from kvstore.storage.shared_file.schema import is_shared_file as is_embedded
from kvstore.storage.sqlite.checking.files import HEADER_BYTES, is_data_directory
from kvstore.storage.sqlite.data_directory import DATABASE_NAME, STATE_FILE_NAMES, read_file

_PATH_ADVICE = "pass the directory that the node uses as --data"


@click.command("check")
@click.argument("data_dir", metavar="DIR", type=click.Path(path_type=Path, readable=False))
@common_options
@click.pass_obj
def check_command(options: CliOptions, data_dir: Path) -> ExitCode:
    """Check a stopped node's data directory for corruption.

    Reports what is corrupt, which data the other members still have, and how to recover. The check changes nothing. It
    contacts the other members at --endpoints, or else at the addresses stored in DIR.

    The exit code is 0 if DIR is intact, 9 if it is corrupt, and 2 if it cannot be checked.
    """
    from kvstore.cli.commands.check import advice, diagnosis, other_replicas, render  # noqa: PLC0415 - keeps `--help` fast

    data_dir = Path(os.path.expanduser(data_dir))
    try:
        if (reason := _explain_wrong_path(data_dir)) is not None:
            raise DataDirectoryUnusable(reason)
        with ProgressDisplay() as progress:
            result = diagnosis.diagnose(data_dir, partial(_show_progress, progress))
    except DataDirectoryLocked as error:
        message = f"{str(error).rstrip('.')}. Stop the node first, or use `kvstore status` while it is running."
        raise CommandFailed(message, ExitCode.USAGE) from None
    except (DataDirectoryUnusable, DiskReadFailed) as error:
        raise CommandFailed(str(error), ExitCode.USAGE) from None
    except OSError as error:
        hint = "Run this command as the node's user." if isinstance(error, PermissionError) else "Nothing was checked."
        message = f"Cannot read {error.filename or data_dir}: {error.strerror}. {hint}"
        raise CommandFailed(message, ExitCode.USAGE) from None
    if result.findings:
        others = run(other_replicas.query_other_replicas(result, options))
    else:
        others = other_replicas.OtherReplicas()
    report = render.build_report(result, others, advice.advise(result, others))
    if wants_json(options.output):
        show_fields(report, "json")
    else:
        render.print_report(report)
    return ExitCode.VIOLATION if result.findings else ExitCode.DONE


def _show_progress(progress: ProgressDisplay, stage: str, done: int, total: int | None) -> None:
    progress.show(f"check: {done:,} of {total:,} {stage}" if total else f"check: {stage}", done, total)


def _explain_wrong_path(path: Path) -> str | None:
    """Return why `path` is not a node's data directory, or None if it is one, even if corrupt. Raises OSError."""
    if not path.exists():
        return f"{path} does not exist; {_PATH_ADVICE}"
    file = path / DATABASE_NAME if path.is_dir() else path
    if is_embedded(read_file(file, HEADER_BYTES)):
        return (
            f"{file} is an embedded store (--file), not a node's data directory. An embedded store verifies each value "
            "when the value is read."
        )
    if not path.is_dir():
        is_state_file = path.name in STATE_FILE_NAMES
        suggestion = _command_line("check", path.parent) if is_state_file else _command_line("backup check", path)
        return f"{path} is a file, not a node's data directory. Did you mean: {suggestion}"
    if is_data_directory(path):
        return None
    if data_dirs := sorted(child for child in path.iterdir() if os.access(child / DATABASE_NAME, os.F_OK)):
        commands = "".join(f"\n  {_command_line('check', child)}" for child in data_dirs)
        return f"{path} contains the data directories of nodes. Check each of them:{commands}"
    return f"{path} is not a node's data directory, because it has no {DATABASE_NAME}; {_PATH_ADVICE}"


def _command_line(command: str, path: Path) -> str:
    return f"kvstore {command} {shlex.quote(str(path))}"
