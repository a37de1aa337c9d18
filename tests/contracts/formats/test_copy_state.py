"""Pinned samples of the marks that `kvstore copy` leaves in its source, and of its record in the target."""

from msgspec import json

from kvstore.api.bodies import copy_state
from kvstore.api.bodies.copy_state import (
    COPIES_MAX,
    Mark,
    MarkTable,
    Promotion,
    TokenMark,
    with_next_mark,
    with_promotion,
)
from kvstore.backends.copy_state import BARRIER_ID, BARRIER_RECORD
from kvstore.tools.copy.position import Position
from kvstore.tools.copy.source_records import Refill, SourceRecord

FIRST = "5f0c1e7a9b3d2468"
SECOND = "00000000000000b2"
MARKS = b'{"store_id":"5f0c1e7a9b3d2468","numbers":{"5f0c1e7a9b3d2468":6,"00000000000000b2":7},"evicted":2}'
RECORDS = (
    rb'{"5f0c1e7a9b3d2468":"{\"version\":1,\"addresses\":[\"a:2379\"],\"position\":{\"mark\":{\"copy_id\":'
    rb"\"5f0c1e7a9b3d2468\",\"store_id\":\"5f0c1e7a9b3d2468\",\"number\":6},\"is_marked\":true,\"cluster_id\":\"c1\","
    rb"\"incarnations\":[\"i1\"],\"revision\":9,\"witnesses\":{\"gone\":\"\",\"k\":\"0000000000000008\"},"
    rb"\"history_digest\":\"d1\"},\"accept_id\":\"7e41c09a\",\"serial\":3,\"is_lasting\":true,\"needs_proof\":true,"
    rb'\"had_bare_flag\":true}"}'
)
PROMOTION = b'{"is_promoted":true,"count":1}'
RECORD_WITH_REFILL = (
    b'{"version":1,"addresses":[],"position":{"mark":{"copy_id":"5f0c1e7a9b3d2468"}},"accept_id":"","is_filling":true,'
    b'"lacks_policies":true,"refill":{"replaces":"d2","position":{"mark":{"copy_id":"5f0c1e7a9b3d2468"},"token_mark":'
    b'{"token":"copy","mark":{"copy_id":"5f0c1e7a9b3d2468","store_id":"00000000000000b2","number":4}}},'
    b'"lacks_policies":true}}'
)


def test_stored_keys_keep_their_names() -> None:
    assert (copy_state.MARKS_KEY, copy_state.records_key("app/")) == (
        b"copy-marks",
        b"copy-sources/4f5300174de3b47b24e615169bdc821e",
    )
    assert (copy_state.PROMOTION_KEY, copy_state.token_marks_key("app/")) == (
        b"copy-promotion",
        b"copy-marks/4f5300174de3b47b24e615169bdc821e",
    )


def test_pinned_marks_are_decoded_and_continued() -> None:
    table = MarkTable.decode(MARKS)
    marks = [Mark(FIRST, FIRST, 6), Mark(FIRST, FIRST, 7), Mark(FIRST, SECOND, 6)]
    assert [*map(table.contains, marks)] == [True, False, False]
    assert [with_next_mark(mark, MARKS) for mark in marks] == [
        b'{"store_id":"5f0c1e7a9b3d2468","numbers":{"00000000000000b2":7,"5f0c1e7a9b3d2468":8},"evicted":2}',
        None,
        None,
    ]


def test_mark_still_counts_after_other_copies_have_evicted_it() -> None:
    stored = MARKS
    for number in range(COPIES_MAX):
        stored = with_next_mark(Mark(f"f{number:015x}"), stored)
    table = MarkTable.decode(stored)
    assert (FIRST in table.numbers, len(table.numbers)) == (False, COPIES_MAX)
    assert [table.contains(Mark(SECOND, FIRST, number)) for number in (7, 8)] == [True, False]


def test_pinned_source_record_is_decoded() -> None:
    position = Position(Mark(FIRST, FIRST, 6), True, "c1", ("i1",), 9, {"gone": "", "k": "0000000000000008"}, "d1")
    record = SourceRecord(1, ["a:2379"], position, "7e41c09a", 3, True, True, True)
    assert json.decode(copy_state.decode_records(RECORDS)[FIRST], type=SourceRecord) == record


def test_pinned_refill_is_decoded() -> None:
    position = Position(Mark(FIRST), token_mark=TokenMark("copy", Mark(FIRST, SECOND, 4)))
    refill = Refill("d2", position, True)
    record = SourceRecord(1, [], Position(Mark(FIRST)), "", is_filling=True, lacks_policies=True, refill=refill)
    assert json.decode(RECORD_WITH_REFILL, type=SourceRecord) == record


def test_pinned_promotion_is_decoded_and_counts_each_promotion_once() -> None:
    assert (Promotion.decode(PROMOTION), with_promotion(True, None)) == (Promotion(True, 1), PROMOTION)
    assert with_promotion(True, PROMOTION) is None
    assert Promotion.decode(with_promotion(True, with_promotion(False, PROMOTION))) == Promotion(True, 2)
    assert (BARRIER_ID, BARRIER_RECORD) == ("0000000000000000", '{"promoted":true}')
