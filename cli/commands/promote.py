"""The command line of `kvstore promote`."""

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import OUTPUT_HELP, credentials_options, output_option


@click.command("promote")
@click.argument("store")
@credentials_options
@output_option(OUTPUT_HELP)
@click.pass_obj
def promote_command(options: CliOptions, store: str) -> None:
    """Promote a standby, so that no copy can overwrite it.

    STORE is a cluster, an embedded file or etcd, with an address as for `kvstore copy`. Every copy into it then stops
    with exit code 4 before it writes, whether it is running or starts later. Applications are not affected, and the
    store can still be the source of a copy. A cluster requires the admin permission for all keys.
    """
    from kvstore.cli.common.promotion import set_promoted  # noqa: PLC0415 - `--help` starts faster without it

    set_promoted(options, store, True)
