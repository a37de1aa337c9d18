"""Keys, locks, votes and policies just outside a namespace. The model lacks them, so showing one is a mismatch."""

from typing import Any

import kvstore
from tests.specification.world import KEYS

NAMESPACE = "né%41/a/"
NEIGHBOURS = ("né%41/a", "né%41/a.", "né%41/a0", "néA/a/a")
"""The names on both sides of the namespace, and one that a second percent-decoding would reach."""
AREAS_THAT_SEE_THE_PREFIX = ("history", "quotas", "patch-quotas", "everything")
"""Their commands and quotas include the key that equals the prefix, so it cannot be a decoy there."""


class Decoys:
    def __init__(self, owner: kvstore.AsyncClient, area: str, has_history: bool) -> None:
        self._owner = owner
        self._has_history = has_history
        self._keys = [*KEYS, *NEIGHBOURS, *([] if area in AREAS_THAT_SEE_THE_PREFIX else [NAMESPACE])]
        self._locks = [owner.lock(name, ttl=3_600) for name in ("a/lock", NAMESPACE, *NEIGHBOURS)]

    async def plant(self) -> None:
        await self._owner.put_many(dict.fromkeys(self._keys, b"decoy"))
        for lock in self._locks:
            await lock.acquire()
        await self._owner.vote("a/lock", "decoy")
        for prefix in ("a/", "né%41/a0") if self._has_history else ():
            await self._owner.set_policy(prefix, value_bytes_max=5)
        self._planted = await self._everything_outside(self._owner)

    async def changed(self, client: kvstore.AsyncClient) -> list[str]:
        """Return whatever has appeared, changed or disappeared outside the namespace."""
        return sorted(map(repr, self._planted ^ await self._everything_outside(client)))

    async def _everything_outside(self, client: kvstore.AsyncClient) -> set[Any]:
        found = {(entry.key, entry.version) async for entry in client.list()}
        found |= {(lock.name, lock.fence) for lock in await client.locks()}
        outside = {(name, state) for name, state in found if name == NAMESPACE or not name.startswith(NAMESPACE)}
        policies = await client.policies() if self._has_history else []
        return outside | {policy for policy in policies if not policy.prefix.startswith(NAMESPACE)}
