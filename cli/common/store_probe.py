"""Checks the health of engines (such as etcd) and store files, which have no readiness endpoint."""

import asyncio
from collections.abc import Sequence

from kvstore.backends.credentials import Credentials
from kvstore.client.async_client import AsyncClient
from kvstore.client.stores import store_for_address
from kvstore.errors import KvstoreError

PROBE_TIMEOUT_S = 3.0
"""The timeout for probing one member. It is long enough for an engine to elect a leader."""


async def probe_members(members: Sequence[str], credentials: Credentials) -> dict[str, KvstoreError]:
    """Send a strong read to each member, and return the error of each member whose read failed.

    A member that serves a strong read is in contact with a majority.
    """

    async def probe(member: str) -> KvstoreError | None:
        try:
            store = store_for_address(member, credentials, timeout_s=PROBE_TIMEOUT_S, retry=False)
            async with AsyncClient(store) as client:
                await client.lock_info("health")  # This needs no permission for any key.
        except KvstoreError as error:
            return error
        return None

    errors = await asyncio.gather(*map(probe, members))
    return {member: error for member, error in zip(members, errors, strict=True) if error is not None}
