"""A pinned local file with the tables `quota_sums` and `quota_histories`, and the triggers that keep them."""

import lzma
from pathlib import Path

import pytest

import kvstore


def test_pinned_file_still_counts_and_enforces_its_quota(tmp_path: Path) -> None:
    (file := tmp_path / "db").write_bytes(lzma.decompress(Path(__file__).with_name("quotas.db.xz").read_bytes()))
    with kvstore.open(file) as db:
        assert db.policies() == [kvstore.Policy("a/", 5, None, None, 2, 100, 2, 20)]
        with pytest.raises(kvstore.QuotaExceeded):
            db.put("a/3", "z")
        db.delete("a/1")
        db.put("a/3", "z")
        assert db.policies()[0].bytes_used == 24
        db.remove_policy("a/")
        db.put("a/4", "z")
