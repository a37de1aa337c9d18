"""Tests of key hashing and prefix ranges."""

from hypothesis import given
from hypothesis import strategies as st

from kvstore.storage.keyspace import end_of_prefix, partition_of

PARTITION_COUNT = 64
KNOWN_PARTITIONS = [0, 23, 31, 3, 8]


def test_partition_of_a_key_never_changes() -> None:
    """Existing clusters store each key in this partition, and would not find it with a different hash."""
    keys = (b"", b"key", b"a/b/c", "ключ".encode(), bytes(range(256)))
    assert [partition_of(key, PARTITION_COUNT) for key in keys] == KNOWN_PARTITIONS


@given(prefix=st.binary(max_size=4) | st.sampled_from([b"\xff", b"a\xff\xff"]), key=st.binary(max_size=6))
def test_prefix_range_contains_exactly_the_keys_with_that_prefix(prefix: bytes, key: bytes) -> None:
    end = end_of_prefix(prefix)
    assert key.startswith(prefix) == (key >= prefix and (end is None or key < end))
