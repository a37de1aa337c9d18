"""Tests which keys a node reads to produce the expiry events of its watches."""

import asyncio
from unittest.mock import AsyncMock, Mock

from kvstore.cluster.model.keys import REGISTER_PREFIX
from tests.support.in_process_cluster import form_cluster


async def test_watch_of_all_keys_does_not_read_internal_keys(monkeypatch):
    """A read does not always expire a free lock, so the node would repeat that read without a pause."""
    cluster = await form_cluster()
    watches = cluster.nodes[0].watches
    for key in (REGISTER_PREFIX + b"internal", b"key"):
        await cluster.put(0, key, b"value", ttl_ms=2_000)
    monkeypatch.setattr(watches.requester, "read", read := AsyncMock(wraps=watches.requester.read))
    await watches.subscribe(b"", "", Mock(), 5)
    await asyncio.sleep(5)
    assert {call.args[0] for call in read.call_args_list} == {b"key"}
