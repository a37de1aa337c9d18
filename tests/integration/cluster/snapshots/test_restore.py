"""Tests that a restore acknowledges a part only if a majority has stored it, and that fencing tokens rise."""

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks import state
from kvstore.cluster.model.requests import ReadRequest, VersionMissing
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
        await cluster.send(node_id, Prepare(key, ballot_of(cluster.nodes[0].ballots.now_ms() + 1_000, 0, node_id)))
    entries = tuple(SnapshotEntry(key, 1, b"v", "text/plain") for key in (b"a", b"b", b"c"))
    with nullcontext() if is_stored else pytest.raises(TooFewReplicas):
        await restorer.restore_part(replace(part, entries=entries))


@pytest.mark.parametrize("lead_ms", [0, 60_000, 2 * 86_400_000])
async def test_forgotten_lock_stays_forgotten_and_its_next_token_exceeds_those_after_the_backup(lead_ms: int) -> None:
    cluster = await form_cluster()
    restorer = cluster.nodes[0].restorer
    last_fence = cluster.nodes[0].ballots.now_ms() + lead_ms
    part = RestorePart("backup", fence=last_fence)
    expired = SnapshotEntry(state.lock_key("expired"), 1, state.encode(state.LockState(5)), expires_at_ms=6)
    await restorer.restore_part(part)
    await restorer.restore_part(replace(part, entries=(expired, SnapshotEntry(b"a", 1, b"v", fences={"purged": 5}))))
    await restorer.restore_part(replace(part, is_last=True))
    assert not any(key.startswith(state.LOCK_PREFIX) for key in cluster.nodes[0].engine.directory.states)

    def acquire(value: bytes | None, now_ms: int) -> bytes:
        return state.encode(state.after_acquire(state.decode(value), state.LockRequest("me", b"t", 1000), (), now_ms))

    granted = await cluster.nodes[1].restorer._registers.of(state.lock_key("purged")).change(acquire, 5)
    on_key = cluster.nodes[0].engine.directory.states[b"a"].record.fences["purged"]
    assert state.decode(granted.value).fence > on_key > last_fence + lead_ms // 4


@pytest.mark.parametrize("lead_ms", [3_600_000, 2 * 86_400_000])
def test_second_restore_of_a_backup_that_is_ahead_continues_above_the_first(lead_ms: int) -> None:
    moment_ms = 1_800_000_000_000
    part = RestorePart("backup", fence=moment_ms + lead_ms)
    first, second = (part.with_margin(moment_ms, age_ms).with_margin(moment_ms + age_ms) for age_ms in (1_000, 16_000))
    assert second.fence - first.fence == 15_000


@pytest.mark.parametrize("lead_ms", [-1_000, 2 * 86_400_000])
async def test_read_that_needs_a_version_of_the_old_cluster_learns_of_the_restore(lead_ms: int) -> None:
    cluster = await form_cluster()
    node = cluster.nodes[0]
    part = RestorePart("backup", version=ballot_of(node.ballots.now_ms() + lead_ms, 0, 0))
    await node.restorer.restore_part(part)
    await node.restorer.restore_part(replace(part, is_last=True))
    outcome = await node.router.read(ReadRequest(b"newer", Level.WEAK, 1, 5.0, at_least=part.version + 1))
    assert outcome == VersionMissing(1, 0, (), is_before_restore=True)
