"""Tests that a restore acknowledges a part only if a majority has stored every key in it."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from kvstore.cluster.model.snapshot_bodies import RestorePart
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.cluster.protocol.messages.replication import Prepare
from kvstore.cluster.snapshots.errors import TooFewReplicas
from kvstore.storage.ballot import ballot_of
from tests.support.in_process_cluster import form_cluster


@pytest.mark.parametrize(
    ("refusals", "is_stored"),
    [({1: b"b", 2: b"c"}, True), ({1: b"b", 2: b"b"}, False)],
    ids=["two keys on two replicas each", "one key on one replica"],
)
async def test_part_needs_a_majority_for_each_key(refusals: dict[int, bytes], is_stored: bool) -> None:
    cluster = await form_cluster()
    restorer = cluster.nodes[0].restorer
    part = RestorePart("backup")
    await restorer.restore_part(part)
    for node_id, key in refusals.items():
        await cluster.send(node_id, Prepare(key, ballot_of(cluster.nodes[0].ballots.now_ms() + 100, 0, node_id)))
    entries = tuple(SnapshotEntry(key, 1, b"v", "text/plain") for key in (b"a", b"b", b"c"))
    with nullcontext() if is_stored else pytest.raises(TooFewReplicas):
        await restorer.restore_part(replace(part, entries=entries))
