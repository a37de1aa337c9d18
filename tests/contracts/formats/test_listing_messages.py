"""Pinned messages of snapshot listings in peer protocol 13. Rolling upgrades need later releases to read them."""

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.protocol.messages import snapshots
from kvstore.storage.ranges import KeyRange, RangeQuery

KEYS = KeyRange(b"a", b"b", True)
REQUESTS = [
    snapshots.MarkRange("name", 1, [KEYS]),
    snapshots.SealRange("name", 2),
    snapshots.ReadMarkedRange("name", RangeQuery(KEYS, live_after_ms=2)),
    snapshots.DropMark("name"),
    snapshots.HoldWrites("hold", [KEYS], 3),
    snapshots.ReleaseWrites("hold"),
]
REPLIES = [
    snapshots.MarkRefused(snapshots.MarkRefusal.GONE),
    snapshots.MarkRefused(snapshots.MarkRefusal.TOO_MANY),
    snapshots.MarkRefused(snapshots.MarkRefusal.TOO_LARGE),
    snapshots.HoldReply(is_drained=True),
]


def test_pinned_snapshot_listing_messages_are_decoded() -> None:
    requests = bytes.fromhex(
        "950708099692009470a46e616d65019193c40161c40162c392019371a46e616d650292029372a46e616d659b93c40161c40162c30000"
        "cf4000000000000000c2c2010002c29092039273a46e616d6592049474a4686f6c649193c40161c40162c30392059275a4686f6c64c4"
        "00"
    )
    replies = bytes.fromhex("95079492009270009201927001920292700292039271c30000cb0000000000000000")
    assert decode_requests(requests) == RequestFrame(7, 8, 9, list(enumerate(REQUESTS)))
    assert decode_replies(replies) == ReplyFrame(7, list(enumerate(REPLIES)))
