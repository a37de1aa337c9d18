"""The store that a load test runs on, and the keys that the test owns there."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from kvstore.backends.credentials import Credentials
from kvstore.backends.store import TIMEOUT_S
from kvstore.client.async_client import AsyncClient
from kvstore.client.stores import store_for_address
from kvstore.errors import KvstoreError
from kvstore.values import Delete

PROBE_TTL_S = 60
"""The probe's key expires by itself if the check fails halfway."""
BULK_TIMEOUT_S = 30.0
"""The time for each request that loads or removes keys. The cluster may be working off a backlog."""
REMOVAL_BATCH = 500


@dataclass(frozen=True)
class Target:
    addresses: tuple[str, ...]
    credentials: Credentials
    prefix: str
    """The prefix of all keys and locks of one run. It ends with a random folder, so it holds no other keys."""

    def client(self, timeout_s: float = TIMEOUT_S) -> AsyncClient:
        store = store_for_address(self.addresses, self.credentials, timeout_s=timeout_s)
        return AsyncClient(store, consistency="strong")


async def check_access(target: Target, *, needs_locks: bool = True) -> None:
    """Raise KvstoreError unless the store is up, and permits each kind of request that a load test sends."""
    key = f"{target.prefix}probe"
    async with target.client() as client:
        await client.get(key)
        if needs_locks:
            async with client.lock(key, wait=0):
                pass
        await client.put(key, b"", consistency="weak", ttl=PROBE_TTL_S)  # A prefix with history refuses this.


async def remove_keys(target: Target, show_count: Callable[[int], None]) -> int:
    """Delete the keys of the run, and return how many there were. Raises KvstoreError."""
    async with target.client(BULK_TIMEOUT_S) as client:
        count = await client.delete_prefix(target.prefix, progress=show_count)
        # Only a read of all replicas sees every weak write. While one is down, the writes that it alone has remain.
        with suppress(KvstoreError):
            listing = client.list(target.prefix, consistency="weak", r="all", timeout=TIMEOUT_S)
            keys = [entry.key async for entry in listing]
            for start in range(0, len(keys), REMOVAL_BATCH):
                await client.batch([Delete(key) for key in keys[start : start + REMOVAL_BATCH]])
        return count + await client.delete_prefix(target.prefix)
