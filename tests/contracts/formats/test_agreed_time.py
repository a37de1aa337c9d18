"""Pins the last time on which a majority of the clocks agreed, in the node metadata and in a heartbeat reply."""

import asyncio

import pytest
from msgspec import msgpack

from kvstore.cluster.protocol.messages.heartbeats import HeartbeatReply
from tests.support.in_process_cluster import form_cluster
from tests.support.virtual_time import VirtualTimeLoop

STORED = {"agreed_time": b"1790000000000 2032955277", "clock_ceiling_ms": b"1790000001000", "peers": b"\x80"}


@pytest.mark.parametrize("changed", [{}, {"clock_ceiling_ms": b"1790000001001"}, {"peers": b""}], ids=str)
def test_stored_agreed_time_counts_unless_an_older_release_has_changed_the_metadata(changed):
    async def load():
        cluster = await form_cluster()
        directory = await cluster.kill(0)
        directory.metadata.update(STORED | changed)
        await cluster.add(0, directory=directory)
        return cluster.nodes[0].agreed_time.now_ms()

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(load()) == (0 if changed else 1_790_000_000_000)


def test_pinned_heartbeat_reply_with_an_agreed_time_is_decoded():
    written = bytes.fromhex("dc00101d010200c000c300140000c080c0c209")
    assert msgpack.decode(written, type=HeartbeatReply) == HeartbeatReply(1, 2, protocol=20, agreed_ms=9)
