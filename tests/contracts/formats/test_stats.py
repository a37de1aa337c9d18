"""Pinned statistics messages of peer protocol 7. Later releases must read them."""

import msgspec

from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.model.hot_keys import UseEstimate
from kvstore.cluster.model.problems import DroppedKey, MemberReport, StoreProblem
from kvstore.cluster.model.stats import LatencyStats, StatsSample, TrafficInterval, TrafficStats
from kvstore.cluster.protocol.messages.stats import HotKeysReply, ReadHotKeys, StatsReply, StatsRequest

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


def test_pinned_counts_of_denied_requests_are_decoded_and_nodes_of_protocol_21_ignore_them() -> None:
    older_fields = ["start_s", "count", "errors", "buckets"]
    older = msgspec.defstruct("OlderInterval", older_fields, array_like=True)
    interval = bytes.fromhex("950a030192010202")
    assert msgspec.msgpack.decode(interval, type=TrafficInterval) == TrafficInterval(10, 3, 1, [1, 2], denied=2)
    assert msgspec.msgpack.decode(interval, type=older) == older(10, 3, 1, [1, 2])


def test_pinned_hot_key_messages_of_protocol_22_are_decoded() -> None:
    request = bytes.fromhex("92cd01409192a472656164a2612f")
    assert msgspec.msgpack.decode(request, type=ReadHotKeys) == ReadHotKeys([("read", "a/")])
    reply = bytes.fromhex("93cd01409195a36b6579c4016101020390")
    assert msgspec.msgpack.decode(reply, type=HotKeysReply) == HotKeysReply([UseEstimate("key", b"a", 1, 2, 3)], [])


def test_pinned_report_of_protocol_20_is_decoded() -> None:
    assert msgspec.msgpack.decode(bytes.fromhex("9355c2c3"), type=StatsRequest) == StatsRequest(with_report=True)
    report = bytes.fromhex(
        "86a870726f626c656d739188a46b696e64a16ba87365766572697479a4696e666fa57469746c65a174a56361757365a163a661637469"
        "6f6ea161a66d656d626572a26e31a6707265666978a2702fa5746f6b656ea3617070ae726566757365645f7772697465739193c40270"
        "2fa46b65797301b16f6c645f7365637265745f616765735f7381a361707002a764726f707065649184a36b6579c4016ba87265717565"
        "73747303a6726561736f6ea172aa64726f707065645f6d7304ae6c6173745f6261636b75705f6d7305ae72657175697265735f746f6b"
        "656ec3"
    )
    reply = bytes.fromhex("9355") + msgspec.msgpack.encode(SAMPLE) + report
    assert msgspec.msgpack.decode(reply, type=StatsReply).report == MemberReport(
        [StoreProblem("k", "info", "t", "c", "a", "n1", "p/", "app")],
        [(b"p/", "keys", 1)],
        {"app": 2},
        [DroppedKey(b"k", 3, "r", 4)],
        5,
        True,
    )
