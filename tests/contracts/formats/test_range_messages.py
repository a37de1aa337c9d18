"""Pinned messages and digests of peer protocol 11. Rolling upgrades need later releases to read them."""

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.protocol.messages import rebalancing
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat, HeartbeatReply
from kvstore.cluster.protocol.messages.ranges import RangeReply, ReadRange
from kvstore.cluster.protocol.messages.snapshots import ReadSnapshotRange, SnapshotRangeReply
from kvstore.storage.live_row import LiveRow
from kvstore.storage.ranges import KeyRange, RangeBlock, RangeQuery, digest_of
from kvstore.storage.record import Record

QUERY = RangeQuery(KeyRange(b"a", b"b", True), 1, 2, 3, True, False, 4, 5, 6, True, (7, 8))
ROW = LiveRow(b"k", 1, b"v", "text/plain", 2, 1)
BLOCK = RangeBlock(b"k", {1: (2, 3, 4, 5)}, [ROW], {b"u": 6}, {b"d": -7}, 8)
RANGE_REQUESTS = [
    ReadRange(QUERY),
    ReadSnapshotRange("name", 1, QUERY),
    Heartbeat(1, 2, protocol=11, expired_until_ms=3),
    rebalancing.ListPartition(partition=1, after=None, limit=3, wants_digest=True),
]
RANGE_REPLIES = [
    RangeReply(BLOCK, {1: 2}),
    SnapshotRangeReply(BLOCK, {b"u": Record(2, 1, False, b"v")}),
    HeartbeatReply(1, 2, protocol=11, expired_until_ms=3),
    rebalancing.ListPartitionReply(rows=[], complete=True, watermark=1, promise=2, digest=b"d"),
]


def test_pinned_protocol_11_messages_are_decoded() -> None:
    requests = bytes.fromhex(
        "95070809949200926e9b93c40161c40162c3010203c3c2040506c39207089201946fa46e616d65019b93c40161c40162c3010203c3c2"
        "040506c392070892029a0a010200ffa0000b00039203953501c003c3c400"
    )
    replies = bytes.fromhex(
        "9507949200936e96c4016b810194020304059196c4016b01c40176aa746578742f706c61696e020181c401750681c40164f908810102"
        "9201936f96c4016b810194020304059196c4016b01c40176aa746578742f706c61696e020181c401750681c40164f90881c401759902"
        "01c2c40176a000c0c0c092029b1d010200c000c3000b00039203963390c30102c401640000cb0000000000000000"
    )
    assert decode_requests(requests) == RequestFrame(7, 8, 9, list(enumerate(RANGE_REQUESTS)))
    assert decode_replies(replies) == ReplyFrame(7, list(enumerate(RANGE_REPLIES)))


def test_digest_of_a_record_does_not_change() -> None:
    assert digest_of(b"key", 0x0379_E391_2840_0003) == (1195059021, 1342370665)
