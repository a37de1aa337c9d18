"""Tests listings over replicas with corrupt records. Another replica supplies the record, or the listing fails."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListOk, ListRequest, ReplicasUnavailable, WriteOk
from kvstore.cluster.protocol.messages.replication import Prepare, Scan, ScanReply, Unhealthy
from kvstore.storage.engine import ScanPage
from tests.support.in_process_cluster import Cluster, Delivery, form_cluster, until
from tests.support.tiers import quick_first

pytestmark = pytest.mark.usefixtures("slow_background_checks")

KEYS = [b"key-%02d" % number for number in range(20)]
CORRUPT_KEYS = (KEYS[7], KEYS[9])
SCRUB_WAIT_S = 70.0
LEVELS = list(Level)


async def with_corrupt_records(*node_ids: int) -> Cluster:
    """Return a cluster in which the given nodes have removed corrupt records and cannot repair them yet."""
    cluster = await form_cluster()
    for key in KEYS:
        assert isinstance(await cluster.put(0, key, b"value of " + key, needed=3), WriteOk)
    for node_id in node_ids:
        cluster.network.add_rule(Delivery.SILENT, Prepare, source=node_id)
        for key in CORRUPT_KEYS:
            cluster.nodes[node_id].engine.corrupt_row(key, "its checksum is wrong")
    await asyncio.sleep(SCRUB_WAIT_S)
    for node_id in node_ids:
        assert not set(CORRUPT_KEYS) & cluster.nodes[node_id].engine.directory.states.keys(), (
            "the scrub must remove them"
        )
    return cluster


def listed_keys(listed: object) -> Sequence[bytes]:
    assert isinstance(listed, ListOk), listed
    return [entry.key for entry in listed.entries]


@pytest.mark.parametrize("level", quick_first(1, LEVELS))
async def test_quarantined_record_is_listed_by_another_replica(level: Level) -> None:
    cluster = await with_corrupt_records(2)
    listed = await cluster.page(2, b"key-", level=level)
    assert listed_keys(listed) == KEYS
    assert isinstance(listed, ListOk)
    assert "n2" not in listed.replicas
    cluster.network.heal()
    await until(lambda: not cluster.nodes[2].replica.states.corrupt)
    listed = await cluster.page(2, b"key-", level=Level.WEAK)
    assert listed_keys(listed) == KEYS
    assert isinstance(listed, ListOk)
    assert listed.replicas == ("n2",)


@pytest.mark.parametrize("level", quick_first(1, [Level.WEAK, Level.EVENTUAL]))
async def test_listing_fails_when_no_replica_has_an_intact_record(level: Level) -> None:
    cluster = await with_corrupt_records(1, 2)
    cluster.network.cut_off(0)
    refused = await cluster.page(2, b"key-", level=level)
    assert isinstance(refused, ReplicasUnavailable)
    assert (refused.got, refused.replicas) == (0, ())


async def test_replica_serves_only_pages_without_a_corrupt_record() -> None:
    cluster = await with_corrupt_records(2)

    async def can_scan(prefix: bytes, after: bytes | None, limit: int) -> bool:
        reply = await cluster.nodes[2].replica.scan(Scan(prefix, after, limit, False))
        assert isinstance(reply, ScanReply | Unhealthy)
        return isinstance(reply, ScanReply)

    assert await can_scan(b"key-", None, 7)
    assert not await can_scan(b"key-", None, 8)  # This page would extend past the missing key.
    assert not await can_scan(b"key-", KEYS[6], 1)
    assert await can_scan(b"key-", KEYS[7], 1)
    assert not await can_scan(b"key-", KEYS[7], 2)
    assert await can_scan(b"key-", KEYS[9], 100)
    assert not await can_scan(b"key-09", None, 100)
    assert await can_scan(b"key-1", None, 100)
    assert await can_scan(b"other", None, 100)
    assert not await can_scan(b"", None, 100)


@pytest.mark.parametrize("level", quick_first(1, [Level.WEAK, Level.EVENTUAL]))
async def test_later_page_with_a_corrupt_record_comes_from_another_replica(level: Level) -> None:
    cluster = await with_corrupt_records(2)
    found: list[bytes] = []
    after: bytes | None = None
    while True:
        page = await cluster.nodes[2].lister.page(ListRequest(b"key-", after, 3, True, level, 1, 5.0))
        found += listed_keys(page)
        assert isinstance(page, ListOk)
        if page.next_after is None:
            break
        after = page.next_after
    assert found == KEYS


async def test_record_repaired_during_a_scan_is_not_omitted(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = await with_corrupt_records(2)
    node = cluster.nodes[2]
    scan = node.engine.scan
    scans = 0

    async def scan_then_repair(*arguments: Any) -> ScanPage:
        nonlocal scans
        scans += 1
        page = await scan(*arguments)
        cluster.network.heal()
        await until(lambda: not node.replica.states.corrupt)
        return page

    monkeypatch.setattr(node.engine, "scan", scan_then_repair)
    reply = await node.replica.scan(Scan(b"key-", None, 100, False))
    assert isinstance(reply, ScanReply)
    assert [entry.key for entry in reply.entries] == KEYS
    assert scans == 2
