"""Tests of `kvstore lock break` when the holder releases the lock while the command runs."""

import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from kvstore.backends.file.store import FileStore
from kvstore.cli import main as program
from kvstore.cli.common.errors import ExitCode
from kvstore.cluster.model.locks.outcomes import BreakResult
from tests.support.cli_runner import Cli


def test_holder_that_released_first_is_not_reported_as_broken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    address = f"file:{tmp_path / 'app.db'}"
    cli = Cli([address])
    token = cli("lock", "acquire", "job", "--ttl", "1h").json()["token"]
    break_lock = FileStore.break_lock

    async def release_first(store: FileStore, name: str, fences: Sequence[int], *, timeout_s: float) -> BreakResult:
        if fences:
            assert cli("lock", "release", name, token).code == 0
        return await break_lock(store, name, fences, timeout_s=timeout_s)

    monkeypatch.setattr(FileStore, "break_lock", release_first)
    monkeypatch.setattr(sys, "argv", ["kvstore", "--endpoints", address, "lock", "break", "job"])
    assert program.run() == ExitCode.NOT_FOUND
