"""Tests policy changes that race with running writes, and changes that some members miss."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.cluster.history.lease import PolicyLease
from kvstore.cluster.history.policies import NotInForce
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AtomicOperation, SetAction
from kvstore.cluster.model.policies import POLICIES_KEY, Policy
from kvstore.cluster.model.requests import OverQuota, PolicyViolation, ReplicasUnavailable, WriteOk
from kvstore.cluster.protocol.messages.snapshots import HoldWrites
from kvstore.cluster.transactions.outcomes import TransactionRequest
from kvstore.storage.ranges import KeyRange
from tests.simulation.clients import write_batch
from tests.simulation.test_quotas import set_policy
from tests.simulation.test_sites import Site, at_sites
from tests.support import commands
from tests.support.tiers import extended, quick_first
from tests.support.write_requests import WriteRequest


async def increment_in_transaction(site: Site, number: int) -> None:
    operations = [(key, AtomicOperation(AddAction("1"))) for key in (b"site/count", b"site/%d" % number)]
    await site.send(lambda node: commands.submit(node, TransactionRequest(operations, 2, 4.0)), number % 3)


@pytest.mark.parametrize("writes", ["contended transactions", "held transaction", "held put"])
def test_no_write_is_missing_from_the_history_once_it_is_on(writes: str) -> None:
    async def script(site: Site) -> None:
        if writes == "contended transactions":
            running = asyncio.gather(*(increment_in_transaction(site, number) for number in range(30)))
        else:
            hold = HoldWrites("listing", [KeyRange(b"site/", b"site0")], 1_000)
            await site.send(lambda node: node.services.broadcast([0], hold, 1.0))
            write = site.put("site/count", b"1") if writes == "held put" else increment_in_transaction(site, 0)
            running = asyncio.gather(write)
        await set_policy(site, keep_versions=100)
        first = int(await site.get("site/count") or 0)
        await running
        changes, *_ = await site.send(lambda node: node.history.changes(b"site/count", 0, b"", 4.0))
        assert len(changes) >= int(await site.get("site/count")) - first

    at_sites(script, delay_s=0.005)


async def change(site: Site, policy: Policy, host: int = 0, *, cut_off: int | None = None) -> Any:
    """Store a policy, cut off a member before it hears of that, and return the result of the announcement."""

    async def store_and_announce(node: Any) -> tuple[str, ...] | NotInForce:
        await node.policies.change(b"site/", policy, 2.0)
        if cut_off is not None:
            site.world.network.isolate(cut_off)
        try:
            return await node.policies.announce(2.0)
        except NotInForce as error:
            return error

    return await site.send(store_and_announce, host)


async def write(site: Site, kind: str, key: str, host: int) -> Any:
    if kind == "put":
        return await site.put(key, b"large", host=host)
    if kind == "batch":
        request = WriteRequest(key.encode(), b"large", "", Level.STRONG, 2, 4.0)
        return (await site.send(lambda node: write_batch(node, [request]), host))[0]
    transaction = TransactionRequest([(key.encode(), AtomicOperation(SetAction(b"large")))], 2, 4.0)
    return await site.send(lambda node: commands.submit(node, transaction), host)


def write_at_returning_member(kind: str, policy: Policy, refusal: type, nodes: int = 3) -> None:
    """Write at a key's primary once it has missed a change and reaches its peers again, but has not read the table."""

    async def script(site: Site) -> None:
        away = nodes - 1
        key = site.name_with_primary(away)
        await site.put(key, b"1", host=away)
        assert await change(site, policy, cut_off=away) == (f"n{away}",)
        site.world.network.heal_all()
        transport = site.world.machines[away].process.node.transport
        await site.world.wait_until(lambda: transport.is_alive(0), 5.0, "the member is back", poll_s=0.001)
        assert isinstance(await write(site, kind, key, away), refusal)
        assert await site.get(key) == b"1"

    at_sites(script, nodes=nodes)


@pytest.mark.parametrize("kind", quick_first(1, ["put", "batch", "transaction"]))
@pytest.mark.parametrize(
    ("policy", "refusal", "nodes"),
    [(Policy(value_bytes_max=1), PolicyViolation, 3), extended(Policy(bytes_max=1), OverQuota, 5)],
)
def test_returning_member_follows_the_change_that_it_missed(
    kind: str, policy: Policy, refusal: type, nodes: int
) -> None:
    write_at_returning_member(kind, policy, refusal, nodes)


def test_write_without_a_lease_is_caught() -> None:
    with patch.object(PolicyLease, "is_held", lambda _: True), pytest.raises(Exception, match="WriteOk"):
        write_at_returning_member("put", Policy(value_bytes_max=1), PolicyViolation)


def test_member_that_was_just_cut_off_leaves_no_write_that_a_read_could_complete() -> None:
    async def script(site: Site) -> None:
        key = site.name_with_primary(2)
        await site.put(key, b"1", host=2)
        assert await change(site, Policy(value_bytes_max=1), cut_off=2) == ("n2",)
        assert isinstance(await site.put(key, b"large", host=2), ReplicasUnavailable)
        assert site.world.stored_record(2, key.encode()).value == b"1"

    at_sites(script)


def test_change_is_not_in_force_while_the_absent_members_are_a_majority_of_some_replicas() -> None:
    async def script(site: Site) -> None:
        topology = site.world.topology
        table_replicas = set(topology.replicas_of(POLICIES_KEY))
        away = next(ids[:2] for ids in topology.replica_ids if len(table_replicas & set(ids[:2])) < 2)
        for host in away:
            site.world.machines[host].kill("the machine fails")
        await asyncio.sleep(2.0)
        host = min(topology.by_node_id.keys() - set(away))
        assert "every partition" in site.world.machines[host].process.node.policies.why_needed(topology.names(away))
        assert isinstance(await change(site, Policy(keep_versions=5), host), NotInForce)
        for host in away:
            site.world.machines[host].start()

    at_sites(script, nodes=5)


@pytest.mark.extended
def test_strong_writes_go_on_after_a_restart_while_the_replicas_of_the_table_are_down() -> None:
    async def script(site: Site) -> None:
        topology, machines = site.world.topology, site.world.machines
        await set_policy(site, value_bytes_max=1)
        away = set(topology.replicas_of(POLICIES_KEY)[:2])
        host = min(topology.by_node_id.keys() - away)
        for each in (*away, host):
            machines[each].kill("the machine fails")
        machines[host].start()
        await asyncio.sleep(10.0)
        keys = (f"site/{number}" for number in range(100))
        key = next(key for key in keys if len(away & set(topology.replicas_of(key.encode()))) < 2)
        assert isinstance(await site.put(key, b"1", host=host), WriteOk)
        assert isinstance(await site.put(key, b"large", host=host), PolicyViolation)
        for each in away:
            machines[each].start()

    at_sites(script, nodes=5)


def test_change_succeeds_although_the_primary_of_the_table_has_just_been_cut_off() -> None:
    async def script(site: Site) -> None:
        primary, host, _ = site.world.preference_list(POLICIES_KEY)
        site.world.network.isolate(primary)
        assert await change(site, Policy(keep_versions=5), host) == (f"n{primary}",)

    at_sites(script)
