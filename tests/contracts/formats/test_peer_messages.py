"""Pinned messages of peer protocol 5, and fields added since. Rolling upgrades need later releases to read them."""

import msgspec

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.link.handshake import HandshakeRejected, NodeIdentity, Proof, decode_handshake
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.protocol.messages import rebalancing
from kvstore.cluster.protocol.messages.heartbeats import Delays, Heartbeat, HeartbeatReply
from kvstore.cluster.protocol.messages.replication import (
    Forward,
    Prepare,
    PrepareMany,
    PromisedMany,
    ReadRecord,
    TopologyRequest,
    UnderEpoch,
)
from kvstore.storage.engine import RowSummary

REQUESTS = [
    Heartbeat(1, 2, 3, 4, "folder", 6, protocol=5),
    UnderEpoch(epoch=6, request=ReadRecord(b"k", True)),
    TopologyRequest(Prepare(b"7", 8)),
    rebalancing.PrimaryHandoffRequest(node_id=1),
    rebalancing.ListPartition(partition=1, after=(2, b"k"), limit=3),
    rebalancing.FetchStates(partition=1, keys=[b"k"], bytes_max=2),
    rebalancing.RaiseWatermarks(partition=1, watermark=2, promise=3),
    rebalancing.MeasurePartition(partition=1),
    rebalancing.ProgressRequest(is_streamed=True),
]
REPLIES = [
    HeartbeatReply(1, 2, protocol=5),
    rebalancing.RebalancingAck(),
    rebalancing.ListPartitionReply(rows=[RowSummary(b"k", 3, 2, 1, False, 0)], complete=True, watermark=1, promise=2),
    rebalancing.FetchStatesReply(states=b"s", checksum=1),
    rebalancing.MeasurePartitionReply(keys=1, bytes=2),
    rebalancing.ProgressReply(
        1, True, False, True, unreachable=[2], pending_writes=3, progress={4: 0.5}, keys=5, bytes=6, wait_reason="n1"
    ),
]


def test_pinned_protocol_5_messages_are_decoded() -> None:
    requests = bytes.fromhex(
        "95070809999200980a01020304a6666f6c646572060592019332069301c4016bc3920292339302c40137089203923401920494350192"
        "02c4016b03920594360191c4016b0292069437010203920792380192089239c3c40174"
    )
    replies = bytes.fromhex(
        "9407969200991d010200c000c3000592019132920295339197c4016b030201c20000c3010292039334c401730192049335010292059b"
        "3601c3c2c39102038104cb3fe00000000000000506a26e310000"
    )
    assert decode_requests(requests) == RequestFrame(7, 8, 9, list(enumerate(REQUESTS)), topology=b"t")
    assert decode_replies(replies) == ReplyFrame(7, list(enumerate(REPLIES)))
    assert decode_handshake(bytes.fromhex("9403c401700792a4686f737401")) == Proof(b"p", epoch=7, peer=("host", 1))
    assert decode_handshake(bytes.fromhex("9305a26e6fc40174")) == HandshakeRejected("no", topology=b"t")


def test_forward_is_decoded_with_and_without_its_pass_count() -> None:
    for passes, sample in enumerate(["9504c4016b9403c200c00209", "9604c4016b9403c200c0020901"]):
        assert msgspec.msgpack.decode(bytes.fromhex(sample), type=Forward) == Forward(b"k", READ_BACK, 2, 9, passes)


def test_heartbeats_are_decoded_with_and_without_the_restore_state() -> None:
    for sample, message in {
        "980a01020304a1660608": Heartbeat(1, 2, 3, 4, "f", 6, 8),
        "990a01020304a166060809": Heartbeat(1, 2, 3, 4, "f", 6, 8, restore_state=9),
        "991d010200c000c30008": HeartbeatReply(1, 2, protocol=8),
        "9a1d010200c000c3000809": HeartbeatReply(1, 2, protocol=8, restore_state=9),
    }.items():
        assert msgspec.msgpack.decode(bytes.fromhex(sample), type=type(message)) == message


def test_heartbeats_are_decoded_with_delays() -> None:
    delays = Delays(disk_ms=300, process_ms=2, sickness=1, lag_ms=4)
    for sample, message in {
        "9b0a01020304a1660611000094cd012c020104": Heartbeat(1, 2, 3, 4, "f", 6, 17, delays=delays),
        "9e1d010200c000c300110000c08094cd012c020104": HeartbeatReply(1, 2, protocol=17, delays=delays),
    }.items():
        assert msgspec.msgpack.decode(bytes.fromhex(sample), type=type(message)) == message


def test_heartbeat_reply_is_decoded_with_read_errors() -> None:
    reply = msgspec.msgpack.decode(bytes.fromhex("9f1d010200c000c300140000c080c0c3"), type=HeartbeatReply)
    assert reply == HeartbeatReply(1, 2, protocol=20, has_read_errors=True)


def test_batched_prepares_are_decoded_with_and_without_summaries() -> None:
    for sample, message in {
        "9209919302c4016b08": PrepareMany([Prepare(b"k", 8)]),
        "9309919302c4016b08c3": PrepareMany([Prepare(b"k", 8)], wants_summaries=True),
        "921390": PromisedMany([]),
        "9313909193050607": PromisedMany([], summaries=[(5, 6, 7)]),
    }.items():
        assert msgspec.msgpack.decode(bytes.fromhex(sample), type=type(message)) == message


def test_partition_listings_are_decoded_with_and_without_digests() -> None:
    for sample, message in {
        "943501c003": rebalancing.ListPartition(1, None, 3),
        "953501c003c3": rebalancing.ListPartition(1, None, 3, wants_digest=True),
        "953390c30102": rebalancing.ListPartitionReply([], True, 1, 2),
        "963390c30102c40164": rebalancing.ListPartitionReply([], True, 1, 2, digest=b"d"),
    }.items():
        assert msgspec.msgpack.decode(bytes.fromhex(sample), type=type(message)) == message


def test_pinned_question_about_the_process_of_a_member_and_its_answer_are_decoded() -> None:
    assert decode_handshake(bytes.fromhex("9803c4017000c0c400c0a0a26e33")) == Proof(b"p", padding=b"", sought="n3")
    found = NodeIdentity(1, "c", "n3", "d.p", "z", "h:1")
    answer = bytes.fromhex("9605a26e6fc400a0c09601a163a26e33a3642e70a17aa3683a31")
    assert decode_handshake(answer) == HandshakeRejected("no", found=found)
