"""Tests that a vote never has two winners, and a lock never has two holders, during partitions and node crashes."""

import asyncio
import itertools
import random
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.faulty_links import ProxiedCluster

VOTES_MIN = 500
FAULTS_MIN = 3
CANDIDATES = 4
CONCURRENCY = 24
SECTIONS_MIN = 10
"""The minimum number of grants of each lock while faults are being injected."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProxiedCluster]:
    with ProxiedCluster(tmp_path) as cluster:
        yield cluster


async def propose(session: aiohttp.ClientSession, cluster: ProxiedCluster, node: str, vote: str, candidate: str) -> Any:
    """Propose a candidate, and return the status and the winner. Return None after a connection error, 503 or 504."""
    proposal = {"candidate": candidate, "value": {"of": candidate}}
    try:
        async with session.post(cluster.url(node, f"/v1/votes/{vote}?timeout=2s"), json=proposal) as response:
            result = await response.json(content_type=None)
    except aiohttp.ClientError, TimeoutError:
        return None
    if response.status in (200, 201):
        assert result["value"] == {"of": result["winner"]}
        return response.status, result["winner"]
    assert response.status in (503, 504), result
    return None


async def inject_faults(cluster: ProxiedCluster, enough_faults: asyncio.Event, stop: asyncio.Event) -> None:
    """Alternately partition and crash a random node until `stop` is set. Set `enough_faults` after FAULTS_MIN."""
    rng = random.Random(7)
    for count in itertools.count():
        if count >= FAULTS_MIN:
            enough_faults.set()
        if stop.is_set():
            return
        victim = rng.choice(cluster.names)
        if count % 2:
            await asyncio.to_thread(cluster.kill, victim)
            await asyncio.sleep(0.5)
            await asyncio.to_thread(cluster.restart, victim)
        else:
            await asyncio.to_thread(cluster.cut, [victim], cluster.others(victim))
            await asyncio.sleep(1.0)
            await asyncio.to_thread(cluster.heal)
        await asyncio.sleep(0.5)


@pytest.mark.extended
async def test_every_vote_has_one_winner_during_partitions_and_crashes(cluster: ProxiedCluster) -> None:
    winners: defaultdict[str, Counter[str]] = defaultdict(Counter)
    winning_proposals: Counter[str] = Counter()
    enough_faults = asyncio.Event()
    stop = asyncio.Event()
    numbers = itertools.count()
    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(total=10)
    ) as session:

        async def races() -> None:
            while (number := next(numbers)) < VOTES_MIN or not enough_faults.is_set():
                vote = f"v{number}"
                nodes = [cluster.names[(number + index) % 3] for index in range(CANDIDATES)]
                result = await asyncio.gather(
                    *(propose(session, cluster, node, vote, f"c{index}") for index, node in enumerate(nodes))
                )
                for status, winner in filter(None, result):
                    winners[vote][winner] += 1
                    winning_proposals[vote] += status == 201

        fault_task = asyncio.get_running_loop().create_task(inject_faults(cluster, enough_faults, stop))
        await asyncio.gather(*(races() for _ in range(CONCURRENCY)))
        stop.set()
        await fault_task
        assert not [vote for vote, result in winners.items() if len(result) > 1], "two winners"
        assert max(winning_proposals.values()) == 1, "two proposals for one vote got status 201"

        # After the faults end, every vote can be decided, and a late proposal gets the same winner as before.
        late = iter(range(next(numbers) - CONCURRENCY))

        async def propose_late() -> None:
            for number in late:
                vote = f"v{number}"
                result = await propose(session, cluster, cluster.names[number % 3], vote, "late")
                assert result is not None, vote
                winners[vote][result[1]] += 1

        await asyncio.gather(*(propose_late() for _ in range(CONCURRENCY)))
        assert not [vote for vote, result in winners.items() if len(result) > 1], "the winner of a vote changed"
        assert len(winners) >= VOTES_MIN


@pytest.mark.extended
async def test_lock_never_has_two_holders_during_partitions_and_crashes(cluster: ProxiedCluster) -> None:
    """A client holds the lock until it releases it, or until its lease ends by its own conservative clock."""
    held: dict[str, tuple[str, float]] = {}
    sections: Counter[str] = Counter()
    last_fence: defaultdict[str, int] = defaultdict(int)
    ttl_s = 3.0
    locks = [f"l{number}" for number in range(4)]
    rng = random.Random(11)
    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(total=30)
    ) as session:

        async def work(name: str) -> None:
            while not enough_faults.is_set() or min(sections[lock] for lock in locks) < SECTIONS_MIN:
                lock = rng.choice(locks)
                node = rng.choice(cluster.names)
                url = cluster.url(node, f"/v1/locks/{lock}?timeout=2s")
                lock_request = {"owner": name, "ttl": f"{ttl_s:g}s", "wait": "2s"}
                sent_s = time.monotonic()
                try:
                    async with session.post(url, json=lock_request) as response:
                        grant = await response.json(content_type=None)
                except aiohttp.ClientError, TimeoutError:
                    continue
                if response.status != 201:
                    assert response.status in (409, 503, 504), grant
                    continue
                now_s = time.monotonic()
                other = held.get(lock)
                assert other is None or other[1] < now_s, f"{name} and {other} hold {lock} at once"
                assert grant["fence"] > last_fence[lock], "fencing tokens must increase"
                last_fence[lock] = grant["fence"]
                # The lease cannot have started before the request was sent, so it lasts at least until this time.
                held[lock] = name, sent_s + ttl_s
                sections[lock] += 1
                await asyncio.sleep(rng.random() / 10)
                if held.get(lock, ("", 0.0))[0] == name:
                    del held[lock]
                token = {"KV-Lock-Token": grant["token"]}
                try:
                    async with session.delete(
                        cluster.url(rng.choice(cluster.names), f"/v1/locks/{lock}"), headers=token
                    ):
                        pass
                except aiohttp.ClientError, TimeoutError:
                    continue

        enough_faults = asyncio.Event()
        stop = asyncio.Event()
        fault_task = asyncio.get_running_loop().create_task(inject_faults(cluster, enough_faults, stop))
        await asyncio.gather(*(work(f"w{number}") for number in range(10)))
        stop.set()
        await fault_task
