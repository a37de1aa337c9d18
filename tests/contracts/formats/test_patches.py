"""Pins what JSON patches store: the marks of a record, and a waiting patch in the outbox."""

from msgspec import msgpack

from kvstore.cluster.model.changes import Merge
from kvstore.cluster.model.operations import AtomicOperation, PatchAction
from kvstore.cluster.model.outbox import WaitingChange
from kvstore.storage.record import Ancestry, Record

MARKS = b"\x93\x02\x05\x82\xa1a\x93\x00\x05\x81\xa1b\x93\x05\x00\x80\xa1c\x93\x05\x00\x80"
PLACEHOLDER = [1, 2, b"k", [3, "0", None, None], 30, 1, True, 1, 0, 5, 0]
WAITING = [*PLACEHOLDER, [1, 2, b"k", [6, b'{"a":1}', 100, 5, []], 30, 0, False, 1, 0, 5, 7]]


def test_marks_are_written_and_read_as_pinned():
    patch = AtomicOperation(PatchAction(b'{"a":{"b":1},"c":null}', 100, 5))
    assert patch.apply(Record(2, 2, False, b"{}"), 6).ancestry == Ancestry(2, 2, 0, MARKS)
    stored = Record(
        6, 6, False, b'{"a":{"b":1}}', ancestry=msgpack.decode(msgpack.encode([2, 2, 0, MARKS]), type=Ancestry)
    )
    assert Merge(Record(3, 3, True, b'{"a":{"d":2},"c":3}')).apply(stored, 7).value == b'{"a":{"d":2,"b":1}}'


def test_waiting_patch_is_stored_behind_a_placeholder():
    change = WaitingChange(1, 2, b"k", PatchAction(b'{"a":1}', 100, 5), 30, version=5, value_bytes=7)
    assert msgpack.decode(change.encode()) == WAITING
    assert WaitingChange.decode(msgpack.encode(WAITING)) == change
    assert WaitingChange.decode(msgpack.encode(PLACEHOLDER)).is_cancelled
