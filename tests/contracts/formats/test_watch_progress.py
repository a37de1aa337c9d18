"""Pinned messages for mirrors, of peer protocols 19 and 20. Later releases must read them."""

from msgspec import msgpack

from kvstore.api.parsers.server_sent_events import EventParser
from kvstore.backends.cluster.watch import _BatchDecoder
from kvstore.backends.events import IntentNotice
from kvstore.cluster.protocol.messages.watches import ChangeLogEntry, ReadWatchProgress, WatchProgress


def test_pinned_progress_messages_are_decoded() -> None:
    assert msgpack.decode(bytes.fromhex("923f91a3312d61"), type=ReadWatchProgress) == ReadWatchProgress(["1-a"])
    assert msgpack.decode(bytes.fromhex("923f9207c0"), type=WatchProgress) == WatchProgress([7, None])


def test_pinned_log_entries_are_decoded_with_and_without_an_attempt() -> None:
    fields = "01c4016b940503c2c0c20606"
    assert msgpack.decode(bytes.fromhex(f"96{fields}"), type=ChangeLogEntry).attempt is None
    assert msgpack.decode(bytes.fromhex(f"97{fields}2a"), type=ChangeLogEntry).attempt == 42


def test_pinned_notice_of_an_intent_is_parsed() -> None:
    events = EventParser().feed(b'event: intent\ndata: {"key":"k","after":"03","transaction":"2a"}\n\n')
    batch = _BatchDecoder("").decode(events)
    assert (batch.events, batch.intents) == ([], [IntentNotice("k", "03", "2a")])
