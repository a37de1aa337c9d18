"""Tests of the public value classes."""

from kvstore.values import LockLease


def test_lease_repr_does_not_show_the_token() -> None:
    assert "secret" not in repr(LockLease("l", "me", "secret", 7, 10.0))
