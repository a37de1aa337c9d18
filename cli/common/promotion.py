"""Promotes or demotes a store, for `kvstore promote` and `kvstore demote`."""

from __future__ import annotations

import click

from kvstore.cli.common import signals
from kvstore.cli.common.connect import no_response_as_unreachable
from kvstore.cli.common.errors import CommandFailed, exit_code_of
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.locations import CopyLocation, addresses_where, parse_location
from kvstore.cli.common.terminal.output import show_fields
from kvstore.errors import Unsupported
from kvstore.tools.copy.endpoint import ATTEMPT_TIMEOUT_S, StoreEndpoint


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
            "Unsupported feature: a node is older than 0.6.0, or a proxy blocks /v1/promotion. Nothing was "
            "changed. Upgrade all nodes, or kill every copy into this cluster and revoke its access token.",
            exit_code_of(error),
        ) from None
    show_fields({"promoted": is_promoted}, options.output)


async def _set_promoted(location: CopyLocation, is_promoted: bool) -> None:
    if is_promoted and location.kind == "cluster" and await addresses_where(_ignores_promotion, location, ""):
        raise Unsupported("A node of an older release would accept the writes of a copy.")
    store = location.create_store()
    try:
        with no_response_as_unreachable():
            await store.open()
            await store.copy_state("", ATTEMPT_TIMEOUT_S).set_promoted(is_promoted)
    finally:
        await store.close()


async def _ignores_promotion(node: StoreEndpoint) -> bool:
    lineage = await node.copy_state.lineage()
    return lineage.marks is not None and lineage.promotion is None
