"""Engines and files, which have no pages about themselves: all that is known of them comes through a Store."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from kvstore.backends.credentials import Credentials
from kvstore.client.async_client import AsyncClient
from kvstore.client.stores import store_for_address
from kvstore.errors import KvstoreError

PROBE_TIMEOUT_S = 3.0
"""Enough for an engine to elect a leader."""


async def probe_members(members: Sequence[str], credentials: Credentials) -> dict[str, KvstoreError]:
    """Those that don't answer a strong read, and why. One that does has a majority behind it."""

    async def trouble(member: str) -> KvstoreError | None:
        try:
            store = store_for_address(member, credentials, timeout_s=PROBE_TIMEOUT_S, is_patient=False)
            async with AsyncClient(store) as client:
                await client.lock_info("health")  # needs no right to any key
        except KvstoreError as error:
            return error
        return None

    errors = await asyncio.gather(*map(trouble, members))
    return {member: error for member, error in zip(members, errors, strict=True) if error is not None}
