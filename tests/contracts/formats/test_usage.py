"""Pinned usage messages of peer protocol 18. Later releases must read them."""

from msgspec import msgpack

from kvstore.cluster.protocol.messages.usage import ReadRowSizes, RowSizesReply
from kvstore.storage.ranges import KeyRange
from kvstore.storage.row_sizes import NO_VALUE, SizeBlock


def test_pinned_usage_messages_are_decoded() -> None:
    request = bytes.fromhex("935f9193c40161c40163c202")
    reply = bytes.fromhex("925f929293c40161030993c40162ff00c4026200")
    assert msgpack.decode(request, type=ReadRowSizes) == ReadRowSizes([KeyRange(b"a", b"c")], 2)
    assert msgpack.decode(reply, type=RowSizesReply).block == SizeBlock([(b"a", 3, 9), (b"b", NO_VALUE, 0)], b"b\0")
