"""Tests clients that compete to compare-and-set one key. Every client succeeds in turn, and no update is lost."""

import asyncio
from dataclasses import dataclass, field

import pytest

from kvstore.cluster.coordination.writing.cas_queue import CONFLICT_DELAY_S_MAX, GRACE_PERIOD_S
from kvstore.cluster.model.requests import Condition, ConditionKind, Conflict, ReadOk, WriteOk
from tests.support.in_process_cluster import DEADLINE_SLACK_S, Cluster, form_cluster

CLIENTS = 16


@dataclass
class CasClient:
    """A client that repeatedly increments the number in a key with compare-and-set."""

    cluster: Cluster
    key: bytes
    via: int
    """The id of the node that receives the client's requests."""
    latency_s: float
    """The delay before each request."""
    sends_ticket: bool = True
    """True if the client sends its queue ticket with each retry."""
    waits_s: list[float] = field(default_factory=list)
    """The duration of each increment, including its retries."""

    async def read(self) -> tuple[int, int]:
        await asyncio.sleep(self.latency_s)
        found = await self.cluster.get(self.via, self.key)
        assert isinstance(found, ReadOk)
        assert found.record is not None
        assert found.record.value is not None
        return int(found.record.value), found.record.version

    async def count(self, until_s: float) -> None:
        now_s = asyncio.get_running_loop().time
        while (began_s := now_s()) < until_s:
            queue_ticket = 0
            while not isinstance(outcome := await self.try_once(queue_ticket), WriteOk):
                assert isinstance(outcome, Conflict)
                queue_ticket = outcome.queue_ticket if self.sends_ticket else 0
            self.waits_s.append(now_s() - began_s)

    async def try_once(self, queue_ticket: int = 0) -> object:
        number, version = await self.read()
        await asyncio.sleep(self.latency_s)
        condition = Condition(ConditionKind.IF_VERSION, version)
        return await self.cluster.put(
            self.via, self.key, b"%d" % (number + 1), condition=condition, queue_ticket=queue_ticket
        )


async def run_clients(seconds: float, *, sends_ticket: bool = True) -> list[CasClient]:
    """Run clients with different latencies against three nodes, and check that no increment is lost."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"0")
    clients = [CasClient(cluster, key, via % 3, 0.001 + 0.01 * (via % 4), sends_ticket) for via in range(CLIENTS)]
    until_s = asyncio.get_running_loop().time() + seconds
    await asyncio.gather(*(client.count(until_s) for client in clients))
    assert (await clients[0].read())[0] == sum(len(client.waits_s) for client in clients)
    return clients


async def test_competing_clients_win_about_equally_often() -> None:
    clients = await run_clients(6)
    wins = [len(client.waits_s) for client in clients]
    waits_s = sorted(wait_s for client in clients for wait_s in client.waits_s)
    assert max(wins) < 2 * min(wins), wins
    assert waits_s[-1] < 10 * waits_s[len(waits_s) // 2]


@pytest.mark.extended
async def test_client_that_sends_no_queue_ticket_also_wins() -> None:
    assert min(len(client.waits_s) for client in await run_clients(1, sends_ticket=False)) > 0


async def after_two_conflicts() -> tuple[CasClient, int, Conflict]:
    """Return a client that has just lost twice, the stale version that it used, and the second conflict."""
    cluster = await form_cluster()
    client = CasClient(cluster, cluster.key_with_primary(0), 0, 0.001)
    first = await cluster.put(0, client.key, b"0")
    assert isinstance(first, WriteOk)
    stale = Condition(ConditionKind.IF_VERSION, first.version)
    await cluster.put(0, client.key, b"1")
    outcome = await cluster.put(0, client.key, b"mine", condition=stale)
    assert isinstance(outcome, Conflict)
    assert outcome.queue_ticket
    again = await cluster.put(0, client.key, b"mine", condition=stale, queue_ticket=outcome.queue_ticket)
    assert isinstance(again, Conflict)
    return client, first.version, again


async def test_conflict_is_reported_at_once_when_no_other_client_waits() -> None:
    began_s = asyncio.get_running_loop().time()
    _, _, conflict = await after_two_conflicts()
    assert conflict.queue_ticket
    assert asyncio.get_running_loop().time() - began_s < GRACE_PERIOD_S


async def test_client_that_does_not_retry_blocks_others_only_for_the_grace_period() -> None:
    client, _, _ = await after_two_conflicts()
    began_s = asyncio.get_running_loop().time()
    assert isinstance(await client.try_once(), WriteOk)
    assert GRACE_PERIOD_S / 2 < asyncio.get_running_loop().time() - began_s < GRACE_PERIOD_S + 2 * DEADLINE_SLACK_S
    began_s = asyncio.get_running_loop().time()
    assert isinstance(await client.try_once(), WriteOk)
    assert asyncio.get_running_loop().time() - began_s < GRACE_PERIOD_S / 2, "the grace period must be over"


async def test_unconditional_write_bypasses_the_queue() -> None:
    client, _, _ = await after_two_conflicts()
    began_s = asyncio.get_running_loop().time()
    assert isinstance(await client.cluster.put(1, client.key, b"5"), WriteOk)
    assert asyncio.get_running_loop().time() - began_s < GRACE_PERIOD_S / 2


@pytest.mark.parametrize("timeout_s", [0.3, 5.0])
async def test_delay_of_a_conflict_is_limited(timeout_s: float) -> None:
    """Many clients are ahead in the queue, and each lets its grace period pass without a retry."""
    client, version, _ = await after_two_conflicts()
    stale = Condition(ConditionKind.IF_VERSION, version)

    async def time_conflict() -> float:
        began_s = asyncio.get_running_loop().time()
        await client.cluster.put(0, client.key, b"mine", condition=stale, timeout_s=timeout_s)
        return asyncio.get_running_loop().time() - began_s

    waits_s = await asyncio.gather(*(time_conflict() for _ in range(CLIENTS)))
    assert max(waits_s) < min(CONFLICT_DELAY_S_MAX, timeout_s) + DEADLINE_SLACK_S
