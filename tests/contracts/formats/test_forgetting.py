"""Pinned samples of the record and the peer messages with which a cluster forgets locks and fencing tokens."""

import pytest
from msgspec import msgpack

from kvstore.cluster.model.snapshot_entries import RestoreMarker
from kvstore.cluster.protocol.messages.locks import HeldLockKeys, ListHeldLocks
from kvstore.cluster.protocol.messages.repair import Purge, RaiseBarrier, RetiredFences
from kvstore.storage.ranges import KeyRange

SAMPLES = {
    b"\x85\xa6backup\xa1b\xa5fence\x09\xa8began_ms\x06\xa7is_done\xc3\xaeoriginal_fence\x05": RestoreMarker(
        "b", 5, 6
    ).retiring(9),
    b"\x94\x0e\x01\x02\x03": RaiseBarrier(1, 2, retired_below=3),
    b"\x94\x10\x01\x02\x92\x92\x03\x04\x81\xa1l\x05": Purge(1, 2, RetiredFences((3, 4), {"l": 5})),
    b"\x93\x31\x93\xc4\x01a\xc4\x01b\xc2\x07": ListHeldLocks(KeyRange(b"a", b"b"), 7),
    b"\x92\x3a\x91\xc4\x07\0lock/a": HeldLockKeys([b"\0lock/a"]),
}


@pytest.mark.parametrize(
    ("written", "expected"), SAMPLES.items(), ids=[type(each).__name__ for each in SAMPLES.values()]
)
def test_pinned_sample_is_decoded(written, expected):
    assert msgpack.decode(written, type=type(expected)) == expected
