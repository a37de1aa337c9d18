"""Tests writes with a fencing token: which writes are rejected, and how the tokens persist and replicate."""

import asyncio

import pytest

from kvstore.cluster.coordination.fencing.granted_fences import GrantedFences
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS
from kvstore.cluster.model.locks.outcomes import LockGranted
from kvstore.cluster.model.locks.state import LockState, encode, lock_key
from kvstore.cluster.model.requests import (
    FENCES_MAX,
    Condition,
    ConditionKind,
    Conflict,
    FencingToken,
    InvalidFence,
    ListOk,
    ListRequest,
    ReadOk,
    ReadOutcome,
    ReadRequest,
    ReplicasUnavailable,
    WriteOk,
    WriteOutcome,
)
from kvstore.cluster.protocol.messages.replication import Accept, Prepare, ReadRecord
from kvstore.cluster.repair.tombstone_gc.collector import PASS_INTERVAL_S, PURGE_AFTER_S
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptRow
from kvstore.storage.record import Record
from tests.integration.cluster.lock_clients import LockClient
from tests.integration.cluster.replica_helpers import assert_hash_trees_match_rows, copy_directory, wait_until_recovered
from tests.integration.cluster.request_helpers import store_granted_fences
from tests.support import commands
from tests.support.in_process_cluster import Cluster, Delivery, form_cluster, until
from tests.support.tiers import quick_first
from tests.support.write_requests import WriteRequest

INTERVAL_S = 1.0
PURGE_WAIT_S = PURGE_AFTER_S + 4 * PASS_INTERVAL_S
KEY = b"key"
CURRENT = FencingToken("lock", 7)
STALE = FencingToken("lock", 6)


async def with_granted_fences(*, anti_entropy: bool = False, highest: int = 9) -> Cluster:
    """Return a cluster with a lock that has granted the fencing tokens 1 to `highest`."""
    cluster = await form_cluster(anti_entropy_interval_s=INTERVAL_S) if anti_entropy else await form_cluster()
    await store_granted_fences(cluster, "lock", highest)
    return cluster


def records_on_disk(cluster: Cluster, key: bytes = KEY) -> list[Record | None]:
    states = [node.engine.directory.states.get(key) for node in cluster.nodes]
    return [state.record if state is not None else None for state in states]


def fences_on_disk(cluster: Cluster, key: bytes = KEY) -> list[dict[str, int] | None]:
    return [record.fences if record is not None else None for record in records_on_disk(cluster, key)]


def is_fenced_off(outcome: WriteOutcome) -> bool:
    return isinstance(outcome, Conflict) and outcome.fence == CURRENT.number


# -- Stale fencing tokens ----------------------------------------------------------------------------------------------


async def test_write_with_a_stale_fence_is_rejected_on_every_node_with_the_current_fence() -> None:
    cluster = await with_granted_fences()
    written = await cluster.put(0, KEY, b"mine", fence=CURRENT, needed=3)
    assert isinstance(written, WriteOk)
    for via in range(3):
        refused = await cluster.put(via, KEY, b"late", fence=STALE)
        assert isinstance(refused, Conflict)
        assert (refused.fence, refused.version) == (7, written.version)
    read = await cluster.get(1, KEY)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"mine"
    assert isinstance(await cluster.put(1, KEY, b"mine again", fence=CURRENT), WriteOk)
    assert isinstance(await cluster.put(2, KEY, b"another's", fence=FencingToken("lock", 9)), WriteOk)
    assert isinstance(await cluster.put(0, KEY, b"nobody's"), WriteOk), "a write without a fence is not checked"
    assert await agreed_fences(cluster) == {"lock": 9}


async def agreed_fences(cluster: Cluster) -> dict[str, int] | None:
    await asyncio.sleep(0.1)
    found = fences_on_disk(cluster)
    assert found[0] == found[1] == found[2]
    return found[0]


async def test_fence_is_checked_before_the_condition() -> None:
    cluster = await with_granted_fences()
    await cluster.put(0, KEY, b"mine", fence=CURRENT)
    create = Condition(ConditionKind.IF_ABSENT)
    assert is_fenced_off(await cluster.put(1, KEY, b"late", fence=STALE, condition=create))
    failed = await cluster.put(1, KEY, b"late", fence=CURRENT, condition=create)
    assert isinstance(failed, Conflict)
    assert failed.fence is None
    assert failed.version is not None


OVERWRITES: dict[str, tuple[bytes | None, Level]] = {
    "a strong write": (b"other", Level.STRONG),
    "a strong deletion": (None, Level.STRONG),
    "a weak write": (b"other", Level.WEAK),
    "a weak deletion": (None, Level.WEAK),
    "an eventual write": (b"other", Level.EVENTUAL),
}


@pytest.mark.parametrize("overwrite", OVERWRITES)
@pytest.mark.parametrize("down", [None, 0, 1, 2])
async def test_fence_survives_any_unfenced_overwrite(overwrite: str, down: int | None) -> None:
    """This holds even if the newest record is on the replica that missed the fenced write."""
    value, level = OVERWRITES[overwrite]
    cluster = await with_granted_fences()
    if down is not None:
        cluster.network.cut_off(down)
    via = next(node_id for node_id in range(3) if node_id != down)
    assert isinstance(await cluster.put(via, KEY, b"mine", fence=CURRENT), WriteOk)
    if down is not None:
        cluster.network.rejoin(down)
    for writer in (down or 0, via):
        outcome = await cluster.put(writer, KEY, value, level=level)
        assert isinstance(outcome, WriteOk)
        for node_id in range(3):
            assert is_fenced_off(await cluster.put(node_id, KEY, b"late", fence=STALE)), (writer, node_id)


async def test_fence_survives_a_cluster_restart() -> None:
    cluster = await with_granted_fences()
    await cluster.put(0, KEY, b"mine", fence=CURRENT)
    await cluster.put(0, KEY, None)
    await cluster.restart_all()
    assert is_fenced_off(await cluster.put(2, KEY, b"late", fence=STALE))


async def test_fence_survives_the_expiry_of_the_value() -> None:
    cluster = await with_granted_fences()
    await cluster.put(0, KEY, b"mine", fence=CURRENT, ttl_ms=500)
    await asyncio.sleep(1)
    assert is_fenced_off(await cluster.put(2, KEY, b"late", fence=STALE))
    read = await cluster.get(1, KEY)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert (read.record.value, read.record.fences) == (None, {"lock": 7})


@pytest.mark.usefixtures("slow_background_checks")
async def test_fenced_tombstone_is_not_purged_and_does_not_block_gc() -> None:
    cluster = await with_granted_fences(anti_entropy=True)
    await cluster.put(0, KEY, b"mine", fence=CURRENT, needed=3)
    await cluster.put(0, KEY, None, needed=3)
    neighbour = next(
        b"n%d" % number
        for number in range(1000)
        if cluster.nodes[0].trees.partition_of(b"n%d" % number) == cluster.nodes[0].trees.partition_of(KEY)
    )
    await cluster.put(0, neighbour, b"x", needed=3)
    await cluster.put(0, neighbour, None, needed=3)
    await asyncio.sleep(PURGE_WAIT_S)
    assert records_on_disk(cluster, neighbour) == [None] * 3
    assert all(record is not None and record.fences == {"lock": 7} for record in records_on_disk(cluster))
    assert is_fenced_off(await cluster.put(2, KEY, b"late", fence=STALE))
    await until(lambda: not any(node.tombstone_gc.blocked_by for node in cluster.nodes))
    partition = cluster.nodes[0].trees.partition_of(KEY)
    watermarks = [node.watermarks.gc_watermarks[partition] for node in cluster.nodes]
    for _ in range(3):  # Nothing is purgeable, so GC has no reason to raise the watermark.
        await cluster.nodes[0].tombstone_gc.run_pass()
        bounds = cluster.nodes[0].trees.partition_bounds(partition)
        assert await cluster.nodes[0].engine.purgeable([bounds], watermarks[0], 0) == {}
    assert_hash_trees_match_rows(*cluster.nodes)


async def test_key_accepts_fences_of_a_limited_number_of_locks() -> None:
    cluster = await with_granted_fences()
    for number in range(FENCES_MAX + 1):
        await store_granted_fences(cluster, f"lock{number}", 5)
    for number in range(FENCES_MAX):
        assert isinstance(await cluster.put(number % 3, KEY, b"x", fence=FencingToken(f"lock{number}", 5)), WriteOk)
    over_limit = await cluster.put(0, KEY, b"too much", fence=FencingToken(f"lock{FENCES_MAX}", 5))
    assert isinstance(over_limit, Conflict)
    assert (over_limit.too_many_fences, over_limit.fence) == (True, None)
    assert isinstance(await cluster.put(0, KEY, b"known", fence=FencingToken("lock3", 5)), WriteOk)
    assert cluster.values_on_disk(KEY)[0] == b"known"


# -- Fencing tokens that were never granted ----------------------------------------------------------------------------


async def test_write_with_a_fence_that_was_never_granted_is_rejected() -> None:
    cluster = await with_granted_fences(highest=9)
    for via in range(3):
        assert await cluster.put(via, KEY, b"typo", fence=FencingToken("lock", 10)) == InvalidFence(9)
        assert await cluster.put(via, KEY, b"typo", fence=FencingToken("no such lock", 1)) == InvalidFence(0)
    assert records_on_disk(cluster) == [None] * 3
    assert isinstance(await cluster.put(1, KEY, b"mine", fence=FencingToken("lock", 9)), WriteOk)


async def test_granted_fence_is_cached() -> None:
    cluster = await with_granted_fences()
    for key in (KEY, b"other key"):  # The token is so old that each primary checks it too.
        assert isinstance(await cluster.put(0, key, b"mine", fence=CURRENT), WriteOk)
    lock_reads: list[int] = []
    cluster.network.add_rule(Delivery.DELIVERED, ReadRecord, on_match=lambda: lock_reads.append(1))
    for key in (KEY, b"other key"):
        assert isinstance(await cluster.put(0, key, b"x", fence=CURRENT), WriteOk)
    assert not lock_reads
    await store_granted_fences(cluster, "lock", 12)
    assert isinstance(await cluster.put(0, KEY, b"x", fence=FencingToken("lock", 12)), WriteOk)
    assert lock_reads


async def test_fenced_write_is_not_applied_when_the_lock_cannot_be_read() -> None:
    cluster = await with_granted_fences()
    cluster.network.add_rule(Delivery.SILENT, ReadRecord)
    outcome = await cluster.put(0, KEY, b"mine", fence=CURRENT, timeout_s=1.0)
    assert isinstance(outcome, ReplicasUnavailable)
    assert "register" in outcome.reason
    cluster.network.heal()
    for node_id in (1, 2):
        cluster.network.cut_off(node_id)
    assert isinstance(await cluster.put(0, KEY, b"mine", fence=CURRENT, timeout_s=1.0), ReplicasUnavailable)
    await asyncio.sleep(2)
    assert records_on_disk(cluster) == [None] * 3


async def test_cache_of_granted_fences_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.cluster.coordination.fencing.granted_fences.CACHED_FENCES_MAX", 2)
    read_keys: list[bytes] = []

    async def read(request: ReadRequest) -> ReadOutcome:
        read_keys.append(request.key)
        record = Record(1, 1, False, encode(LockState(5, recent=(5,))))
        return ReadOk(record, 2, ("n0", "n1"))

    granted = GrantedFences((await form_cluster()).nodes[0].services, read)
    for lock in ("a", "b", "a", "c", "b", "a"):
        assert await granted.check(FencingToken(lock, 5), 1.0) is None
    assert read_keys == [lock_key(lock) for lock in ("a", "b", "c", "a")]


async def test_number_between_two_granted_fences_is_invalid() -> None:
    cluster = await form_cluster()
    state = LockState(9, recent=(3, 7, 9))
    await cluster.put(0, lock_key("lock"), encode(state), needed=3)
    for number in (1, 4, 8, 10):
        assert await cluster.put(0, KEY, b"typo", fence=FencingToken("lock", number)) == InvalidFence(9)
    for number in (3, 7, 9):
        assert isinstance(await cluster.put(0, KEY, b"x", fence=FencingToken("lock", number)), WriteOk)


# -- Anti-entropy ------------------------------------------------------------------------------------------------------


async def accept_on(cluster: Cluster, record: Record, node_ids: list[int]) -> None:
    for node_id in node_ids:
        await cluster.send(node_id, Accept(KEY, record, NONE))


async def store_unequal_fences(cluster: Cluster, *, weak: bool = True, value: bytes | None = b"new") -> None:
    """Store one record under the same ballot on all replicas, with different fencing tokens on each."""
    next_ballot = cluster.nodes[0].ballots.next_ballot
    for node_id, tokens in enumerate(({"lock": 7}, {"other": 3}, {"lock": 5, "other": 1})):
        await accept_on(cluster, Record(ballot := next_ballot(), ballot, False, b"old", fences=tokens), [node_id])
    await accept_on(cluster, Record(ballot := next_ballot(), ballot, weak, value), [0, 1, 2])
    assert fences_on_disk(cluster) == [{"lock": 7}, {"other": 3}, {"lock": 5, "other": 1}]
    assert len({record.ballot for record in records_on_disk(cluster) if record is not None}) == 1
    assert_hash_trees_match_rows(*cluster.nodes)


def roots(cluster: Cluster) -> set[int]:
    partition = cluster.nodes[0].trees.partition_of(KEY)
    return {node.trees.root(partition) for node in cluster.nodes}


@pytest.mark.parametrize("weak", [False, True])
@pytest.mark.parametrize("value", [b"new", None])
async def test_anti_entropy_merges_the_fences_of_records_with_the_same_ballot(weak: bool, value: bytes | None) -> None:
    cluster = await form_cluster(anti_entropy_interval_s=INTERVAL_S)
    await store_unequal_fences(cluster, weak=weak, value=value)
    assert len(roots(cluster)) == 3
    ballot = records_on_disk(cluster)[0].ballot  # type: ignore[union-attr]
    await until(lambda: len(roots(cluster)) == 1, 30)
    assert fences_on_disk(cluster) == [{"lock": 7, "other": 3}] * 3
    assert {(record.ballot, record.weak, record.value) for record in records_on_disk(cluster) if record} == {
        (ballot, weak, value)
    }
    assert_hash_trees_match_rows(*cluster.nodes)
    differed = [node.anti_entropy.stats.totals.keys_differed for node in cluster.nodes]
    await asyncio.sleep(5 * INTERVAL_S)
    assert [node.anti_entropy.stats.totals.keys_differed for node in cluster.nodes] == differed


async def test_anti_entropy_merges_fences_despite_a_higher_promise() -> None:
    """The fencing tokens arrive under a ballot that is already accepted, so no promise blocks them."""
    cluster = await form_cluster(anti_entropy_interval_s=INTERVAL_S)
    await store_unequal_fences(cluster)
    for node_id in range(3):
        await cluster.send(node_id, Prepare(KEY, cluster.nodes[node_id].ballots.next_ballot()))
    await until(lambda: len(roots(cluster)) == 1, 30)
    assert fences_on_disk(cluster) == [{"lock": 7, "other": 3}] * 3


async def test_anti_entropy_merges_the_fences_of_older_and_newer_records() -> None:
    cluster = await form_cluster(anti_entropy_interval_s=INTERVAL_S)
    next_ballot = cluster.nodes[0].ballots.next_ballot
    await accept_on(cluster, Record(ballot := next_ballot(), ballot, False, b"old", fences={"lock": 7}), [0, 1])
    await accept_on(cluster, Record(ballot := next_ballot(), ballot, False, b"new", fences={"other": 3}), [2])
    await until(lambda: len(roots(cluster)) == 1, 30)
    assert cluster.values_on_disk(KEY) == [b"new"] * 3
    assert fences_on_disk(cluster) == [{"lock": 7, "other": 3}] * 3


async def test_anti_entropy_sends_a_fenced_tombstone_below_the_gc_watermark() -> None:
    cluster = await form_cluster(anti_entropy_interval_s=INTERVAL_S)
    ballot = cluster.nodes[0].ballots.next_ballot()
    await accept_on(cluster, Record(ballot, ballot, False, None, fences={"lock": 7}), [0, 1])
    watermark = cluster.nodes[0].ballots.next_ballot()
    for node in cluster.nodes:
        node.replica.partitions.raise_watermark(node.trees.partition_of(KEY), watermark)
    await until(lambda: fences_on_disk(cluster) == [{"lock": 7}] * 3, 60)
    await until(lambda: len(roots(cluster)) == 1, 30)


# -- Recovery ----------------------------------------------------------------------------------------------------------


async def miss_fenced_write(cluster: Cluster, node_id: int) -> None:
    """Make a replica miss a fenced write, and then store a newer weak write on all replicas."""
    cluster.network.cut_off(node_id)
    via = (node_id + 1) % 3
    assert isinstance(await cluster.put(via, KEY, b"mine", fence=CURRENT), WriteOk)
    cluster.network.rejoin(node_id)
    highest = max(node.ballots.highest for node in cluster.nodes)
    ballot = cluster.nodes[via].ballots.next_ballot(highest)
    await accept_on(cluster, Record(ballot, ballot, True, b"weak"), [0, 1, 2])
    assert [tokens is None for tokens in fences_on_disk(cluster)] == [number == node_id for number in range(3)]
    for coordinator in range(3):  # Only replies report a node's commits, and the primary replies to forwarded writes.
        assert isinstance(await cluster.put(coordinator, b"another key", b"heard by all", needed=3), WriteOk)


@pytest.mark.parametrize("missed", quick_first(1, [0, 1, 2]))
@pytest.mark.parametrize("loses_state", [0, 1, 2])
@pytest.mark.parametrize("is_older", [False, True])
async def test_recovery_loses_no_fence(missed: int, loses_state: int, is_older: bool) -> None:
    """The two intact replicas hold the same ballot, and possibly only one of them has the fencing token."""
    cluster = await with_granted_fences()
    directory = None
    if is_older:
        directory = copy_directory(cluster.nodes[loses_state])
    await miss_fenced_write(cluster, missed)
    await cluster.kill(loses_state)
    node = await cluster.start_node(loses_state, directory)
    await until(lambda: node.health.flags & HealthFlag.RECOVERING)
    await wait_until_recovered(node)
    if missed != loses_state:
        other = 3 - missed - loses_state
        await cluster.kill(other)  # This is the last replica that received the fenced write.
    assert is_fenced_off(await cluster.put(loses_state, KEY, b"late", fence=STALE))
    assert fences_on_disk(cluster)[loses_state] == {"lock": 7}


async def test_recovery_keeps_a_fence_that_only_the_old_data_directory_has() -> None:
    cluster = await with_granted_fences(anti_entropy=True)
    await cluster.put(0, KEY, b"old", needed=3)
    record = records_on_disk(cluster)[0]
    assert record is not None
    await accept_on(cluster, record.with_fences({"lock": 7}), [2])
    directory = copy_directory(cluster.nodes[2])
    await cluster.put(0, b"another key", b"x", needed=3)
    await cluster.kill(2)
    await wait_until_recovered(await cluster.start_node(2, directory))
    await until(lambda: fences_on_disk(cluster) == [{"lock": 7}] * 3, 30)
    assert_hash_trees_match_rows(*cluster.nodes)


@pytest.mark.parametrize("corrupt", [0, 1, 2])
async def test_corrupt_record_is_restored_with_the_fences_of_both_peers(corrupt: int) -> None:
    cluster = await form_cluster()
    await store_unequal_fences(cluster)
    node = cluster.nodes[corrupt]
    row = node.engine.directory.number_of(KEY)
    node.engine.corrupt_row(KEY, "its checksum is wrong")
    await node.state_loss.quarantine.handle_corrupt_rows([CorruptRow(row, KEY, "its checksum is wrong")])
    await until(lambda: KEY not in node.replica.states.corrupt and KEY in node.engine.directory.states)
    fences_of_peers = ({"lock": 5, "other": 3}, {"lock": 7, "other": 1}, {"lock": 7, "other": 3})
    assert fences_on_disk(cluster)[corrupt] == fences_of_peers[corrupt]
    await asyncio.sleep(1)  # The leaf sum is recomputed meanwhile.
    assert_hash_trees_match_rows(*cluster.nodes)


# -- Hash trees --------------------------------------------------------------------------------------------------------


async def test_rebuilt_leaf_sum_includes_the_fences() -> None:
    cluster = await form_cluster()
    await store_unequal_fences(cluster)
    node = cluster.nodes[0]
    leaf = node.trees.leaf_of(KEY)
    node.commits.repair_leaf(*node.trees.set_sum(leaf, 4711))
    await node.replica.restorer.leaves.correct(range(leaf, leaf + 1))
    assert_hash_trees_match_rows(*cluster.nodes)
    sums = {leaf: total for leaf, total in node.engine.directory.leaves.items() if total}
    assert await node.trees.rebuild(node.engine) == sums


# -- Internal keys -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("level", list(Level))
async def test_listing_omits_internal_keys_unless_the_prefix_selects_them(level: Level) -> None:
    cluster = await with_granted_fences()
    await store_granted_fences(cluster, "\U0010ffff", 3)
    assert lock_key("\U0010ffff") < AFTER_INTERNAL_KEYS < b"\x01"
    for key in (b"\x01", KEY, b"\xf4\x8f"):
        await cluster.put(0, key, b"x", needed=3)
    for via in range(3):
        page = await cluster.page(via, b"", level=level)
        assert isinstance(page, ListOk)
        assert [entry.key for entry in page.entries] == [b"\x01", KEY, b"\xf4\x8f"]
        internal = await cluster.page(via, b"\0lock/", level=level)
        assert isinstance(internal, ListOk)
        assert [entry.key for entry in internal.entries] == [lock_key("lock"), lock_key("\U0010ffff")]


async def test_internal_keys_are_listed_in_pages() -> None:
    cluster = await form_cluster()
    names = [f"name{number:03}" for number in range(25)]
    for name in names:
        await store_granted_fences(cluster, name, 1)
    found: list[bytes] = []
    after: bytes | None = None
    while True:
        request = ListRequest(b"\0lock/", after, 10, True, Level.STRONG, 2, 5.0)
        page = await cluster.nodes[1].lister.page(request)
        assert isinstance(page, ListOk)
        found += [entry.key for entry in page.entries]
        after = page.next_after
        if after is None:
            break
    assert found == [lock_key(name) for name in names]


async def test_ungranted_fence_below_the_current_fence_is_a_conflict() -> None:
    cluster = await form_cluster()
    granted = await LockClient(cluster, "holder").acquire(0, "lock")
    assert isinstance(granted, LockGranted)
    majority = cluster.topology.majority

    def write(number: int) -> WriteRequest:
        return WriteRequest(b"key", b"v", "", Level.STRONG, majority, 5.0, fence=FencingToken("lock", number))

    assert isinstance(
        await commands.submit(cluster.nodes[1], write(granted.fence - 1)), InvalidFence
    )  # The key has no fence yet.
    written = await commands.submit(cluster.nodes[1], write(granted.fence))
    assert isinstance(written, WriteOk)
    for node_id in range(3):
        refused = await commands.submit(cluster.nodes[node_id], write(granted.fence - 1))
        assert isinstance(refused, Conflict)
        assert (refused.fence, refused.version) == (granted.fence, written.version)
    assert isinstance(await commands.submit(cluster.nodes[1], write(granted.fence + 1)), InvalidFence)
