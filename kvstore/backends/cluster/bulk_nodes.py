"""Sends the requests of a bulk transfer, such as an import, which a rate limit must slow down but not end."""

import asyncio
import logging
from functools import cached_property

from msgspec.structs import replace

from kvstore.api.headers.rate_limits import is_rate_limited, retry_after_s
from kvstore.api.paths import BATCH, COPY, VOTES
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.errors import Overloaded
from kvstore.scheduling import timers

log = logging.getLogger("kvstore.client")


class BulkNodes(Nodes):
    """An asynchronous client whose requests outlast their timeout at a rate limit, while the transfer makes progress.

    One batch can use up a token's rate for longer than the timeout, and concurrent requests can keep overtaking one
    that waits. A request therefore gives up only if no other has succeeded since it last ran out of time.
    """

    is_copy = False
    """Whether the writes of keys and policies carry the header with which a promoted cluster rejects them."""
    _successes = 0

    @cached_property
    def _in_progress(self) -> set[asyncio.Future[None]]:
        """A future for each request that is within its timeout, which completes when the request succeeds or fails."""
        return set()

    async def send(self, request: Request, timeout_s: float) -> NodeResponse:
        only_reads = request.may_repeat if request.path == BATCH else request.is_read
        if self.is_copy and not only_reads and not request.path.startswith(VOTES):
            request = replace(request, headers={**request.headers, COPY: "true"})
        successes_seen = 0
        while True:
            try:
                return await self._send_and_count(request, timeout_s)
            except Overloaded as error:
                if not is_rate_limited(error):
                    raise
                retry_at_s = self.now_s() + retry_after_s(error)
                if self._successes == successes_seen and self._in_progress:
                    await asyncio.wait(self._in_progress)  # One of them may be the batch that has used up the rate.
                if self._successes == successes_seen:
                    raise
                successes_seen = self._successes
                log.info("waiting %.1f s for the rate limit of the access token", retry_after_s(error))
                await timers.sleep(retry_at_s - self.now_s())

    async def _send_and_count(self, request: Request, timeout_s: float) -> NodeResponse:
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._in_progress.add(ended)
        try:
            response = await super().send(request, timeout_s)
            self._successes += 1
            return response
        finally:
            self._in_progress.remove(ended)
            ended.set_result(None)
