"""X."""

from __future__ import annotations

from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages import Respond, Unhealthy
from kvstore.cluster.protocol.repair_messages import Inventory, InventoryReply, PromiseRaised, RaisePromise
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageError

PAGE_ROWS_MAX = 2_000
"""Rows of one page that a witness lists: with the longest keys, 2 MiB."""
log = structlog.get_logger()


class RecoverySource:
    """What a replica tells one that lost its memory: it is a witness of what was true.

    It promises a ballot for a whole partition, which is the prepare of a round over all of its keys, and then lists
    what it holds. Both are answered when what they show is on disk.
    """

    def __init__(self, services: NodeServices) -> None:
        self._services = services

    def handle(self, request: RaisePromise | Inventory, respond: Respond, token: int) -> None:
        """Answers a replica that recovers."""
        services = self._services
        partition = request.partition
        reason = services.no_replica_reason(partition) or services.health.partition_rejection(partition, is_read=False)
        if reason is not None:
            respond(token, Unhealthy(reason))
        elif isinstance(request, Inventory):
            services.tasks.spawn(self._list_rows(request, respond, token), "list for a replica that recovers")
        elif request.ballot >= services.context.ballots.credible_max:
            respond(token, Unhealthy("a ballot lies more than a year ahead; the clock of its node is wrong"))
        else:
            ticket = services.replica.partitions.raise_promise(partition, request.ballot)
            watermark = services.watermarks.gc_watermarks.get(partition, NONE)
            services.commits.on_durable(ticket, partial(respond, token, PromiseRaised(watermark)))

    async def _list_rows(self, inventory: Inventory, respond: Respond, token: int) -> None:
        services = self._services
        limit = min(max(inventory.limit, 1), PAGE_ROWS_MAX)
        try:
            await services.commits.wait(services.commits.ticket)
            page = await services.engine.rows(
                *services.trees.partition_bounds(inventory.partition), inventory.after, limit
            )
        except StorageError as error:
            log.error("rows can't be listed for a replica that recovers", error=str(error))
            respond(token, Unhealthy(str(error)))
        else:
            respond(token, InventoryReply(page.rows, page.complete))
