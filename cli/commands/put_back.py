"""The `put-back` command, which returns a stopped node to a database that it has set aside."""

from pathlib import Path

import click

from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import common_options
from kvstore.cli.common.terminal.output import show_fields
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.storage.engine import DataDirectoryCorrupt, DataDirectoryLocked, StorageError


@click.command("put-back")
@click.argument("data_dir", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.argument("number", metavar="[N]", type=int, required=False)
@common_options
@click.pass_obj
def put_back_command(options: CliOptions, data_dir: Path, number: int | None) -> None:
    """Put back a database that a stopped node has set aside.

    Checks a copy of that database as `kvstore check` does. If it is sound, the node's current database is set aside,
    and the copy takes its place. No file is deleted. If DIR has several files kvstore.db.damaged-N, choose one with N.

    The exit code is 0 if the database was put back, 9 if it is corrupt, and 2 for any other problem.
    """
    from kvstore.storage.sqlite.put_back import put_back  # noqa: PLC0415 - keeps `--help` fast

    try:
        with ProgressDisplay() as progress:
            source, replaced = put_back(
                data_dir, number, lambda stage, done, total: progress.show(f"check: {stage}", done, total)
            )
    except DataDirectoryCorrupt as error:
        raise CommandFailed(str(error), ExitCode.VIOLATION) from None
    except DataDirectoryLocked:
        message = f"Data directory locked: a node is running on {data_dir}. Nothing was changed. Stop the node first."
        raise CommandFailed(message, ExitCode.USAGE) from None
    except StorageError as error:
        raise CommandFailed(str(error), ExitCode.USAGE) from None
    except OSError as error:
        raise CommandFailed(
            f"Cannot put the database back: {error}. No file was deleted. Run the command again as the node's user, "
            "with enough free space for a copy of the database.",
            ExitCode.USAGE,
        ) from None
    show_fields({"source": str(source), "replaced": replaced and str(replaced)}, options.output)
