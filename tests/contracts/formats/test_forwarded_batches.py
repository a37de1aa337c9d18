"""Pinned messages of peer protocol 22. Rolling upgrades need later releases to read them."""

from kvstore.cluster.link.frames import decode_request
from kvstore.cluster.model.changes import READ_BACK, PutChange
from kvstore.cluster.protocol.messages.replication import ForwardBatches, ForwardedBatch


def test_pinned_forwarded_batches_are_decoded() -> None:
    sample = bytes.fromhex("92cce691969292c4016b9a01c40176a09200000000c000c2c092c4016c9403c200c002030405c3")
    changes = ForwardedBatch([(b"k", PutChange(b"v", "")), (b"l", READ_BACK)], 2, 3, hops=4, above=5, is_gathered=True)
    assert decode_request(sample) == ForwardBatches([changes])
