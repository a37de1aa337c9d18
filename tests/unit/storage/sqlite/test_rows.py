"""Tests that decoding a row detects corruption, and of how messages show a key."""

from hypothesis import given
from hypothesis import strategies as st

from kvstore.process.redaction import key_for_error
from kvstore.storage.engine import CorruptState
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.sqlite.rows import SqlRow, record_row, state_of


def as_query_result(row: SqlRow) -> list[object]:
    """Return the row as a query returns it, with the size of the value before the value."""
    *header, value = row
    return [*header, None if value is None else len(value), value]


@given(bit=st.integers(0, 62), column=st.sampled_from([1, 2, 3, 4, 6, 8, 9]))
def test_flipped_bit_in_an_integer_column_is_detected(bit: int, column: int) -> None:
    row = as_query_result(
        record_row(b"k", ReplicaState(9, Record(5, 4, True, b"value", "text/plain", 77, {"lock": 3})))
    )
    number = row[column]
    assert isinstance(number, int)
    row[column] = number ^ (1 << bit)
    assert isinstance(state_of(tuple(row)), CorruptState)


@given(position=st.integers(0, 10_000), column=st.sampled_from([0, 5, 7, 11]))
def test_flipped_bit_in_a_blob_column_is_detected(position: int, column: int) -> None:
    row = as_query_result(
        record_row(b"k", ReplicaState(9, Record(5, 4, True, b"value", "text/plain", 77, {"lock": 3})))
    )
    part = row[column]
    assert isinstance(part, bytes)
    changed = bytearray(part)
    changed[position % len(part)] ^= 1 << position % 8
    row[column] = bytes(changed)
    assert isinstance(state_of(tuple(row)), CorruptState)


def test_header_is_verified_without_its_value() -> None:
    row = as_query_result(record_row(b"k", ReplicaState(9, Record(5, 4, True, b"value"))))
    assert state_of(tuple(row[:-1])) == ReplicaState(9, Record(5, 4, True, None))
    row[10] = 6
    assert isinstance(state_of(tuple(row[:-1])), CorruptState)


def test_long_keys_are_truncated_in_messages() -> None:
    assert len(key_for_error(b"k" * 1024)) < 80
    assert key_for_error(b"k") == "b'k'"
