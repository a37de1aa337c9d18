"""Promotes or demotes a store, for `kvstore promote` and `kvstore demote`."""

import click

from kvstore.cli.common import signals
from kvstore.cli.common.connect import no_response_as_unreachable
from kvstore.cli.common.errors import CommandFailed, exit_code_of
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.locations import CopyLocation, parse_location
from kvstore.cli.common.terminal.output import show_fields
from kvstore.errors import Unsupported
from kvstore.tools.copy.endpoint import ATTEMPT_TIMEOUT_S


def set_promoted(options: CliOptions, address: str, is_promoted: bool) -> None:
    location = parse_location("STORE", address, options.credential_files, must_exist=True)
    if location.kind == "backup":
        raise click.UsageError("STORE is a backup. Give the address of a cluster, an embedded file or etcd.")
    try:
        signals.run(_set_promoted(location, is_promoted))
    except Unsupported as error:
        if location.kind != "cluster":
            raise
        raise CommandFailed(
            "Unsupported feature: a proxy seems to block /v1/promotion. Nothing was changed. Use the address of a "
            "node, or kill every copy into this cluster and revoke its access token.",
            exit_code_of(error),
        ) from None
    show_fields({"promoted": is_promoted}, options.output)


async def _set_promoted(location: CopyLocation, is_promoted: bool) -> None:
    store = location.create_store()
    try:
        with no_response_as_unreachable():
            await store.open()
            await store.copy_state("", ATTEMPT_TIMEOUT_S).set_promoted(is_promoted)
    finally:
        await store.close()
