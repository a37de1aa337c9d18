"""Step-by-step tests of weak writes that are older than the GC watermark."""

from collections.abc import Generator
from typing import Any

import pytest

from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages.replication import Accept, ReadBackResult, Refused
from kvstore.cluster.protocol.steps import Propose
from kvstore.cluster.protocol.writes.weak_write import WeakWrite, is_acknowledged
from kvstore.storage.ballot import NONE
from tests.unit.cluster.records import PURGED, WATERMARK, weak_record


def test_refusal_because_of_the_watermark_counts_as_an_acknowledgement() -> None:
    refusal = Acceptor().accept(PURGED, Accept(b"k", weak_record(WATERMARK - 1), NONE, True)).reply
    assert is_acknowledged(refusal, weak_record(WATERMARK - 1))


def test_weak_write_succeeds_if_the_merge_finds_it_superseded_by_the_watermark() -> None:
    write = WeakWrite(
        b"k", weak_record(WATERMARK), needed=1, majority=2, node_ids=range(3), name_of=lambda node_id: f"n{node_id}"
    )
    steps: Generator[Any, Any, Any] = write.run()
    next(steps)
    forwarded = steps.send([(node_id, Refused(WATERMARK + 9, NONE, NONE, False)) for node_id in range(3)])
    assert isinstance(forwarded, Propose)
    with pytest.raises(StopIteration):
        steps.send(ReadBackResult(None, ("n0", "n1")))
    assert write.acknowledged_by == {"n0", "n1"}
    assert not write.is_displaced
