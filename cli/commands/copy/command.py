"""`kvstore copy`, as it is typed."""

from __future__ import annotations

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, KEY, combine_options, credentials_options, option, output_option

_own_credentials = combine_options(
    [
        option(f"--{side}-{name}", metavar="FILE", help=f"--{name} for {side.upper()} alone.")
        for side in ("from", "to")
        for name in ("token-file", "ca", "cert", "key")
    ]
)


@click.command("copy")
@click.argument("source", metavar="FROM")
@click.argument("target", metavar="TO")
@option("--prefix", type=KEY, default="", help="Only the keys that begin so, on both sides.")
@option("--follow", is_flag=True, help="Go on with what changes. Ctrl-C or SIGTERM brings the rest over and exits 0.")
@option("--check", "--check-only", "only_checks", is_flag=True, help="Only compare; write nothing.")
@option("--delete", is_flag=True, help="Delete the keys that only TO has.")
@option("--timeout", type=DURATION, default="1m", help="How long to wait for a side that has stopped answering.")
@credentials_options
@_own_credentials
@output_option("How to show the result: a table at a terminal, JSON when piped, unless said.")
@click.pass_obj
def copy_command(
    choices: CliOptions,
    /,
    source: str,
    target: str,
    *,
    prefix: str,
    follow: bool,
    only_checks: bool,
    delete: bool,
    timeout: float,
    **files: str | None,
) -> None:
    """Copy keys between files, clusters, backups and etcd.

    \b
    a file      app.db, or file:PATH
    a cluster   http://a:7001,b:7001, https://..., or HOST:PORT
    a backup    backup:PATH, or NAME.kvbackup; as FROM any name will do
    etcd        etcd://a,b,c

    Values, content types and times to live travel, and replace what TO has at those keys. Versions, locks, fences,
    votes and tokens don't. The result is checked key by key: exit 9 if any differs or was refused. If it breaks off,
    the same command resumes. KVSTORE_FROM_TOKEN and KVSTORE_TO_TOKEN hold a token for one side.
    """
    from kvstore.cli.commands.copy import endpoints, render, run  # noqa: PLC0415
    from kvstore.cli.common.backup_files import failures_told  # noqa: PLC0415 - help does not pay for them

    if only_checks and (follow or delete):
        raise click.UsageError("--check writes nothing, so it goes with neither --follow nor --delete")
    given = choices.credential_files | {name: file for name, file in files.items() if file}
    with failures_told():
        here = endpoints.place_of("FROM", source, given, is_read=True)
        there = endpoints.place_of("TO", target, given, is_read=only_checks)
        if here.overlaps(there):
            raise click.UsageError(endpoints.THE_SAME)
        if follow and "backup" in (here.kind, there.kind):
            raise click.UsageError("a backup is of one moment, and takes no part in changes: leave --follow out")
        report = run.Job(here, there, prefix, follow, only_checks, delete, timeout).run()
    render.conclude(report, choices.output, only_checks=only_checks)
