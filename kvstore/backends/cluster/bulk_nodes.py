"""Sends the requests of a bulk transfer, such as an import, which a rate limit must slow down but not end."""

from __future__ import annotations

import logging

from kvstore.api.rate_limits import is_rate_limited, retry_after_s
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.scheduling import waits
from kvstore.errors import Overloaded

log = logging.getLogger("kvstore.client")


class BulkNodes(Nodes):
    """A client whose requests outlast their timeout at a rate limit, for as long as the transfer makes progress.

    One batch can use up a token's rate for longer than the timeout, and concurrent requests can keep overtaking one
    that waits. A request therefore gives up only if no other has succeeded since it last ran out of time.
    """

    _successes = 0

    async def send(self, request: Request, timeout_s: float) -> NodeResponse:
        successes_seen = 0
        while True:
            try:
                response = await super().send(request, timeout_s)
            except Overloaded as error:
                if not is_rate_limited(error) or self._successes == successes_seen:
                    raise
                successes_seen = self._successes
                log.info("waiting %.1f s for the rate limit of the access token", retry_after_s(error))
                await waits.sleep(retry_after_s(error))
            else:
                self._successes += 1
                return response
