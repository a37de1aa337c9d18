"""Tests in virtual time that the entries and values of a history are removed, and that an abort leaves none."""

import asyncio

import pytest

from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import HISTORY_PREFIX, VALUE_PREFIX, History
from kvstore.cluster.model.intents import CommitOrAbort
from kvstore.cluster.model.locks.register import MayBeChanged
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.requests import ListRequest, WriteOk
from tests.integration.cluster.transactions.test_transaction_rounds import hold_back
from tests.support import commands
from tests.support.in_process_cluster import Cluster, Node, form_cluster, until
from tests.support.write_requests import WriteRequest

KEY = b"config/key"


async def with_policy(policy: Policy) -> Cluster:
    cluster = await form_cluster()
    await cluster.nodes[0].policies.change(b"config/", policy, 5.0)
    assert await cluster.nodes[0].policies.announce(5.0) == ()
    return cluster


async def write(cluster: Cluster, letter: bytes | None, node_id: int = 0) -> None:
    node = cluster.nodes[node_id]
    request = WriteRequest(KEY, letter and letter * 1_000, "", Level.STRONG, 2, 5.0)
    assert isinstance(await node.pipeline.run(commands.command_of(request)), WriteOk)


async def stored(cluster: Cluster, prefix: bytes = VALUE_PREFIX) -> list[bytes]:
    """Return the first byte of each stored value."""
    page = await cluster.nodes[1].lister.page(ListRequest(prefix, None, 100, True, Level.STRONG, 2, 5.0))
    return [row.value[:1] for row in page.entries]


async def test_values_are_deleted_with_their_entries() -> None:
    cluster = await with_policy(Policy(keep_versions=2))
    for letter in (b"a", b"b", b"c"):
        await write(cluster, letter)
    assert await stored(cluster) == [b"b", b"c"]
    assert await cluster.nodes[2].history.erase(KEY, 5.0) == 2
    assert await stored(cluster) == []


async def test_read_that_an_erasure_overtakes_has_no_gaps(monkeypatch: pytest.MonkeyPatch) -> None:
    """An erasure takes large values away from a read, but not the deletions, which are in the head."""
    cluster = await with_policy(Policy(keep_versions=10))
    for letter in (b"a", None, b"b", None):
        await write(cluster, letter)
    history = cluster.nodes[0].history
    value_of = history._value_of

    async def erase_first(*arguments):
        await cluster.nodes[1].history.erase(KEY, 5.0)
        return await value_of(*arguments)

    monkeypatch.setattr(history, "_value_of", erase_first)
    entries, _ = await history.entries(KEY, 0, None, 10, 5.0)
    assert [entry.size for entry in entries] == [None]


async def test_entry_is_kept_for_its_time_after_it_was_replaced() -> None:
    cluster = await with_policy(Policy(keep_versions=10, keep_for_ms=2_000))

    async def stored_after(seconds: float) -> list[bytes]:
        await asyncio.sleep(seconds)  # The clock is virtual.
        await cluster.nodes[0].history.cleaner.sweep()
        return await stored(cluster)

    await write(cluster, b"a")
    await write(cluster, b"b")
    assert await stored_after(3) == [b"b"]
    await write(cluster, None)
    assert await stored_after(1) == [b"b"]
    assert await stored_after(2) == await stored(cluster, HISTORY_PREFIX) == []


async def test_write_that_is_abandoned_before_its_commit_leaves_no_entry() -> None:
    cluster = await with_policy(Policy(keep_versions=1))
    await write(cluster, b"a")
    held = hold_back(cluster, CommitOrAbort)
    writing = asyncio.ensure_future(write(cluster, b"b"))
    await until(lambda: held)
    writing.cancel()
    del cluster.nodes[0].coordinator.submit
    entries, _ = await cluster.nodes[1].history.entries(KEY, 0, None, 10, 5.0)
    assert [entry.value[:1] for entry in entries] == await stored(cluster) == [b"a"]


async def test_old_entries_are_deleted_in_the_background_after_the_limit_is_lowered() -> None:
    cluster = await with_policy(Policy(keep_versions=1_000))
    for _ in range(60):
        await write(cluster, b"a")
    await cluster.nodes[1].policies.change(b"config/", Policy(keep_versions=2), 5.0)
    assert await cluster.nodes[1].policies.announce(5.0) == ()
    await write(cluster, b"b")
    assert len(await stored(cluster)) > 60
    await asyncio.sleep(10)  # The clock is virtual.
    assert await stored(cluster) == [b"a", b"b"]


async def test_head_stays_short_because_old_entries_move_to_pages() -> None:
    cluster = await with_policy(Policy(keep_versions=1_000))
    for _ in range(30):
        await write(cluster, b"a")
    (head,) = (
        await cluster.nodes[1].lister.page(ListRequest(HISTORY_PREFIX, None, 9, True, Level.STRONG, 2, 5.0))
    ).entries
    assert len(History.decode(KEY, head.value).entries) == 13
    assert len((await cluster.nodes[2].history.entries(KEY, 0, None, 100, 5.0))[0]) == 30


@pytest.mark.parametrize("method", ["erase", "erase_prefix"])
async def test_erasure_that_loses_its_quorum_halfway_has_an_unknown_outcome(method: str) -> None:
    cluster = await with_policy(Policy(keep_versions=5))
    await write(cluster, b"secret")
    await write(cluster, b"a")
    node = cluster.nodes[0]
    coordinator_write = node.coordinator.write

    async def write_and_lose_quorum(request):
        outcome = await coordinator_write(request)
        cluster.network.cut_off(1)
        cluster.network.cut_off(2)
        return outcome

    node.coordinator.write = write_and_lose_quorum
    with pytest.raises(MayBeChanged):
        await (node.history.erase(KEY, 5.0) if method == "erase" else node.history.erase_prefix(b"config/", b"", 5.0))


@pytest.fixture
async def missed_change(monkeypatch: pytest.MonkeyPatch) -> tuple[Cluster, Node]:
    """Return a cluster with three entries, and a node that has just started with an outdated limit of one entry."""
    cluster = await with_policy(Policy(keep_versions=1))
    directory = await cluster.kill(2)
    await cluster.nodes[0].policies.change(b"config/", Policy(keep_versions=10), 5.0)
    assert await cluster.nodes[0].policies.announce(5.0) == ("n2",)
    for letter in (b"a", b"b", b"c"):
        await write(cluster, letter)
    monkeypatch.setattr(Policies, "run", lambda _: asyncio.Event().wait())  # The background read comes too late.
    node = await cluster.start_node(2, directory)
    await until(lambda: not node.health.flags)
    assert node.policies.table.policy_of(KEY).keep_versions == 1
    return cluster, node


async def test_node_that_missed_a_policy_change_reads_all_entries(missed_change: tuple[Cluster, Node]) -> None:
    entries, _ = await missed_change[1].history.entries(KEY, 0, None, 10, 5.0)
    assert [entry.value[:1] for entry in entries] == [b"c", b"b", b"a"]


async def test_node_that_missed_a_policy_change_lists_all_changes(missed_change: tuple[Cluster, Node]) -> None:
    changes, *_ = await missed_change[1].history.changes(b"config/", 0, b"", 5.0)
    assert len(changes) == 3


async def test_node_that_missed_a_policy_change_counts_all_erased_entries(missed_change: tuple[Cluster, Node]) -> None:
    assert await missed_change[1].history.erase(KEY, 5.0) == 3


async def test_sweep_of_a_node_that_missed_a_policy_change_keeps_all_entries(
    missed_change: tuple[Cluster, Node],
) -> None:
    cluster, node = missed_change
    await node.history.cleaner.sweep()
    assert await stored(cluster) == [b"a", b"b", b"c"]
