"""Calls for the Consul gateway that treat a rate limit or a quota differently from the client's public methods."""

from collections.abc import Sequence

from kvstore.backends.arguments import normalize_comparison, normalize_operation
from kvstore.backends.stalls import RequestInDoubt as RequestInDoubt  # noqa: PLC0414 - the gateway imports no backend
from kvstore.backends.stalls import StallLimit as StallLimit  # noqa: PLC0414
from kvstore.backends.store import CallOptions, Store
from kvstore.client.async_client import AsyncClient
from kvstore.errors import NotFound, QuotaExceeded
from kvstore.values import Compare, Delete, Get, Put, Touch, Value, Written

_RENEWAL = CallOptions("strong", is_renewal=True, ignores_policy_r=True)


async def get_for_renewal(client: AsyncClient, key: str) -> Value | None:
    """Read a key with a TTL in order to renew it, even if the token's rate is used up."""
    return await (await store_of(client)).read(normalize_operation(Get(key)), _RENEWAL)


async def put_as_renewal(client: AsyncClient, key: str, value: str, ttl_s: float) -> None:
    """Write the value that a key with a TTL already has, even if the token's rate is used up."""
    await (await store_of(client)).write(normalize_operation(Put(key, value, ttl=ttl_s)), _RENEWAL)


async def touch_as_renewal(client: AsyncClient, key: str, ttl_s: float) -> bool:
    """Restart the TTL of a key, even if the token's rate is used up. Return False if the key does not exist."""
    try:
        await (await store_of(client)).edit(normalize_operation(Touch(key, ttl_s)), _RENEWAL)
    except NotFound:
        return False
    return True


async def change_holders(
    client: AsyncClient, writes: Sequence[Put | Delete], conditions: Sequence[Compare]
) -> list[Written]:
    """Run a transaction that acquires or releases keys, even if their history has filled a quota.

    A quota admits a write with the mark of a registration if the value keeps its size.
    """
    try:
        return await client.txn(writes, conditions)
    except QuotaExceeded:
        comparisons, steps = [*map(normalize_comparison, conditions)], [normalize_operation(each) for each in writes]
        return await (await store_of(client)).txn(comparisons, steps, CallOptions("strong", is_registration=True))


async def exists_without_waiting(client: AsyncClient, key: str) -> bool:
    """Return whether a key exists. Raise Overloaded at once if the token's rate is used up."""
    options = CallOptions("strong", waits_for_rate_limit=False, ignores_policy_r=True)
    return await (await store_of(client)).exists(key, options)


async def store_of(client: AsyncClient) -> Store:
    """Return the open store of a client, for the tools that need more than its public methods."""
    return await client._open_store()  # noqa: SLF001 - these calls must not become public methods of the client
