"""Tests of the key ranges that the SQLite reader scans."""

from hypothesis import given
from hypothesis import strategies as st

from kvstore.storage.sqlite.reading.reader import successor


@given(key=st.binary(max_size=4), other=st.binary(max_size=6))
def test_no_key_lies_between_a_key_and_its_successor(key: bytes, other: bytes) -> None:
    assert not key < other < successor(key)
