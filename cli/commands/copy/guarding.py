"""Runs a copy under the guard of its source, after checking that all addresses in FROM lead to the same store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

from kvstore.cli.commands.copy.endpoints import CopyLocation
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.client.stores import member_addresses
from kvstore.errors import KvstoreError
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.source_guard import SourceGuard

ADDRESS_TIMEOUT_S = 3.0
"""How long the start of a copy waits for one address of FROM. A node that is slower is checked when it is read."""


@asynccontextmanager
async def guarding_source(guard: SourceGuard, source: CopyLocation, prefix: str) -> AsyncIterator[None]:
    """Start a guard that has identified its source. Raises CommandFailed if an address leads to another store."""
    addresses = () if source.is_local else member_addresses(source.address, source.credentials)
    if len(addresses) > 1:
        nodes = [replace(source, address=address) for address in addresses]
        results = await asyncio.gather(*(_is_other_store(guard, node, prefix) for node in nodes))
        if others := [node.identifiers[0] for node, is_other in zip(nodes, results, strict=True) if is_other]:
            raise CommandFailed(
                f"Different stores in FROM: the store at {', '.join(others)} is not the one at the other addresses. "
                "Nothing was copied. List only the nodes of one store",
                ExitCode.CONDITION_FAILED,
            )
    await guard.start()
    try:
        yield
    except KvstoreError:
        if source.is_local:  # Replacing an open file makes reads fail, and the guard's error explains why.
            with suppress(KvstoreError):
                await guard.check()
        raise


async def _is_other_store(guard: SourceGuard, location: CopyLocation, prefix: str) -> bool:
    store = location.create_store()
    await store.open()
    try:
        async with asyncio.timeout(ADDRESS_TIMEOUT_S):
            return await guard.is_other_store(StoreEndpoint(store, prefix, ADDRESS_TIMEOUT_S, lambda _: None))
    except (KvstoreError, TimeoutError):
        return False
    finally:
        await store.close()
