"""Tests the semaphore that counts bytes, and the peer messages that request the sizes of values."""

import asyncio

from msgspec import msgpack

from kvstore.cluster.protocol.messages.replication import DigestRead, DigestReply
from kvstore.cluster.runtime.byte_pool import BytePool
from kvstore.storage.engine import ScanEntry
from kvstore.storage.record import Record


async def test_waiters_are_served_in_order_and_a_cancelled_waiter_holds_no_bytes() -> None:
    pool = BytePool(10)
    held = await pool.reserve(6)
    oversized, small, last = (asyncio.create_task(pool.reserve(size)) for size in (99, 4, 10))
    await asyncio.sleep(0)
    assert pool.try_reserve(1) is None
    assert pool.used == 6
    oversized.cancel()
    (await small).release()
    held.release()
    held.release()
    assert pool.used == 10
    last.cancel()  # The pool has already granted these bytes.
    await asyncio.wait([oversized, last])
    assert pool.used == 0
    assert (await pool.reserve(99)).size == 10


def test_size_lookup_messages_keep_their_wire_format() -> None:
    assert msgpack.decode(bytes.fromhex("930691c4016bc3"), type=DigestRead) == DigestRead([b"k"], wants_sizes=True)
    reply = msgpack.decode(bytes.fromhex("931e909194c4016b970201c2c0a17400c005c2"), type=DigestReply)
    assert reply == DigestReply([], (ScanEntry(b"k", Record(2, 1, False, None, "t"), 5, False),))
    assert msgpack.decode(bytes.fromhex("921e9102"), type=DigestReply) == DigestReply(
        [2], ()
    )  # An older node sends no sizes.
