"""Helpers for tests in which many clients wait for a lock, each on its own HTTP connection."""

import asyncio
from contextlib import closing
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any
from urllib.parse import quote

import aiohttp

from kvstore.cluster.model.locks.state import lock_key
from kvstore.storage.keyspace import partition_of
from tests.support.cluster_harness import READY_TIMEOUT_S, ClusterHarness, WaitTimeout
from tests.support.http_client import Client

PARTITIONS = 64


def lock_managers_of(cluster: ClusterHarness, lock: str) -> tuple[str, ...]:
    """Return the lock's preference list. The first live node in the list is the lock manager."""
    with closing(Client(cluster.http_address("n1"))) as client:
        partitions = client.call("GET", "/v1/cluster/homes").json()["partitions"]
    return tuple(partitions[partition_of(lock_key(lock), len(partitions))]["preference"])


async def until(condition: Any, what: str) -> None:
    """Poll until the asynchronous condition is true, or raise WaitTimeout with `what` in its message."""
    try:
        async with asyncio.timeout(READY_TIMEOUT_S):
            while not await condition():  # noqa: ASYNC110 - other processes cannot set an event
                await asyncio.sleep(0.02)
    except TimeoutError:
        raise WaitTimeout(f"Timeout after {READY_TIMEOUT_S:g} s while waiting for: {what}") from None


@dataclass
class LockClients:
    """Sends lock requests through any node. `granted` lists the grants of acquire_and_release() by owner, in order."""

    cluster: ClusterHarness
    granted: list[str] = field(default_factory=list)

    async def __aenter__(self) -> LockClients:
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        self._waiting: set[asyncio.Task[Any]] = set()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for task in self._waiting:
            task.cancel()
        await asyncio.gather(*self._waiting, return_exceptions=True)
        await self._session.close()

    async def acquire(self, node: str, lock: str, owner: str, ttl: str = "30s", wait: str = "0s") -> Any:
        """Request the lock, and return the JSON response with the HTTP status added as `status`."""
        lock_request = {"owner": owner, "ttl": ttl, "wait": wait}
        async with self._session.post(self._url(node, lock), json=lock_request) as response:
            return {"status": response.status, **await response.json(content_type=None)}

    async def release(self, node: str, lock: str, token: str) -> int:
        """Release the lock, and return the HTTP status."""
        async with self._session.delete(self._url(node, lock), headers={"KV-Lock-Token": token}) as response:
            return response.status

    async def renew(self, node: str, lock: str, token: str) -> int:
        """Renew the lease, and return the HTTP status."""
        async with self._session.put(self._url(node, lock), json={"token": token}) as response:
            return response.status

    async def waiters(self, node: str, lock: str) -> int:
        """Return the number of waiters for the lock, as the node reports it."""
        async with self._session.get(self._url(node, lock)) as response:
            return int((await response.json(content_type=None)).get("waiters", 0))

    def acquire_and_release(
        self, node: str, lock: str, owner: str, ttl: str = "30s", wait: str = "120s"
    ) -> asyncio.Task[Any]:
        """Start a task that waits for the lock, records the grant in `granted`, and releases the lock immediately."""

        async def run() -> Any:
            grant = await self.acquire(node, lock, owner, ttl, wait)
            if grant["status"] == 201:
                self.granted.append(owner)
                await self.release(node, lock, grant["token"])
            return grant

        task = asyncio.get_running_loop().create_task(run())
        self._waiting.add(task)
        task.add_done_callback(self._waiting.discard)
        return task

    async def wait_for_waiters(self, node: str, lock: str, count: int) -> None:
        """Wait until the lock's queue has exactly `count` waiters."""

        async def has_waiters() -> bool:
            return await self.waiters(node, lock) == count

        await until(has_waiters, f"{count} waiters for {lock}")

    async def wait_for_grants(self, count: int) -> None:
        """Wait until `granted` has at least `count` entries."""

        async def has_grants() -> bool:
            return len(self.granted) >= count

        await until(has_grants, f"{count} grants of the lock")

    def _url(self, node: str, lock: str) -> str:
        return self.cluster.url(node, "/v1/locks/" + quote(lock, safe=""))
