"""Pinned messages of peer protocol 12. Rolling upgrades need later releases to read them."""

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.locks.outcomes import LockReleased
from kvstore.cluster.model.locks.state import LockRequest
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.locks import LockAcquire, LockStep, LockStepReply, WaiterEntry
from kvstore.cluster.protocol.messages.replication import EarlyReply, Forward, ForwardReply

REQUESTS = [
    Forward(b"k", PutChange(b"v", ""), 2, 3, 4, witness_id=5, above=6),
    LockAcquire(WaiterEntry(b"k", 1, 2, 3, LockRequest(token=b"t", owner="o", ttl_ms=4)), True, 5, witness_id=6),
    LockStep(b"k", b"t", True, 1, witness_id=2),
]
REPLIES = [
    EarlyReply(1, 2, ForwardReply(WriteOk(3, 2, ("a", "b")))),
    EarlyReply(1, 2, LockStepReply(LockReleased(3))),
]


def test_pinned_protocol_12_messages_are_decoded() -> None:
    requests = bytes.fromhex(
        "950708099392009804c4016b9a01c40176a09200000000c000c2c002030405069201952995c4016b01020394a16fc401740401c3"
        "05069202962ac4016bc40174c30102c400"
    )
    replies = bytes.fromhex("950792920094780102921b9501030292a161a162c29201947801029229920c030000cb0000000000000000")
    assert decode_requests(requests) == RequestFrame(7, 8, 9, list(enumerate(REQUESTS)))
    assert decode_replies(replies) == ReplyFrame(7, list(enumerate(REPLIES)))
