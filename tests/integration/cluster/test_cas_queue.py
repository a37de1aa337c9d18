"""Clients that compare and set one key: each gets there, in the order in which they began, and no write is lost."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

import pytest

from kvstore.cluster.coordination.writing.cas_queue import CONFLICT_DELAY_S_MAX, GRACE_PERIOD_S
from kvstore.cluster.model.requests import Condition, ConditionKind, Conflict, ReadOk, WriteOk
from tests.support.in_process_cluster import GRACE_S, Cluster, form_cluster

COUNTERS = 16


@dataclass
class Counter:
    """Reads the number in a key and writes the next one, again and again."""

    cluster: Cluster
    key: bytes
    at: int
    """The node that it asks."""
    distance_s: float
    """Before each request."""
    is_known: bool = True
    """Whether it brings its turn along."""
    waits_s: list[float] = field(default_factory=list)
    """How long each of its writes took, from the first try on."""

    async def read(self) -> tuple[int, int]:
        await asyncio.sleep(self.distance_s)
        found = await self.cluster.get(self.at, self.key)
        assert isinstance(found, ReadOk)
        assert found.record is not None
        assert found.record.value is not None
        return int(found.record.value), found.record.version

    async def count(self, until_s: float) -> None:
        now_s = asyncio.get_running_loop().time
        while (began_s := now_s()) < until_s:
            turn = 0
            while not isinstance(outcome := await self.try_once(turn), WriteOk):
                assert isinstance(outcome, Conflict)
                turn = outcome.queue_ticket if self.is_known else 0
            self.waits_s.append(now_s() - began_s)

    async def try_once(self, turn: int = 0) -> object:
        number, version = await self.read()
        await asyncio.sleep(self.distance_s)
        condition = Condition(ConditionKind.IF_VERSION, version)
        return await self.cluster.put(self.at, self.key, b"%d" % (number + 1), condition=condition, turn=turn)


async def many(seconds: float, *, is_known: bool = True) -> list[Counter]:
    """They all count for a while, from three nodes, some of them far away; no number is lost."""
    cluster = await form_cluster()
    key = cluster.key_led_by(0)
    await cluster.put(0, key, b"0")
    counters = [Counter(cluster, key, at % 3, 0.001 + 0.01 * (at % 4), is_known) for at in range(COUNTERS)]
    until_s = asyncio.get_running_loop().time() + seconds
    await asyncio.gather(*(counter.count(until_s) for counter in counters))
    assert (await counters[0].read())[0] == sum(len(counter.waits_s) for counter in counters)
    return counters


async def test_each_has_as_many_turns_as_the_others() -> None:
    counters = await many(6)
    wins = [len(counter.waits_s) for counter in counters]
    waits_s = sorted(wait_s for counter in counters for wait_s in counter.waits_s)
    assert max(wins) < 2 * min(wins), wins
    assert waits_s[-1] < 10 * waits_s[len(waits_s) // 2]


async def test_who_does_not_bring_his_turn_along_gets_there_too() -> None:
    assert min(len(counter.waits_s) for counter in await many(1, is_known=False)) > 0


async def refused_twice() -> tuple[Counter, int, Conflict]:
    """A counter whose second try has just met another's write; and the version that it meant to replace."""
    cluster = await form_cluster()
    counter = Counter(cluster, cluster.key_led_by(0), 0, 0.001)
    first = await cluster.put(0, counter.key, b"0")
    assert isinstance(first, WriteOk)
    stale = Condition(ConditionKind.IF_VERSION, first.version)
    await cluster.put(0, counter.key, b"1")
    outcome = await cluster.put(0, counter.key, b"mine", condition=stale)
    assert isinstance(outcome, Conflict)
    assert outcome.queue_ticket
    again = await cluster.put(0, counter.key, b"mine", condition=stale, turn=outcome.queue_ticket)
    assert isinstance(again, Conflict)
    return counter, first.version, again


async def test_a_refusal_that_no_others_wait_for_is_told_at_once() -> None:
    began_s = asyncio.get_running_loop().time()
    _, _, refusal = await refused_twice()
    assert refusal.queue_ticket
    assert asyncio.get_running_loop().time() - began_s < GRACE_PERIOD_S


async def test_who_was_told_and_does_not_come_again_holds_others_up_for_a_moment_only() -> None:
    counter, _, _ = await refused_twice()
    began_s = asyncio.get_running_loop().time()
    assert isinstance(await counter.try_once(), WriteOk)
    assert GRACE_PERIOD_S / 2 < asyncio.get_running_loop().time() - began_s < GRACE_PERIOD_S + 2 * GRACE_S
    began_s = asyncio.get_running_loop().time()
    assert isinstance(await counter.try_once(), WriteOk)
    assert asyncio.get_running_loop().time() - began_s < GRACE_PERIOD_S / 2, "nobody is waited for any more"


async def test_plain_writes_wait_for_nobody() -> None:
    counter, _, _ = await refused_twice()
    began_s = asyncio.get_running_loop().time()
    assert isinstance(await counter.cluster.put(1, counter.key, b"5"), WriteOk)
    assert asyncio.get_running_loop().time() - began_s < GRACE_PERIOD_S / 2


@pytest.mark.parametrize("timeout_s", [0.3, 5.0])
async def test_nobody_waits_long_to_hear_of_a_refusal(timeout_s: float) -> None:
    """Where many are told before, and let their moment pass."""
    counter, version, _ = await refused_twice()
    stale = Condition(ConditionKind.IF_VERSION, version)

    async def one() -> float:
        began_s = asyncio.get_running_loop().time()
        await counter.cluster.put(0, counter.key, b"mine", condition=stale, timeout_s=timeout_s)
        return asyncio.get_running_loop().time() - began_s

    waits_s = await asyncio.gather(*(one() for _ in range(COUNTERS)))
    assert max(waits_s) < min(CONFLICT_DELAY_S_MAX, timeout_s) + GRACE_S
