"""The JSON Lines format of `kvstore export` does not change, and `kvstore import` reads it."""

from pathlib import Path

import kvstore
from tests.support.cli_runner import Cli

SAMPLE = Path(__file__).with_name("export-1.jsonl")


def test_sample_is_imported_and_exported_unchanged(tmp_path: Path) -> None:
    cli = Cli([f"file:{tmp_path}/store.db"])
    assert cli("import", str(SAMPLE)).json() == {"format": "jsonl", "stored": 4, "expired": 1, "skipped": 0}
    with kvstore.open(tmp_path / "store.db") as db:
        assert [(entry.key, entry.value, entry.content_type) for entry in db.list(values=True)] == [
            (' odd\n"key"/../\u2028😀', "Zürich\r\n\0".encode(), "application/octet-stream"),
            ("binary", b"\xff\0\xfe", "image/png"),
            ("empty", b"", "application/octet-stream"),
            ("json", b'{"a": 1.0}', "application/json"),
        ]
    live_lines = [line for line in SAMPLE.read_bytes().splitlines() if b"expired" not in line]
    assert cli("export", "-", PYTHONIOENCODING="utf-16").out.splitlines() == live_lines
