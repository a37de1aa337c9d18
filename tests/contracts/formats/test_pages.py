"""Clients and nodes of different releases must read each other's MessagePack pages of listings and snapshots."""

from msgspec import msgpack

from kvstore.api.bodies.list_pages import PackedPage
from kvstore.api.bodies.snapshot_pages import SnapshotPage
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.storage.live_row import LiveRow


def test_pinned_listing_page_is_read_and_written() -> None:
    pinned = bytes.fromhex("83a4726f77739196c4016b07c40176aa746578742f706c61696e0901a46e657874a16ba66e6f775f6d7305")
    page = PackedPage(
        [LiveRow(key=b"k", version=7, size=1, content_type="text/plain", value=b"v", expires_at_ms=9)],
        next="k",
        now_ms=5,
    )
    assert msgpack.decode(pinned, type=PackedPage) == page
    assert msgpack.encode(page) == pinned


def test_pinned_snapshot_page_is_read_and_written() -> None:
    pinned = bytes.fromhex(
        "84a7656e74726965739196c4016b07c40176aa746578742f706c61696e09c0a46e657874c4016ba676616c75657301a56c61"
        "636b7391a56c6f636b73"
    )
    page = SnapshotPage(
        [SnapshotEntry(key=b"k", version=7, content_type="text/plain", value=b"v", expires_at_ms=9)],
        next=b"k",
        values=1,
        lacks=["locks"],
    )
    assert msgpack.decode(pinned, type=SnapshotPage) == page
    assert msgpack.encode(page) == pinned


def test_pinned_snapshot_page_with_a_guess_is_read() -> None:
    pinned = bytes.fromhex("85a7656e747269657390a46e657874c4016ba676616c75657300a56c61636b7390a56168656164c4016d")
    page = SnapshotPage([], next=b"k", values=0, lacks=[])
    assert msgpack.decode(pinned, type=SnapshotPage) == page
