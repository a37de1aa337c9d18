"""Pinned samples of the request id text, and of the fields that were added to the end of peer messages."""

import pytest
from msgspec import msgpack

from kvstore.api.idempotency import request_ids
from kvstore.cluster.model.changes import Merge, PutChange
from kvstore.cluster.model.operations import AtomicOperation, OperationResult, SetAction
from kvstore.cluster.model.requests import ALWAYS, Unknown
from kvstore.cluster.protocol.writes.retries import logged_outcome
from kvstore.server.http.handlers.commands.retry_keys import put_checksum
from kvstore.storage.engine import RowSummary
from kvstore.storage.record import Record
from kvstore.storage.request_log import LoggedRequest, RequestId, RequestLog

WEAK = Record(9, 9, True, b"v")
REQUEST = RequestId(1, 2, 3, 2, 4)


def test_text_form_of_a_request_id_does_not_change() -> None:
    text = "kv-auto-id-123456789abcdef-1f-1a3185c5000-1c"
    assert request_ids.to_idempotency_key(0x123456789ABCDEF, 31, 1_800_000_000_000, 28) == text
    assert request_ids.parse(text, checksum=7) == RequestId(0x123456789ABCDEF, 31, 1_800_000_000_000, 28, 7)


@pytest.mark.parametrize(
    ("sample", "message"),
    [
        # These were written by commit 4ccdb3c.
        ("9202970909c3c40176a000c0", Merge(WEAK)),
        ("9801c40176a1749200000000c000", PutChange(b"v", "t")),
        ("97c4016b090807c20000", RowSummary(b"k", 9, 8, 7, False, 0)),
        ("9505020090c0", Unknown(2, 0, (), None)),
        ("98049502c40176a0c2c3920000c0c0000000", AtomicOperation(SetAction(b"v", returns_old=True))),
        # The same messages with the new fields.
        ("9302990909c3c40176a000c0c0c0c3", Merge(WEAK, is_pending=True)),
        ("9a01c40176a1749200000000c000c3c0", PutChange(b"v", "t", keeps_value=True)),
        ("98c4016b090807c2000005", RowSummary(b"k", 9, 8, 7, False, 0, requests=5)),
        ("9605020090c0c3", Unknown(2, 0, (), None, is_id_reused=True)),
        (
            "99049502c40176a0c2c3920000c0c0000000950102030204",
            AtomicOperation(SetAction(b"v", returns_old=True), request_id=REQUEST),
        ),
    ],
)
def test_message_is_decoded_with_and_without_its_added_field(sample: str, message: object) -> None:
    assert msgpack.decode(bytes.fromhex(sample), type=type(message)) == message


def test_pinned_getset_result_in_a_request_log_is_decoded() -> None:
    log = RequestLog((LoggedRequest(REQUEST, bytes.fromhex("9607090300990505c2c4036f6c64a17400c0c0c090")),))
    outcome = logged_outcome(Record(9, 9, False, b"new", requests=log), REQUEST, ("n1",))
    assert outcome == OperationResult(9, 3, 0, Record(5, 5, False, b"old", "t"), ("n1",))


def test_pinned_dated_idempotency_key_of_a_transaction() -> None:
    key = "kv-auto-000102030405060708090a0b0c0d0e0f-at-1a3185c5000"
    assert request_ids.with_creation_time(key[:40], 1_800_000_000_000) == key
    assert request_ids.creation_time_of(key) == 1_800_000_000_000
    assert request_ids.creation_time_of(key[:40]) == request_ids.creation_time_of(key[:44] + "1") == 0


def test_request_id_and_checksum_of_a_uuid_do_not_change() -> None:
    checksum = put_checksum(b"v", "text/plain", ALWAYS, None, 1_000)
    expected = RequestId(0x4DEF0123456789AB, 0x1A3185C5000ABC, 1_799_999_999_950, 0, 2360104541)
    assert request_ids.from_uuid7("01a3185c-5000-7abc-8def-0123456789ab", checksum) == expected
