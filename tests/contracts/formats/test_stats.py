"""Pinned statistics messages of peer protocol 7. Later releases must read them."""

from __future__ import annotations

import msgspec

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.model.stats import LatencyStats, StatsSample, TrafficInterval, TrafficStats
from kvstore.cluster.protocol.messages.stats import StatsReply, StatsRequest

TOTAL = TrafficStats("all", "", count=1, per_s=2, errors=3, p50_ms=4, p99_ms=None)
SAMPLE = StatsSample(
    10, TOTAL, [], {"n2": LatencyStats(1, 2, 3)}, None, None, stalled=0.5, cpu=1, disk_free_bytes=9, unfit=["u"]
)


def test_pinned_statistics_messages_are_decoded() -> None:
    requests = bytes.fromhex("950708099192009155c400")
    replies = bytes.fromhex(
        "940791920092558aa877696e646f775f730aa5746f74616c87a96f7065726174696f6ea3616c6ca56c6576656ca0a5636f756e7401a5"
        "7065725f7302a66572726f727303a67035305f6d7304a67039395f6d73c0a8726571756573747390ab726f756e645f747269707381a2"
        "6e3283a67035305f6d7301a67039395f6d7302a66e6f775f6d7303a6636f6d6d6974c0a86c6f6f705f6c6167c0a77374616c6c6564cb"
        "3fe0000000000000a363707501af6469736b5f667265655f627974657309a5756e66697491a1750000"
    )
    assert decode_requests(requests) == RequestFrame(7, 8, 9, [(0, StatsRequest())])
    assert decode_replies(replies) == ReplyFrame(7, [(0, StatsReply(SAMPLE))])


def test_pinned_history_formats_are_decoded_and_older_nodes_ignore_the_new_field() -> None:
    class OlderRequest(msgspec.Struct, array_like=True, tag=85):
        pass

    request = bytes.fromhex("9255c3")
    assert msgspec.msgpack.decode(request, type=StatsRequest) == StatsRequest(with_traffic=True)
    assert msgspec.msgpack.decode(request, type=OlderRequest) == OlderRequest()
    interval = bytes.fromhex("940a0301920102")
    assert msgspec.msgpack.decode(interval, type=TrafficInterval) == TrafficInterval(10, 3, 1, [1, 2])
