"""Pinned messages of peer protocol 21 for deferred and displaced writes, and for reads of one replica."""

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.ranges import RangeReply, ReadRange
from kvstore.cluster.protocol.messages.replication import (
    DigestRead,
    ForwardReply,
    ReadRecord,
    RecordReply,
    StoreDeferred,
    WriteStored,
)
from kvstore.cluster.protocol.messages.snapshots import MarkRange, SnapshotAck
from kvstore.storage.ranges import KeyRange, RangeBlock, RangeQuery
from kvstore.storage.record import Record

WRITE = Record(2, 2, True, b"v")
REQUESTS = RequestFrame(7, 8, 9, [(0, StoreDeferred(b"k", WRITE))])
REPLIES = [
    WriteStored(),
    RecordReply(None, False, displaced=WRITE),
    RangeReply(RangeBlock(None, {}, [], {}, {}, 0), {}, lacking={b"k": 1}),
    SnapshotAck(lacking={b"k": 1}),
    ForwardReply(WriteOk(2, 1, ("n1",), hinted=True, deferred=True, unreplicated=False)),
]


def test_pinned_protocol_21_messages_are_decoded():
    requests = bytes.fromhex("9507080991920093cc82c4016b990202c3c40176a000c0c0c0c400")
    replies = bytes.fromhex(
        "950795920091cc8292019414c0c2990202c3c40176a000c0c0c09202946e96c080908080008081c4016b01920393460081c4"
        "016b019204921b9701020191a26e31c3c3c20000cb0000000000000000"
    )
    assert decode_requests(requests) == REQUESTS
    assert decode_replies(replies) == ReplyFrame(7, list(enumerate(REPLIES)))


def test_pinned_reads_of_only_one_replica_are_decoded():
    reads = [
        ReadRecord(b"k", True, is_only_replica=True),
        ReadRange(RangeQuery(KeyRange(b"a", b"b")), is_only_replica=True),
    ]
    written = bytes.fromhex(
        "950708099292009501c4016bc3c2c39201946e9b93c40161c40162c20000cf4000000000000000c2c2010000c290c2c3c400"
    )
    assert decode_requests(written) == RequestFrame(7, 8, 9, list(enumerate(reads)))


def test_pinned_reads_that_want_deferred_writes_are_decoded():
    reads = [
        ReadRecord(b"k", True, wants_deferred=True),
        DigestRead([b"k"], wants_deferred=True),
        ReadRange(RangeQuery(KeyRange(b"a", b"b")), wants_deferred=True),
        MarkRange("name", 1, [], wants_deferred=True),
    ]
    written = bytes.fromhex(
        "950708099492009601c4016bc3c2c2c39201940691c4016bc2c39202956e9b93c40161c40162c20000cf4000000000000000"
        "c2c2010000c290c2c2c392039570a46e616d650190c3c400"
    )
    assert decode_requests(written) == RequestFrame(7, 8, 9, list(enumerate(reads)))
