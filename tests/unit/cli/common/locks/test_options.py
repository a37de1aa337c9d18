"""Tests of the lock token and the default owner name of lock commands."""

import io
import sys

import click
import pytest

from kvstore.cli.common.locks.options import OWNER_BYTES_MAX, default_owner, read_token


def test_token_argument_dash_reads_one_line_from_stdin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("secret\nmore\n"))
    assert read_token("-") == "secret"
    assert read_token("plain") == "plain"
    monkeypatch.setattr(sys, "stdin", io.StringIO("\n"))
    with pytest.raises(click.UsageError):
        read_token("-")


def test_default_owner_ends_with_the_pid_and_fits_the_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    assert default_owner(42).endswith(":42")
    monkeypatch.setattr("socket.gethostname", lambda: "ü" * 500)
    owner = default_owner(42)
    assert owner.endswith("ü:42")
    assert OWNER_BYTES_MAX - 2 <= len(owner.encode()) <= OWNER_BYTES_MAX
