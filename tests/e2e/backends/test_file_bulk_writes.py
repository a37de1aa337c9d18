"""An interrupted bulk write leaves a local file with whole transactions of the sizes that the guide states."""

import signal
import subprocess
import sys

import pytest

import kvstore
from tests.support.cluster_harness import clean_environment
from tests.support.repository import ROOT
from tests.support.tiers import extended

GUIDE = (ROOT / "docs/guides/local-file.md").read_text("utf-8")
KILLED_DELETE = """
import os, signal, sys, kvstore
db = kvstore.open(sys.argv[1], timeout=60)
db.delete_prefix("jobs/", idempotency_key=sys.argv[2] or None, progress=lambda _: os.kill(os.getpid(), signal.SIGKILL))
"""


def guide_row(call):
    (row,) = [line for line in GUIDE.splitlines() if line.startswith("|") and f"`{call}()`" in line]
    return row


@pytest.mark.parametrize(("idempotency_key", "page_keys"), [("once", 1_000), extended("", 20_000)])
def test_killed_prefix_delete_keeps_its_finished_pages_and_can_be_repeated(tmp_path, idempotency_key, page_keys):
    path = str(tmp_path / "app.db")
    with kvstore.open(path, timeout=60) as db:
        db.put_many({f"jobs/{number}": "" for number in range(page_keys + 7)})
        command = [sys.executable, "-c", KILLED_DELETE, path, idempotency_key]
        assert subprocess.run(command, env=clean_environment(), check=False).returncode == -signal.SIGKILL
        assert db.count("jobs/") == db.delete_prefix("jobs/") == 7
    assert f"{page_keys:,}" in guide_row("delete_prefix")


def test_failed_put_many_keeps_the_other_keys_of_its_batch_and_sends_no_further_batch(tmp_path):
    with kvstore.open(str(tmp_path / "app.db"), timeout=60) as db:
        db.set_policy("jobs/", value_bytes_max=1)
        with pytest.raises(kvstore.OutcomeUnknown):
            db.put_many({f"jobs/{number}": "" if number else "too large" for number in range(600)})
        assert db.count("jobs/") == 500 - 1
    assert "500 keys" in guide_row("put_many")
