"""What the specification does not reach of observers: racing candidates, expired leases, closing and invalid input."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore


@pytest.mark.extended
@pytest.mark.quick_on("etcd")
async def test_observer_gets_every_leader_of_racing_candidates(client, key):
    name, elected = f"{key}/../é ?%\n", []

    async def lead(candidate):
        for _ in range(5):
            async with client.election(name, candidate=candidate, ttl=60) as election:
                elected.append(kvstore.Leader(name, candidate, election.term))

    async with client.election(name).observe() as observer:
        await asyncio.gather(*map(lead, "abé"))
        assert [await observer.next(30) or await observer.next(30) for _ in elected] == elected
        assert await observer.next(30) is None


@pytest.mark.extended
@pytest.mark.quick_on("file")
async def test_observer_gets_none_when_the_lease_runs_out(client, key):
    async with client.election(key).observe() as observer:
        election = client.election(key, candidate="a", ttl=2)
        await election.campaign()
        leader = kvstore.Leader(key, "a", election.term)
        await election.abandon()
        assert [await observer.next(30) for _ in range(3)] == [None, leader, None]


@pytest.mark.quick_on("file")
async def test_dropped_observer_stops(client, key):
    observer = await client.election(key).observe()
    (task,) = (each for each in asyncio.all_tasks() if each.get_name() == "kvstore observer")
    del observer
    gc.collect()
    await asyncio.wait([task], timeout=30)
    assert task.cancelled()


@pytest.mark.parametrize("closed", ["observer", "client"])
def test_closing_ends_a_loop_in_another_thread(tmp_path, closed):
    with ThreadPoolExecutor() as threads, kvstore.open(tmp_path / "app.db") as db:
        observer = db.election("e").observe()
        assert observer.next(0) is None
        rest = threads.submit(list, observer)
        with pytest.raises(TimeoutError):
            observer.next(0.05)
        (db if closed == "client" else observer).close()
        assert rest.result(30) == []
        assert not observer.is_connected
        with pytest.raises(RuntimeError, match="closed"):
            observer.next()


def test_invalid_name_is_rejected(db):
    for name in ("", "a\0", "a" * 257):
        with pytest.raises(kvstore.BadRequest):
            db.election(name).observe()
