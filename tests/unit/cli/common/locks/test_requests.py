"""Tests of the error messages of lock and election commands."""

from kvstore import errors
from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.locks.requests import LEADERSHIP, LOCK, lock_held_error


def test_lock_held_error_names_the_holder_the_retry_time_and_the_wait_option() -> None:
    error = errors.LockHeld("message", holder="worker\x1b7", retry_after=8.0)
    assert str(lock_held_error("report", LOCK, error, 0.0)) == (
        r"The lock 'report' is held by worker\x1b7; unless the lease is renewed, it may be free in 8 s "
        "(to wait for it, add --wait 30s)"
    )
    assert str(lock_held_error("report", LEADERSHIP, errors.LockHeld("message"), 30.0)) == (
        "The leadership of 'report' is held by another client (gave up after waiting 30 s)"
    )
    assert lock_held_error("report", LOCK, error, 0.0).code == ExitCode.CONDITION_FAILED
