"""Tells a stream or a lock waiter that the token file has a new secret.

A node goes on checking the secret with which a long request began. After a rotation, the client therefore sends such a
request again, before the old secret ends. A mirror need not do so, because its progress requests carry the new secret.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from math import inf

from kvstore.api.paths import WHOAMI
from kvstore.backends.cluster.nodes import Nodes
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.errors import KvstoreError
from kvstore.scheduling import timers
from kvstore.scheduling.tasks import cancel_from_anywhere, ignore_error, start_background_task

CHECKS = BackoffSchedule(first_s=1.0, max_s=30.0, jitter=(1.0, 1.0))
"""The pauses between checks of the file. They grow while its secret is rejected, because nodes log each rejection."""


@contextmanager
def on_new_secret(nodes: Nodes, old: str, callback: Callable[[], object], url: str | None = None) -> Iterator[None]:
    """Call `callback` once if the token file gets another secret than `old`, and the node at `url` accepts it."""
    credentials = nodes.connections.credentials

    async def check() -> None:
        pause_s = CHECKS.first_s
        while True:
            await timers.sleep(pause_s)
            if credentials.current_secret() != old:
                with suppress(KvstoreError):
                    await nodes.get_json(WHOAMI, only=url)
                    break
                pause_s = CHECKS.next_delay_s(pause_s)
        callback()

    if not credentials.token_file:
        yield
        return
    task = start_background_task(check(), "kvstore token file")
    task.add_done_callback(ignore_error)  # It fails if the client is closed first.
    try:
        yield
    finally:
        cancel_from_anywhere(task)


@asynccontextmanager
async def until_new_secret(nodes: Nodes) -> AsyncIterator[None]:
    """Cancel the block without an error once the token file has a new, valid secret."""
    secret = nodes.connections.credentials.current_secret()
    scope = asyncio.timeout(None)
    try:
        async with scope:
            with on_new_secret(nodes, secret, lambda: scope.reschedule(-inf)):
                yield
    except TimeoutError:
        if not scope.expired():
            raise
