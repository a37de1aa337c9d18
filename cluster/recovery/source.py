"""Serves the requests that a healthy replica receives from a peer that is recovering from state loss."""

from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages.repair import Inventory, InventoryReply, PromiseRaised, RaisePromise
from kvstore.cluster.protocol.messages.replication import Respond, Unhealthy
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageError

PAGE_ROWS_MAX = 2_000
"""The maximum number of rows that a replica lists in one reply, which is 2 MiB with the longest keys."""
log = structlog.get_logger()


def serve_recovery(services: NodeServices, request: RaisePromise | Inventory, respond: Respond, token: int) -> None:
    """Help a peer that has lost state to restore a partition, by giving it a Paxos promise and a list of rows.

    The source first promises a ballot for a whole partition, which acts as a prepare for all of its keys. Then it lists
    the rows that it holds. Each reply is sent only after the state that it describes is on disk.
    """
    partition = request.partition
    reason = services.no_replica_reason(partition) or services.health.partition_rejection(partition, is_read=False)
    if reason is not None and not services.is_merging(partition):
        respond(token, Unhealthy(reason))
    elif isinstance(request, Inventory):
        services.tasks.spawn(_list_rows(services, request, respond, token), "list rows for a recovering replica")
    elif request.ballot >= services.context.ballots.credible_max:
        respond(token, Unhealthy("the ballot is more than a year in the future, so the sender's clock is wrong"))
    else:
        ticket = services.replica.partitions.raise_promise(partition, request.ballot)
        watermark = services.watermarks.gc_watermarks.get(partition, NONE)
        services.commits.on_durable(ticket, partial(respond, token, PromiseRaised(watermark)))


async def _list_rows(services: NodeServices, inventory: Inventory, respond: Respond, token: int) -> None:
    bounds = services.trees.partition_bounds(inventory.partition)
    limit = min(max(inventory.limit, 1), PAGE_ROWS_MAX)
    is_merging = services.is_merging(inventory.partition)  # The peer knows that such rows may be incomplete.
    if not is_merging and (reason := await services.replica.trust.check_partition(inventory.partition)) is not None:
        respond(token, Unhealthy(reason))
        return
    try:
        await services.commits.wait(services.commits.ticket)
        page = await services.engine.rows(*bounds, inventory.after, limit)
    except StorageError as error:
        log.error("Failed to list rows for a recovering replica", error=str(error))
        respond(token, Unhealthy(str(error)))
    else:
        respond(token, InventoryReply(page.rows, page.complete))
