"""Probes that find out, before a run, which workloads an engine or a file store supports.

An unsupported workload must be skipped, because a history in which every request is rejected proves nothing.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping

from kvstore.backends.store import Store
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError, NotAllowed, Unsupported
from kvstore.values import Append, Incr


async def _weak_levels(client: AsyncClient, key: str) -> None:
    await client.put(key, "0", consistency="weak")
    await client.get(key, consistency="eventual")


async def _keyed_transaction(client: AsyncClient, key: str) -> None:
    await client.txn([Incr(key), Append(f"{key}/other", "0")], idempotency_key=key)


async def _watch(client: AsyncClient, key: str) -> None:
    async with client.watch(key, values=True):
        pass


async def _mirror(client: AsyncClient, key: str) -> None:
    async with client.mirror(key, max_staleness=1):
        pass


PROBES: Mapping[str, Callable[[AsyncClient, str], Awaitable[object]]] = {
    "register": lambda client, key: client.compare_and_set(key, None, "0"),
    "counter": lambda client, key: client.compare_and_set(key, None, "0"),
    "set": _weak_levels,
    "mixed": _weak_levels,
    "lock": AsyncClient.lock_info,
    "vote": AsyncClient.vote_result,
    "bank": _keyed_transaction,
    "incr": AsyncClient.incr,
    "repeat": _keyed_transaction,
    "session": lambda client, key: client.session().get(key, consistency="weak"),
    "watch": _watch,
    "snapshot": lambda client, key: client.count(key, snapshot=True),
    "weak-changes": lambda client, key: client.incr(key, consistency="weak"),
    "patches": lambda client, key: client.patch(key, {}, consistency="weak"),
    "mirror": _mirror,
    "atomic-mirror": _mirror,
}
"""For each workload, a request that uses the feature it needs beyond plain reads and writes."""


async def unsupported_workloads(store: Store, workloads: Iterable[str], prefix: str) -> dict[str, str]:
    """Return the workloads that the store does not support, each with the reason.

    The probes write keys under `prefix`. Raise NotAllowed if the credentials do not permit a probe.
    """
    refusals: dict[str, str] = {}
    async with AsyncClient(store, consistency="strong") as client:
        for name in (name for name in workloads if name in PROBES):
            try:
                await client.put(f"{prefix}trial/write", "0")
                await PROBES[name](client, f"{prefix}trial/{name}")
            except Unsupported as refusal:
                refusals[name] = f"not supported by the store ({refusal.detail.rstrip('.')})"
            except NotAllowed:
                raise
            except KvstoreError:  # The error may be temporary, so the workload is not skipped.
                continue
    return refusals
