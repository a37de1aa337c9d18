"""Tests that five members confirm the token table while its replicas are down, and never an outdated one."""

import asyncio
import json
from itertools import combinations

import pytest
from msgspec.structs import replace

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.topology import ChangePhase, MembershipChange, initial_topology
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged
from kvstore.cluster.monitors.agreed_time import AGREED_TIME, RELEASE_MARK
from kvstore.cluster.protocol.messages.tokens import FetchTokens, StoreTokens
from kvstore.cluster.tokens.copies import SAVED_TOKENS
from kvstore.cluster.tokens.lease import TokenLease
from kvstore.cluster.tokens.register import TokenRegister
from tests.support.in_process_cluster import Cluster, Delivery, Node, form_cluster, until
from tests.support.tiers import quick_first
from tests.support.virtual_time import VirtualClock


class Members:
    """Five members, of which a, b and c are the table's replicas."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.network = cluster.network
        self.a, self.b, self.c = replicas = cluster.topology.replicas_of(TOKENS_KEY)
        self.d, self.e = sorted({*range(5)} - {*replicas})

    def register(self, via: int) -> TokenRegister:
        node = self.cluster.nodes[via]
        return TokenRegister(node.locks.registers.of(TOKENS_KEY), node.token_copies, node.clock.monotonic_s)

    async def write(self, via: int, table: bytes) -> None:
        await self.register(via).change(lambda *_: table, 2.0)

    async def write_unannounced(self, via: int, table: bytes) -> None:
        """Change the table as a coordinator does that then dies."""
        await self.cluster.nodes[via].locks.registers.of(TOKENS_KEY).change(lambda *_: table, 2.0)

    async def tables(self, *node_ids: int) -> list[bytes | None]:
        copies = await asyncio.gather(*(self.cluster.nodes[node_id].token_copies.current() for node_id in node_ids))
        return [copy and copy.table for copy in copies]

    def separate(self, *node_ids: int) -> None:
        """Heal the network, and then drop all messages between these members and the others."""
        self.network.heal()
        for inside in node_ids:
            for outside in {*range(5)} - {*node_ids}:
                self.network.add_rule(Delivery.UNSENT, source=inside, target=outside)
                self.network.add_rule(Delivery.UNSENT, source=outside, target=inside)

    async def restart(self, node_id: int, *, with_new_disk: bool = False) -> Node:
        directory = await self.cluster.kill(node_id)
        node = await self.cluster.start_node(node_id, None if with_new_disk else directory)
        node.tasks.spawn(node.token_copies.run(), "keep a copy of the tokens")
        return node


async def five_members() -> Members:
    members = Members(await form_cluster(5))
    for node in members.cluster.nodes:
        node.tasks.spawn(node.token_copies.run(), "keep a copy of the tokens")
    await until(lambda: all(node.token_copies.lease.report() for node in members.cluster.nodes))
    await members.write(0, b"old")
    return members


@pytest.mark.parametrize("stopped", quick_first(3, combinations(range(5), 2)), ids=str)
async def test_any_three_members_confirm_a_change_that_was_just_acknowledged(stopped: tuple[int, int]) -> None:
    members = await five_members()
    running = sorted({*range(5)} - {*stopped})
    for node_id in running[1:]:
        members.network.add_rule(Delivery.LOST, StoreTokens, target=node_id)
    await members.write(stopped[0], b"new")
    for node_id in stopped:
        await members.cluster.kill(node_id)
    await asyncio.sleep(0.5)
    assert await members.tables(*running) == [b"new"] * 3


async def test_member_that_cannot_fetch_a_newer_table_confirms_none() -> None:
    m = await five_members()
    m.separate(m.d, m.e)
    await m.write(m.a, b"new")
    m.separate(m.a, m.b)
    m.network.add_rule(Delivery.LOST, FetchTokens)
    assert await m.tables(m.c, m.d, m.e) == [b"new", None, None]


async def test_replicas_that_stop_replying_do_not_delay_the_confirmation() -> None:
    m = await five_members()
    for node_id in m.a, m.b:
        m.network.add_rule(Delivery.SILENT, target=node_id)
    assert await asyncio.wait_for(m.tables(m.c, m.d, m.e), 0.5) == [b"old"] * 3


async def test_table_is_confirmed_over_slow_links() -> None:
    m = await five_members()
    m.network.add_rule(Delivery.DELIVERED, reply_delay_s=1.6)
    await asyncio.sleep(5)
    assert await m.tables(*range(5)) == [b"old"] * 5
    assert all(node.policies.lease.is_held() for node in m.cluster.nodes)


@pytest.mark.parametrize("via", range(5))
async def test_announced_copy_has_the_version_of_the_key(via: int) -> None:
    m = await five_members()
    await m.write(via, b"new")
    node = m.cluster.nodes[via]
    announced = node.token_copies.lease.copy
    assert announced.version == (await node.locks.registers.keys.read(TOKENS_KEY, 2.0)).version


async def test_restarted_member_grants_leases_with_its_saved_copy() -> None:
    m = await five_members()
    await m.cluster.kill(m.a)
    await m.cluster.kill(m.b)
    node = await m.restart(m.d)
    await asyncio.sleep(1)
    assert not node.health.flags
    assert await m.tables(m.c, m.d, m.e) == [b"old"] * 3


async def test_member_with_a_new_disk_fetches_the_table_but_grants_no_lease() -> None:
    m = await five_members()
    await m.cluster.kill(m.b)
    await m.restart(m.a, with_new_disk=True)
    await asyncio.sleep(1)
    assert await m.tables(m.a, m.c, m.d, m.e) == [b"old"] * 4
    await m.cluster.kill(m.c)
    assert await m.tables(m.a, m.d, m.e) == [None] * 3


async def test_member_that_has_lost_state_grants_no_lease_until_it_has_read_the_table() -> None:
    m = await five_members()
    node = m.cluster.nodes[m.d]
    node.state_loss.report_loss("a test")
    node.health.clear_flag(HealthFlag.RECOVERING)
    assert node.token_copies.lease.report() is None
    await until(node.token_copies.lease.report)


async def test_change_is_refused_without_a_majority_of_the_replicas_or_of_the_members() -> None:
    m = await five_members()
    for stopped, via in ((m.a, m.b), m.c), ((m.c, m.d, m.e), m.a):
        for node_id in stopped:
            m.network.cut_off(node_id)
        with pytest.raises(NotChanged):
            await m.write(via, b"new")
        m.network.heal()
        await asyncio.sleep(1)
        assert await m.tables(*range(5)) == [b"old"] * 5


async def test_change_that_no_majority_has_on_disk_has_an_unknown_outcome() -> None:
    m = await five_members()
    m.separate(m.d, m.e)
    m.cluster.nodes[m.c].disk_ready.clear()
    with pytest.raises(MayBeChanged):
        await m.write(m.a, b"new")
    m.cluster.nodes[m.c].disk_ready.set()


async def test_change_of_a_dead_coordinator_is_shown_only_once_it_is_in_force() -> None:
    m = await five_members()
    m.separate(m.a, m.b)
    await m.write_unannounced(m.a, b"new")
    with pytest.raises(NotChanged):
        await m.register(m.b).read(2.0)
    m.network.heal()
    assert await m.register(m.b).read(2.0) == b"new"
    m.separate(m.a, m.b)
    await asyncio.sleep(0.5)
    assert await m.tables(m.c, m.d, m.e) == [b"new"] * 3


async def test_saved_copy_grants_no_lease_after_a_rollback_that_the_member_saw() -> None:
    m = await five_members()
    await asyncio.sleep(2)
    for node_id in m.a, m.b:
        await m.cluster.kill(node_id)
    assert None not in await m.tables(m.c, m.d, m.e)
    metadata = (await m.cluster.kill(m.d)).metadata
    generations = m.cluster.nodes[m.d].gate.generations | {m.a: 3}
    metadata["member_protocols_22"] = json.dumps(generations).encode()
    await m.cluster.start_node(m.d, m.cluster.nodes[m.d].engine.directory)
    await asyncio.sleep(2)
    assert await m.tables(m.c, m.d, m.e) == [None] * 3


async def test_saved_copy_grants_no_lease_after_a_rollback_that_no_member_saw() -> None:
    m = await five_members()
    await asyncio.sleep(2)
    for node_id in m.a, m.b:
        await m.cluster.kill(node_id)
    metadata = (await m.cluster.kill(m.d)).metadata
    metadata[AGREED_TIME] = metadata[AGREED_TIME].removesuffix(RELEASE_MARK)
    await m.cluster.start_node(m.d, m.cluster.nodes[m.d].engine.directory)
    await asyncio.sleep(2)
    await m.restart(m.d)
    await asyncio.sleep(1)
    assert await m.tables(m.c, m.d, m.e) == [None] * 3


async def test_members_store_no_copy_if_the_table_survives_any_minority() -> None:
    cluster = await form_cluster(4)
    node = cluster.nodes[0]
    await TokenRegister(node.locks.registers.of(TOKENS_KEY), node.token_copies, node.clock.monotonic_s).change(
        lambda *_: b"table", 2.0
    )
    assert (await node.token_copies.current()).table == b"table"
    await asyncio.sleep(1)
    assert not any(SAVED_TOKENS in node.engine.metadata for node in cluster.nodes)


async def test_majority_includes_the_previous_voters_until_all_members_know_of_the_switch() -> None:
    nine = initial_topology("test", {f"n{number}": ("localhost", number) for number in range(9)}, {}, 3, 1)
    change = MembershipChange(1, (), ChangePhase.SWITCHED, tuple(range(9)), nine.members, joining=(5, 6, 7, 8))
    topology = replace(nine, last_change=change)
    lease = TokenLease(0, VirtualClock(), lambda: topology, dict, lambda: True, None)
    assert not lease.is_majority({0, 1, 5, 6, 7, 8})
    assert not lease.is_majority({0, 1, 2, 3})
    assert lease.is_majority({0, 1, 2, 5, 6})
