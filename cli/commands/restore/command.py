"""The command line of `kvstore restore`."""

from pathlib import Path

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import common_options, encryption_key_option


@click.command("restore")
@click.argument("files", nargs=-1, type=click.Path(exists=True, path_type=Path), metavar="FILE...")
@click.option(  # This has no environment variable, because giving up data must be deliberate each time.
    "--accept-partial",
    is_flag=True,
    help="Instead of restoring FILE, give up on an interrupted restore and serve the data that it has written.",
)
@click.option(  # This has no environment variable either, because it can undo a revocation.
    "--keep-tokens",
    is_flag=True,
    help="Let the backup's access tokens work, even those that were revoked or rotated after it was taken. "
    "By default they are restored as expired, and `kvstore token extend` renews each.",
)
@click.option(  # This has no environment variable, for the same reason as --accept-partial.
    "--allow-incomplete",
    is_flag=True,
    help="Restore the backup even if it lacks data, such as one that was taken with a token that may only read.",
)
@click.option(
    "--accept-loss",
    is_flag=True,
    help="Restore the backup even if its policies end settings that the cluster already has, or lose their R + W > N "
    "because the cluster has more replicas.",
)
@encryption_key_option
@common_options
@click.pass_obj
def restore_command(
    options: CliOptions,
    files: tuple[Path, ...],
    accept_partial: bool,
    keep_tokens: bool,
    allow_incomplete: bool,
    accept_loss: bool,
    encryption_key_file: str | None,
) -> None:
    """Load a backup into a new, empty cluster of any size.

    Start the nodes before the restore, and start applications after it. If FILE is a directory, its newest backup is
    used. For a chain of incremental backups, name the last file; the others are found in the same directory. After the
    restore, versions and fencing tokens are higher than in the backup, and all locks are free.

    Until the restore is finished, the nodes are not ready and reject requests for data.

    \b
    Exit codes:
      2  the encryption key is missing or wrong; nothing was written
      4  the cluster is not empty, or --accept-loss is needed; nothing was written
      6  the restore was interrupted; run it again with the same backup
      9  a backup file is corrupt or incomplete; nothing was written
    """
    from kvstore.cli.commands.restore import run  # noqa: PLC0415 - `--help` starts faster without it

    if accept_partial and files:
        raise click.UsageError(
            "Give either FILE or --accept-partial, because --accept-partial does not restore a file."
        )
    if accept_partial and keep_tokens:
        raise click.UsageError("--keep-tokens needs FILE, because --accept-partial restores no tokens.")
    if accept_partial:
        run.accept_partial_restore(options)
    elif files:
        run.restore_from(
            options,
            files,
            encryption_key_file,
            keep_tokens=keep_tokens,
            allow_incomplete=allow_incomplete,
            accept_loss=accept_loss,
        )
    else:
        raise click.UsageError("Missing argument 'FILE...'.")
