"""The command line of `kvstore demote`."""

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import OUTPUT_HELP, credentials_options, output_option


@click.command("demote")
@click.argument("store")
@credentials_options
@output_option(OUTPUT_HELP)
@click.pass_obj
def demote_command(options: CliOptions, store: str) -> None:
    """Undo a promotion, so that copies can write to a store again.

    STORE is a cluster, an embedded file or etcd, with an address as for `kvstore copy`. The next copy into it
    overwrites what applications have written since the promotion, so copy those writes to the main store first. A
    cluster requires the admin permission for all keys.
    """
    from kvstore.cli.common.promotion import set_promoted  # noqa: PLC0415 - `--help` starts faster without it

    set_promoted(options, store, False)
