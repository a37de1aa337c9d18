"""Helpers for tests that use the Python client: reading a value, collecting watch events, and waiting for a state."""

import asyncio
from typing import Any

import pytest

from kvstore import AsyncClient, Client, ConditionFailed, Event, Session, Value, Watch
from kvstore.backends.cluster.nodes import Nodes
from tests.support.lock_waiters import until


def get_existing(db: Client | Session, key: str, **options: Any) -> Value:
    """Read the key, and fail the test if the key has no value."""
    found = db.get(key, **options)
    assert found is not None
    return found


def next_events(watch: Watch, count: int = 1) -> list[Event]:
    """Return the next `count` events of the watch, and fail the test if one does not arrive within 30 seconds."""
    events = []
    for _ in range(count):
        events.append(watch.next(30))
        assert events[-1] is not None, events
    return events


def assert_position_is_lost(watch: Watch) -> None:
    """Check that a resumed watch fails before it delivers an event."""
    with watch, pytest.raises(ConditionFailed) as raised:
        watch.next(timeout=30)
    assert raised.value.code == "position-lost"


def next_changes(watch: Watch, count: int = 1) -> set[tuple[str, str]]:
    """Return the kind and the key of each of the next `count` events of the watch."""
    return {(event.kind, event.key) for event in next_events(watch, count)}


async def wait_for_waiters(client: AsyncClient, name: str, count: int) -> None:
    """Wait until the lock is held and its queue has exactly `count` waiters."""

    async def has_waiters() -> bool:
        info = await client.lock_info(name)
        return info is not None and info.waiters == count

    await until(has_waiters, f"{count} waiters for {name}")


async def wait_for_routing_table(client: AsyncClient | Nodes) -> None:
    """Wait until the client has fetched the cluster's membership, and therefore routes requests to their primaries.

    On a busy machine a node can look far away at first, so the function lets the router refresh until none does.
    """
    nodes = client if isinstance(client, Nodes) else (await client._open_store())._nodes  # type: ignore[attr-defined]
    router = nodes._router
    assert router is not None
    async with asyncio.timeout(60):
        while router._table is None or router._is_refreshing_on_loop() or router.nearest is not None:
            await asyncio.sleep(0.01)
            if router.nearest is not None:
                router.first_endpoint(None)
