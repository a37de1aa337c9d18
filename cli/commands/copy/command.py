"""The command line of `kvstore copy`."""

from collections.abc import Mapping
from math import inf
from typing import TYPE_CHECKING

import click

from kvstore.api.parsers.addresses import HostPort, parse_address
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import refuse_inherited_fence
from kvstore.cli.common.options import (
    DURATION,
    KEY,
    OUTPUT_HELP,
    ParsedType,
    combine_options,
    credentials_options,
    encryption_key_option,
    option,
    output_option,
)

if TYPE_CHECKING:
    from kvstore.cli.common.locations import CopyLocation

DEFAULT_TIMEOUT_S = 60.0
"""This is long enough for a node to restart. With --metrics there is no limit, because the lag reports an outage."""

_per_side_credentials = combine_options(
    *(
        option(f"--{side}-{name}", metavar="FILE", help=f"Like --{name}, but only for {side.upper()}.")
        for side in ("from", "to")
        for name in ("token-file", "ca", "cert", "key", "encryption-key-file")
    )
)


@click.command("copy")
@click.argument("source_text", metavar="FROM")
@click.argument("target_text", metavar="TO")
@option("--prefix", type=KEY, default="", help="Copy, compare and delete only the keys that start with this prefix.")
@option(
    "--follow",
    is_flag=True,
    help="Keep copying changes as they happen. On Ctrl-C or SIGTERM, copy the remaining changes and exit with code 0.",
)
@option("--check", "--check-only", "only_checks", is_flag=True, help="Only compare FROM and TO, and write nothing.")
@option("--delete", is_flag=True, help="Delete the keys that exist in TO but not in FROM.")
@option("--policies", is_flag=True, help="Also copy, compare and delete policies. Needs the admin permission.")
@click.option(
    "--accept-loss",
    is_flag=True,
    help="With --policies, go ahead even if TO loses history or a setting, or a policy loses its R + W > N.",
)
@option("--no-votes", is_flag=True, help="Leave out the votes, which need the lock permission in TO.")
@option(
    "--accept-source",
    metavar="[ID]",
    is_flag=False,
    flag_value="once",
    help="Overwrite TO although FROM was replaced or has gone back to an earlier state. ID is in the error message, "
    "and works only once. `always` accepts any FROM at every start.",
)
@click.option(
    "--into-promoted", is_flag=True, help="Copy once although TO is promoted, and overwrite the same keys in it."
)
@option(
    "--metrics",
    type=ParsedType("HOST:PORT", lambda text: parse_address(text, port_min=0)),
    help="With --follow, serve the replication lag and other Prometheus metrics at http://HOST:PORT/metrics.",
)
@option(
    "--timeout",
    type=DURATION,
    help="How long to keep retrying when FROM or TO stops responding. [default: 1m, and no limit with --metrics]",
)
@credentials_options
@encryption_key_option
@_per_side_credentials
@output_option(OUTPUT_HELP)
@click.pass_obj
def copy_command(
    options: CliOptions,
    /,
    source_text: str,
    target_text: str,
    *,
    prefix: str,
    follow: bool,
    only_checks: bool,
    delete: bool,
    policies: bool,
    accept_loss: bool,
    no_votes: bool,
    accept_source: str | None,
    into_promoted: bool,
    metrics: HostPort | None,
    timeout: float | None,
    **files: str | None,
) -> None:
    """Copy keys between files, clusters, backups and etcd.

    \b
    FROM and TO can each be:
      an embedded store  app.db or file:PATH
      a cluster          https://a:7001,https://b:7001 or http://... or HOST:PORT
      a backup           backup:PATH or NAME.kvbackup (any name works for FROM)
      etcd               etcd://a,b,c

    Values, content types and TTLs are copied, and overwrite the same keys in TO. Versions, locks, fencing tokens and
    access tokens are not copied. Afterwards every key is compared, and the votes are copied. The exit code is 9 if a
    key or a vote differs or was rejected. To resume an interrupted copy, run the same command again. If FROM was
    replaced or has gone back to an earlier state, or if TO was promoted with `kvstore promote`, the copy stops before
    it writes, with exit code 4. If TO loses its data, the copy fills it again.

    Policies and history go into a backup, and from a backup into a new file. Any other copy leaves out the history, and
    also the policies unless you pass --policies.

    To use a different access token for each side, set KVSTORE_FROM_TOKEN and KVSTORE_TO_TOKEN.
    """
    from kvstore.cli.commands.copy import render, run  # noqa: PLC0415 - `--help` starts faster without them
    from kvstore.cli.common.backups.files import backup_errors_as_failures  # noqa: PLC0415

    _reject_conflicting_options(
        follow=follow, only_checks=only_checks, delete=delete, into_promoted=into_promoted, metrics=metrics
    )
    if accept_loss and not policies:
        raise click.UsageError("--accept-loss needs --policies, because no other copy changes a policy")
    if timeout is None:
        timeout = inf if metrics else DEFAULT_TIMEOUT_S
    credential_files = options.credential_files | {name: file for name, file in files.items() if file}
    with backup_errors_as_failures():
        source, target = _parse_sides(
            source_text, target_text, files, credential_files, follow=follow, only_checks=only_checks
        )
        if no_votes and target.kind == "backup" and not only_checks:
            raise click.UsageError("--no-votes cannot be used if TO is a backup; pass it to a copy from the backup")
        report = run.CopyJob(
            source,
            target,
            prefix,
            follows=follow,
            only_checks=only_checks,
            deletes=delete,
            timeout_s=timeout,
            metrics_address=metrics,
            accepted_source=accept_source,
            with_policies=policies,
            accepts_loss=accept_loss,
            with_votes=not no_votes,
            into_promoted=into_promoted,
            credential_files=credential_files,
        ).run()
    render.show_copy_report(report, options.output, only_checks=only_checks)


def _reject_conflicting_options(
    *, follow: bool, only_checks: bool, delete: bool, into_promoted: bool, metrics: HostPort | None
) -> None:
    if only_checks and (follow or delete):
        raise click.UsageError("--check writes nothing, so it cannot be combined with --follow or --delete")
    if into_promoted and follow:
        raise click.UsageError("--into-promoted cannot be combined with --follow; demote TO to make it a standby again")
    if metrics and not follow:
        raise click.UsageError("--metrics needs --follow, because only a continuous copy has a lag")


def _parse_sides(
    source_text: str,
    target_text: str,
    files: Mapping[str, str | None],
    credential_files: Mapping[str, str],
    *,
    follow: bool,
    only_checks: bool,
) -> tuple[CopyLocation, CopyLocation]:
    """Return FROM and TO with their credentials and encryption keys. Raise UsageError if they do not suit the copy."""
    from kvstore.cli.common import locations  # noqa: PLC0415 - `--help` starts faster without it

    sides = [
        locations.parse_location("FROM", source_text, credential_files, must_exist=True),
        locations.parse_location("TO", target_text, credential_files, must_exist=only_checks),
    ]
    source, target = locations.add_encryption_keys(sides, files, credential_files)
    if source.overlaps(target):
        raise click.UsageError(locations.SAME_STORE_MESSAGE)
    if target.kind != "backup" and not only_checks:
        refuse_inherited_fence("A copy")
    if follow and "backup" in (source.kind, target.kind):
        raise click.UsageError("--follow cannot be used with a backup, which is a fixed snapshot")
    return source, target
