"""`kvstore backup` and `kvstore restore`, as they are typed."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, NewPath, common_options, option

KEEP = 7
EXISTING = click.Path(exists=True, path_type=Path)


@click.command("backup")
@click.argument("words", nargs=-1, metavar="[FILE | check FILE]")
@option(
    "--since",
    type=NewPath(path_type=Path),
    metavar="FILE",
    help="Only what changed since that backup, or a folder's newest.",
)
@option("--to", type=NewPath(file_okay=False, path_type=Path), metavar="DIR", help="A folder that rotates.")
@option("--keep", type=click.IntRange(1), help=f"How many backups stay in that folder. [default: {KEEP}]")
@option("--every", type=DURATION, help="Go on, and make one so often: 6h, 1d.")
@common_options
@click.pass_obj
def backup_command(
    choices: CliOptions,
    words: tuple[str, ...],
    since: Path | None,
    to: Path | None,
    keep: int | None,
    every: float | None,
) -> None:
    """Save the cluster as it is at one moment, while it serves.

    \b
    kvstore backup FILE                 all of it, in one checked file
    kvstore backup FILE --since OLDER   only what has changed
    kvstore backup --to DIR --keep 7    into a folder that rotates
    kvstore backup check FILE           prove a file, without a cluster; exit 9 if it is damaged
    """
    from kvstore.cli.commands.backup import save  # noqa: PLC0415 - help does not pay for them
    from kvstore.cli.common import backup_files  # noqa: PLC0415 - help does not pay for them

    if since is not None and since != to:
        EXISTING.convert(since, None, None)
    if len(words) > 1 and words[0] == "check":
        for word in words[1:]:
            backup_files.check(Path(str(EXISTING.convert(word, None, None))), choices.output)
    elif to is not None and not words:
        make = partial(save.into_folder, choices, to, keep or KEEP, since)
        if every is None:
            make()
        else:
            save.repeat(make, to, every)
    elif len(words) != 1 or words[0] in ("check", "-") or to is not None:
        raise click.UsageError("name one FILE, or a folder with --to DIR; `kvstore backup check FILE` proves one")
    elif keep is not None or every is not None or Path(words[0]).is_dir() or words[0].endswith("/"):
        raise click.UsageError("for a folder, and for --keep and --every, give --to DIR in place of FILE")
    elif not (path := Path(words[0]).expanduser()).parent.is_dir():
        raise click.UsageError(f"there is no folder {path.parent}; make it first")
    else:
        save.into_file(choices, path, since)


@click.command("restore")
@click.argument("files", nargs=-1, type=EXISTING, metavar="FILE...")
@click.option(  # This has no environment variable, because giving up data must be deliberate each time.
    "--accept-partial", is_flag=True, help="In place of FILE: end an interrupted restore and serve what it wrote."
)
@common_options
@click.pass_obj
def restore_command(choices: CliOptions, files: tuple[Path, ...], accept_partial: bool) -> None:
    """Fill a new, empty cluster of any size from a backup.

    Start its nodes first, and applications afterwards. FILE may be a folder, for its newest backup. Of backups that
    were made with --since name the last: the others are found beside it. Versions and fences go up, and all locks are
    free. Exit 4 if the cluster has data, 9 if a file is damaged; nothing is written then.

    Until the restore is finished, nodes are not ready and refuse requests for data. Exit 6 if it was interrupted:
    run it again with the same backup.
    """
    from kvstore.cli.commands.restore.run import accept_partial_restore, restore_from  # noqa: PLC0415

    if accept_partial and files:
        raise click.UsageError("--accept-partial restores nothing; give either FILE or --accept-partial")
    if accept_partial:
        accept_partial_restore(choices)
    elif files:
        restore_from(choices, files)
    else:
        raise click.UsageError("Missing argument 'FILE...'.")
