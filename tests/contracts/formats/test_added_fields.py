"""Pinned samples of the fields and entries that were added to stored records without a new schema version."""

import asyncio
from pathlib import Path

import pytest
from msgspec import json, msgpack

from kvstore.backends.engines.idempotency import _StoredRecord
from kvstore.backends.file import idempotency
from kvstore.backends.local_ops import unpack_result
from kvstore.cluster.commands.retries.recorded_responses import _ResponseRecord
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import AddAction
from kvstore.cluster.model.outbox import Base, WaitingChange
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.cluster.outbox.progress import progress_key
from kvstore.storage.engine import StorageBatch
from kvstore.storage.record import Ancestry
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.support.cluster_harness import ClusterHarness, wait_until


def test_pinned_idempotency_record_of_a_batch_is_decoded() -> None:
    written = bytes.fromhex("96c4016cc40172ccc8a168c40162c40176")
    assert msgpack.decode(written, type=_ResponseRecord) == _ResponseRecord(
        b"l", b"r", 200, "h", b"b", versioned_fingerprint=b"v"
    )


def test_pinned_creation_time_in_an_ancestry_is_decoded() -> None:
    assert msgpack.decode(bytes.fromhex("93050307"), type=Ancestry) == Ancestry(5, 3, created_ms=7)


def test_pinned_waiting_change_with_a_provisional_version_is_decoded() -> None:
    written = bytes.fromhex("9b0109c4016b9403a132c0c0030ac302070b01")
    expected = WaitingChange(1, 9, b"k", AddAction("2"), 3, 10, True, 2, ttl_ms=7, version=11, value_bytes=1)
    assert msgpack.decode(written, type=WaitingChange) == expected


def test_pinned_base_that_is_an_estimate_is_decoded() -> None:
    assert msgpack.decode(bytes.fromhex("94c4016bc0c2c3"), type=Base) == Base(b"k", None, False, is_estimate=True)


def test_pinned_session_with_weak_changes_is_decoded() -> None:
    session = SessionVersions("v1.msZ0wQO7AAAAAAAAAAoeKh_0uvcAAAAAAAAADw")
    assert (session.waiting_change(b"waiting"), session.waiting_change(b"delivered")) == (5, 0)
    assert (session.version_before_change(b"waiting"), session.version_before_change(b"delivered")) == (4, 7)


def test_pinned_session_with_key_names_is_decoded() -> None:
    session = SessionVersions(
        "v1.x5SDAoi-LFZYWV8js9PHlIMCiL67I5Lr8n-ukMeUgwKIvhxJEI2bd8hPx5SDAoi-9GKGlUdBJgDHlIMCiL47Q8qO3LckiceUg"
        "wKIvmeMx19ijzVTx5SDAoi-AAAAAAAAAAcFdhxemU0AAAAAAAAACf5bt91OcwAAAAAAAAAK"
    )
    session.use_encryption_key(bytes(range(32)))
    versions = {key.decode(): session.version_of(key) for key in session.named_keys()}
    assert versions == {"cart/apple": 7, "cart/crème": 9, "visits": 0}
    assert session.waiting_change(b"visits") == 5


def test_pinned_name_of_a_progress_marker() -> None:
    assert progress_key(2, 5, 64) == b"\x00outbox-progress/2/50"


def test_pinned_idempotency_record_of_etcd_is_decoded() -> None:
    written = b'{"attempt":1,"asked":"6c","results":[7],"fingerprint":"76"}'
    assert json.decode(written, type=_StoredRecord) == _StoredRecord(
        1, fingerprint_copy="6c", results=[7], fingerprint="76"
    )


@pytest.mark.parametrize(("read_ms", "expires_in"), [(b"", 9.5), (b',"read_ms":1790000000000', 0.0)])
def test_pinned_value_in_an_idempotency_record_counts_down_if_it_has_a_time(read_ms: bytes, expires_in: float) -> None:
    written = b'{"key":"k","value":"dg==","version":"01","content_type":"text/plain","expires_in":9.5%b}' % read_ms
    value = unpack_result(json.decode(written))
    assert (value.value, value.expires_in) == (b"v", expires_in)


def test_file_backend_stores_the_fingerprint_in_a_second_register(tmp_path: Path) -> None:
    file = SharedFile(tmp_path / "file.db")
    try:
        file.write(lambda transaction: idempotency.run_once("order-7", b"v", lambda *_: [7], transaction, 0))
        stored = dict(
            file.read(
                lambda transaction: transaction.registers(
                    REGISTER_PREFIX + b"answer/", REGISTER_PREFIX + b"answer0", 10
                )
            )
        )
    finally:
        file.close()
    assert stored[REGISTER_PREFIX + b"answer/" + bytes.fromhex("bb8768db1adeef494af15a07366b8496")] == RegisterRow(
        b"v", b"v"
    )


def test_node_reports_an_unfinished_restore_from_pinned_metadata(tmp_path: Path) -> None:
    async def write_restore_state(directory: Path) -> None:
        engine = SqliteEngine(directory)
        await engine.open()
        await engine.write(StorageBatch(metadata={"restore_state": b"3596400000001"}))
        await engine.close()

    with ClusterHarness(tmp_path, 1, replicas=1) as cluster:
        assert cluster.terminate("n1") == 0
        asyncio.run(write_restore_state(cluster.data("n1")))
        cluster.spawn("n1")
        wait_until(lambda: "--accept-partial" in str(cluster.unready_reason("n1")), "the node to report the restore")
