"""Tests reads with a fencing token. After such a read succeeds, no earlier holder of the lock can write the key."""

import asyncio
from collections.abc import Sequence

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.state import LockState, encode, lock_key
from kvstore.cluster.model.requests import (
    FENCES_MAX,
    Conflict,
    FencingToken,
    InvalidFence,
    ReadOk,
    ReplicasUnavailable,
    TimedOut,
    WriteOk,
)
from kvstore.cluster.protocol.messages.replication import Accept, Forward, Prepare, ReadRecord
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.support.in_process_cluster import Cluster, Delivery, form_cluster, until

KEY = b"key"
FENCE_1 = FencingToken("lock", 1)
FENCE_2 = FencingToken("lock", 2)
FENCE_3 = FencingToken("lock", 3)
NODES = (0, 1, 2)


async def with_granted_fences(count: int = 3) -> Cluster:
    cluster = await form_cluster(count)
    await grant_three_fences(cluster, "lock")
    return cluster


async def grant_three_fences(cluster: Cluster, *locks: str) -> None:
    for lock in locks:
        assert isinstance(await cluster.put(0, lock_key(lock), encode(LockState(3, recent=(1, 2, 3)))), WriteOk)


async def read_value(cluster: Cluster, via: int, key: bytes = KEY, fence: FencingToken | None = None) -> bytes | None:
    return (await read_record(cluster, via, key, fence)).value


async def read_record(cluster: Cluster, via: int, key: bytes = KEY, fence: FencingToken | None = None) -> Record:
    """Read the key and return its record. A key that was never written is returned as a tombstone."""
    outcome = await cluster.get(via, key, fence=fence)
    assert isinstance(outcome, ReadOk), outcome
    return outcome.record or Record(NONE, NONE, False, None)


def count_prepares_and_accepts(cluster: Cluster) -> list[int]:
    """Return a list that grows with each prepare and accept that is sent between nodes."""
    seen: list[int] = []
    cluster.network.add_rule(Delivery.DELIVERED, Accept, Prepare, on_match=lambda: seen.append(1))
    return seen


@pytest.mark.parametrize("primary", NODES)
@pytest.mark.parametrize("reads_fenced", [True, False])
@pytest.mark.usefixtures("stored_order")
async def test_fenced_read_stops_a_paused_holder_from_causing_a_lost_update(primary: int, reads_fenced: bool) -> None:
    """With fencing tokens on writes only, the paused holder can write between the next holder's read and write."""
    cluster = await with_granted_fences()
    key = cluster.key_with_primary(primary)
    await cluster.put(0, key, b"5")
    assert await read_value(cluster, 0, key, FENCE_1 if reads_fenced else None) == b"5"
    # The first holder is paused beyond its lease, and the second holder gets the lock.
    assert await read_value(cluster, 1, key, FENCE_2 if reads_fenced else None) == b"5"
    late = await cluster.put(2, key, b"6", fence=FENCE_1)  # The first holder resumes.
    if not reads_fenced:
        assert isinstance(late, WriteOk)
        assert isinstance(await cluster.put(1, key, b"6", fence=FENCE_2), WriteOk), "one of two increments is lost"
        return
    assert isinstance(late, Conflict)
    assert late.fence == FENCE_2.number
    assert isinstance(await cluster.put(1, key, b"6", fence=FENCE_2), WriteOk)
    assert [await read_value(cluster, via, key) for via in NODES] == [b"6"] * 3


@pytest.mark.parametrize("initial", ["a value", "a weak value", "a deletion", "nothing", "an expired value"])
@pytest.mark.parametrize("via", NODES)
async def test_fenced_read_stores_the_fence_and_changes_nothing_else(initial: str, via: int) -> None:
    cluster = await with_granted_fences()
    if initial == "an expired value":
        await cluster.put(0, KEY, b"v", ttl_ms=500)
        await asyncio.sleep(1)
    elif initial != "nothing":
        value = None if initial == "a deletion" else b"v"
        await cluster.put(0, KEY, value, level=Level.WEAK if "weak" in initial else Level.STRONG, needed=3)
    before = await read_record(cluster, via)
    after = await read_record(cluster, via, fence=FENCE_2)
    assert (after.value, after.weak, after.expires_at_ms) == (before.value, before.weak, before.expires_at_ms)
    assert after.version == (before.version or 1)
    assert after.fences == {"lock": 2}
    for node_id in NODES:
        late = await cluster.put(node_id, KEY, b"late", fence=FENCE_1)
        assert late == Conflict(before.version if before.value is not None else None, 2, late.replicas, fence=2)  # type: ignore[union-attr]
        assert await read_value(cluster, node_id) == before.value


async def test_read_with_a_stale_fence_is_rejected() -> None:
    cluster = await with_granted_fences()
    written = await cluster.put(0, KEY, b"v", fence=FENCE_2)
    assert isinstance(written, WriteOk)
    for via in NODES:
        refused = await cluster.get(via, KEY, fence=FENCE_1)
        assert isinstance(refused, Conflict)
        assert (refused.version, refused.fence) == (written.version, 2)
    await cluster.put(0, KEY, None)
    refused = await cluster.get(1, KEY, fence=FENCE_1)
    assert isinstance(refused, Conflict)
    assert (refused.version, refused.fence) == (None, 2)


@pytest.mark.parametrize("via", NODES)
@pytest.mark.parametrize("exists", [True, False])
async def test_repeated_read_with_the_same_fence_writes_nothing(via: int, exists: bool) -> None:
    cluster = await with_granted_fences()
    if exists:
        await cluster.put(0, KEY, b"v", needed=3)
    assert (await read_record(cluster, via, fence=FENCE_2)).fences == {"lock": 2}
    states = [node.engine.directory.states[KEY] for node in cluster.nodes if KEY in node.engine.directory.states]
    seen = count_prepares_and_accepts(cluster)
    for node_id in (via, *NODES):
        assert (await read_record(cluster, node_id, fence=FENCE_2)).fences == {"lock": 2}
    assert not seen
    assert [
        node.engine.directory.states[KEY] for node in cluster.nodes if KEY in node.engine.directory.states
    ] == states


async def test_repeated_fenced_read_after_a_minute_costs_one_prepare() -> None:
    cluster = await with_granted_fences()
    await cluster.put(0, KEY, b"v")
    await read_record(cluster, 0, fence=FENCE_2)
    await asyncio.sleep(61)
    seen = count_prepares_and_accepts(cluster)
    await read_record(cluster, 0, fence=FENCE_2)
    promises = len(seen)
    assert promises <= 3
    for via in NODES:
        await read_record(cluster, via, fence=FENCE_2)
    assert len(seen) == promises


async def test_fenced_read_of_an_absent_key_does_not_supersede_an_unseen_weak_write() -> None:
    """The tombstone that carries the fencing token has the lowest version, so that any real write is newer."""
    cluster = await with_granted_fences()
    key = cluster.key_with_primary(0)
    cluster.network.cut_off(2)
    weak = await cluster.put(2, key, b"weak", level=Level.EVENTUAL)
    assert isinstance(weak, WriteOk)
    tombstone = await read_record(cluster, 0, key, FENCE_2)
    assert (tombstone.value, tombstone.version) == (None, 1)
    cluster.network.rejoin(2)
    await cluster.get(1, key, needed=3)
    await until(lambda: cluster.values_on_disk(key) == [b"weak"] * 3)
    found = await read_record(cluster, 1, key)
    assert (found.version, found.fences) == (weak.version, {"lock": 2})


async def test_fenced_read_fails_if_the_fence_reaches_only_one_replica() -> None:
    cluster = await with_granted_fences()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"v")
    cluster.network.add_rule(Delivery.LOST, Accept, source=0)
    outcome = await cluster.get(0, key, fence=FENCE_2, timeout_s=1)
    assert isinstance(outcome, TimedOut | ReplicasUnavailable)
    cluster.network.heal()
    assert await read_value(cluster, 1, key) == b"v"


async def test_fenced_read_times_out_when_the_primary_is_silent() -> None:
    cluster = await with_granted_fences()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"v")
    assert await read_value(cluster, 1, key, FENCE_2) == b"v"  # Node 1 caches that the fence was granted.
    cluster.network.add_rule(Delivery.SILENT, Forward)
    assert await cluster.get(1, key, fence=FENCE_2, timeout_s=1) == TimedOut(2, 0, ())


async def test_fenced_read_fails_without_quorum() -> None:
    cluster = await with_granted_fences()
    await cluster.put(0, KEY, b"v", needed=3)
    await read_record(cluster, 0, fence=FENCE_2)
    for node_id in (1, 2):
        cluster.network.cut_off(node_id)
    outcome = await cluster.get(0, KEY, fence=FENCE_2, timeout_s=1)
    assert isinstance(outcome, ReplicasUnavailable)
    assert (outcome.needed, outcome.got) == (2, 1)


async def test_fenced_read_stores_the_fence_on_as_many_replicas_as_it_requires() -> None:
    cluster = await with_granted_fences()
    await cluster.put(0, KEY, b"v", needed=3)
    for fence in (FENCE_2, FENCE_2, FENCE_3):
        found = await cluster.get(0, KEY, fence=fence, needed=3)
        assert isinstance(found, ReadOk)
        assert (found.acks, found.replicas) == (3, ("n0", "n1", "n2"))
        assert fences_on_disk(cluster) == [{"lock": fence.number}] * 3
    late = await cluster.get(0, KEY, fence=FENCE_2, needed=3)
    assert isinstance(late, Conflict)
    cluster.network.add_rule(Delivery.SILENT, target=2)
    outcome = await cluster.get(0, KEY, fence=FENCE_3, needed=3, timeout_s=1)
    assert isinstance(outcome, TimedOut)
    assert (outcome.needed, outcome.got) == (3, 2)
    cluster.network.heal()
    cluster.network.cut_off(2)
    assert isinstance(await cluster.get(0, KEY, fence=FENCE_3, needed=3, timeout_s=1), ReplicasUnavailable)
    assert isinstance(await cluster.get(0, KEY, fence=FENCE_3), ReadOk)


def fences_on_disk(cluster: Cluster) -> Sequence[dict[str, int] | None]:
    states = [node.engine.directory.states.get(KEY) for node in cluster.nodes]
    return [state.record.fences if state is not None and state.record is not None else None for state in states]


async def test_read_with_a_fence_that_was_never_granted_is_rejected() -> None:
    cluster = await with_granted_fences()
    await cluster.put(0, KEY, b"v")
    for via in NODES:
        assert await cluster.get(via, KEY, fence=FencingToken("lock", 4)) == InvalidFence(3)
        assert await cluster.get(via, KEY, fence=FencingToken("no such lock", 1)) == InvalidFence(0)
    assert fences_on_disk(cluster) == [None] * 3


async def test_fenced_read_fails_when_the_lock_cannot_be_read() -> None:
    cluster = await with_granted_fences()
    cluster.network.add_rule(Delivery.SILENT, ReadRecord)
    outcome = await cluster.get(0, KEY, fence=FENCE_2, timeout_s=1)
    assert isinstance(outcome, ReplicasUnavailable)
    assert "register" in outcome.reason


async def test_fenced_read_is_rejected_when_the_key_has_the_maximum_number_of_fences() -> None:
    cluster = await with_granted_fences()
    await grant_three_fences(cluster, *(f"lock{number}" for number in range(FENCES_MAX + 1)))
    for number in range(FENCES_MAX):
        assert isinstance(await cluster.get(number % 3, KEY, fence=FencingToken(f"lock{number}", 2)), ReadOk)
    over_limit = await cluster.get(0, KEY, fence=FencingToken(f"lock{FENCES_MAX}", 2))
    assert isinstance(over_limit, Conflict)
    assert (over_limit.too_many_fences, over_limit.fence) == (True, None)
    assert isinstance(await cluster.get(0, KEY, fence=FencingToken("lock7", 2)), ReadOk)


async def test_fence_from_a_read_survives_a_cluster_restart() -> None:
    cluster = await with_granted_fences()
    assert await read_value(cluster, 0, fence=FENCE_2) is None
    await cluster.restart_all()
    late = await cluster.put(1, KEY, b"late", fence=FENCE_1)
    assert isinstance(late, Conflict)
    assert late.fence == 2


async def test_successive_lock_holders_lose_no_update_to_stale_writers() -> None:
    """Twenty holders increment the key in turn, while earlier holders keep trying to write."""
    cluster = await form_cluster()
    rounds = 20
    state = LockState(rounds, recent=tuple(range(1, rounds + 1)))
    await cluster.put(0, lock_key("lock"), encode(state))
    await cluster.put(0, KEY, b"0")
    late: list[asyncio.Task[object]] = []
    for number in range(1, rounds + 1):
        fence = FencingToken("lock", number)
        found = await read_value(cluster, number % 3, fence=fence)
        for stale in range(max(1, number - 3), number):  # Earlier holders resume, on any node.
            stale_put = cluster.put(stale % 3, KEY, b"-1", fence=FencingToken("lock", stale))
            late.append(asyncio.get_running_loop().create_task(stale_put))
        assert found is not None
        assert isinstance(await cluster.put(number % 3, KEY, b"%d" % (int(found) + 1), fence=fence), WriteOk)
    assert all(isinstance(outcome, Conflict) for outcome in await asyncio.gather(*late))
    assert await read_value(cluster, 0) == b"%d" % rounds
