"""Pinned progress messages of peer protocol 19. Later releases must read them."""

from msgspec import msgpack

from kvstore.cluster.protocol.messages.watches import ReadWatchProgress, WatchProgress


def test_pinned_progress_messages_are_decoded() -> None:
    assert msgpack.decode(bytes.fromhex("923f91a3312d61"), type=ReadWatchProgress) == ReadWatchProgress(["1-a"])
    assert msgpack.decode(bytes.fromhex("923f9207c0"), type=WatchProgress) == WatchProgress([7, None])
