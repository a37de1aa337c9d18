"""The command line of `kvstore backup`."""

from functools import partial
from pathlib import Path

import click

from kvstore.api.parsers.durations import parse_duration
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import NewPath, ParsedType, common_options, encryption_key_option, option
from kvstore.cli.common.terminal.output import note

DEFAULT_KEEP = 7
"""The default number of backups to keep in a directory, which is a week of daily backups."""
_EXISTING_PATH = click.Path(exists=True, path_type=Path)
INTERVAL = ParsedType("duration", parse_duration)
"""The interval needs a unit. If `--every 24` meant seconds, it would rotate a week of backups away in minutes."""


@click.command("backup")
@click.argument("words", nargs=-1, metavar="[FILE | check FILE | create-key FILE]")
@option(
    "--since",
    type=NewPath(path_type=Path),
    metavar="FILE",
    help="Take an incremental backup of the changes since this backup. For a directory, its newest backup is used.",
)
@option(
    "--to",
    type=NewPath(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Write a timestamped backup into this directory, and delete old backups there.",
)
@option("--keep", type=click.IntRange(1), help=f"Number of backups to keep with --to. [default: {DEFAULT_KEEP}]")
@option("--keep-days", type=click.IntRange(1), help="With --to, also keep every backup of this many last days.")
@option("--every", type=INTERVAL, help="With --to, keep running and take a backup at this interval, such as 6h or 1d.")
@click.option(  # This has no environment variable, because giving up data must be deliberate each time.
    "--allow-incomplete",
    is_flag=True,
    help="Succeed even if the backup lacks data, because the token lacks a permission or a restore is unfinished.",
)
@encryption_key_option
@common_options
@click.pass_obj
def backup_command(
    options: CliOptions,
    words: tuple[str, ...],
    since: Path | None,
    to: Path | None,
    keep: int | None,
    keep_days: int | None,
    every: float | None,
    allow_incomplete: bool,
    encryption_key_file: str | None,
) -> None:
    """Save a consistent snapshot of a running cluster.

    \b
      kvstore backup FILE                write a full backup and verify it
      kvstore backup FILE --since OLDER  write only the changes since OLDER
      kvstore backup --to DIR --keep 7   keep the 7 newest backups in DIR
      kvstore backup check FILE          verify an existing backup
      kvstore backup create-key FILE     create a key for --encryption-key-file

    The exit code is 9 if the backup lacks data, although the file is saved. `backup check` needs no cluster, and also
    exits with code 9 if the file is corrupt, or if a backup that it builds on is missing.
    """
    from kvstore.cli.commands.backup import check, save  # noqa: PLC0415 - `--help` starts faster
    from kvstore.cli.common.backups.encryption_keys import create_key, load_encryption_key  # noqa: PLC0415

    if words == ("create-key",):
        note("kvstore: using 'create-key' as the name of a backup; to create a key, use: backup create-key FILE")
    elif words[:1] == ("create-key",):
        create_key(_new_key_path(words[1:]), options.output)
        return
    key = load_encryption_key(encryption_key_file, options.credential_files)
    if since is not None and since != to:
        _EXISTING_PATH.convert(since, None, None)
    if len(words) > 1 and words[0] == "check":
        for word in words[1:]:
            path = Path(str(_EXISTING_PATH.convert(word, None, None)))
            check.check_backup(path, key, options.output, allow_incomplete=allow_incomplete)
    elif to is not None and not words:
        take_backup = partial(
            save.save_to_directory, options, to, keep or DEFAULT_KEEP, keep_days or 0, since, key, allow_incomplete
        )
        if every is None:
            take_backup()
        else:
            save.repeat_forever(take_backup, to, every, key)
    elif len(words) != 1 or words[0] in ("check", "-") or to is not None:
        raise click.UsageError("Give either one FILE or --to DIR. To verify a backup, run `kvstore backup check FILE`.")
    elif keep or keep_days or every is not None or Path(words[0]).is_dir() or words[0].endswith("/"):
        raise click.UsageError(
            "To back up into a directory, or to use --keep, --keep-days or --every, give --to DIR instead of FILE."
        )
    elif not (path := Path(words[0]).expanduser()).parent.is_dir():
        raise click.UsageError(f"The directory {path.parent} does not exist; create it first.")
    else:
        save.save_to_file(options, path, since, key, allow_incomplete)


def _new_key_path(arguments: tuple[str, ...]) -> Path:
    if len(arguments) != 1 or arguments[0] in ("", "-"):
        raise click.UsageError("Give the name of one new file: `kvstore backup create-key FILE`.")
    return Path(arguments[0]).expanduser()
