"""Pinned samples of the record and the peer messages with which a cluster deletes outbox markers."""

from msgspec import msgpack

from kvstore.cluster.model.outbox import RETIRED_RUNS_KEY, RetiredRun, RetiredRuns
from kvstore.cluster.protocol.messages.outbox import InspectOutbox, OutboxSummary
from kvstore.cluster.protocol.messages.replication import PeerReply, PeerRequest


def test_pinned_record_is_decoded():
    assert RETIRED_RUNS_KEY == b"\0outbox-retired"
    assert RetiredRuns.decode(bytes.fromhex("92810992020705")) == RetiredRuns({9: RetiredRun(2, 7)}, before_ms=5)


def test_pinned_messages_are_decoded():
    assert msgpack.decode(bytes.fromhex("9166"), type=PeerRequest) == InspectOutbox()
    assert msgpack.decode(bytes.fromhex("946603910907"), type=PeerReply) == OutboxSummary(3, frozenset({9}), 7)
