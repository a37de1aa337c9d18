"""Pins the last time on which a majority of the clocks agreed, in the node metadata and in a heartbeat reply."""

import asyncio

import pytest
from msgspec import msgpack

from kvstore.cluster.protocol.messages.heartbeats import HeartbeatReply
from tests.support.in_process_cluster import form_cluster
from tests.support.virtual_time import VirtualTimeLoop

STORED = b"1790000000000 1790000001000"


@pytest.mark.parametrize(("ceiling", "expected"), [(b"1790000001000", b"1790000000000 7"), (b"1790000001001", b"0 7")])
def test_stored_agreed_time_counts_only_with_its_ceiling(ceiling, expected):
    async def load_and_store():
        cluster = await form_cluster()
        directory = await cluster.kill(0)
        directory.metadata.update(agreed_time=STORED, clock_ceiling_ms=ceiling)
        await cluster.add(0, directory=directory)
        cluster.nodes[0].agreed_time.store(7)
        await asyncio.sleep(1)
        return directory.metadata["agreed_time"]

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(load_and_store()) == expected


def test_pinned_heartbeat_reply_with_an_agreed_time_is_decoded():
    written = bytes.fromhex("dc00101d010200c000c300140000c080c0c209")
    assert msgpack.decode(written, type=HeartbeatReply) == HeartbeatReply(1, 2, protocol=20, agreed_ms=9)
