"""A job that is cancelled at any point leaves no lock or registered key behind, even if its event loop ends at once."""

import asyncio
import gc
import itertools

import pytest

import kvstore
from tests.support.cancellation import cancelled_at
from tests.support.cluster_harness import wait_until

pytestmark = pytest.mark.filterwarnings("error:asynchronous generator")

LONG_TTL = 3_600
"""A lease that outlasts every test, so that a leak cannot go unnoticed by expiring."""
HOLDERS = {
    "lock": lambda client, name: client.lock(name, ttl=LONG_TTL, wait=0),
    "semaphore": lambda client, name: client.lock(name, ttl=LONG_TTL, permits=2),
    "election": lambda client, name: client.election(name, ttl=LONG_TTL),
    "registration": lambda client, name: client.register(name, "here", ttl=LONG_TTL),
}
KINDS = [
    "lock",
    "registration",
    *(pytest.param(kind, marks=pytest.mark.extended) for kind in ("semaphore", "election")),
]


async def hold(holder):
    async with holder:
        pass


async def cancel_job(work, point, when_ready, *, waits_for_job=True):
    """Cancel a job at one of its suspensions. Return False if it has fewer."""
    reached = []

    async def job():
        await cancelled_at(work, point, when_ready=when_ready, reached=reached)

    task = asyncio.create_task(job())
    while not task.done() and (waits_for_job or not task.cancelling()):  # noqa: ASYNC110 - no event reports this
        await asyncio.sleep(0)
    if not reached:
        task.result()
    return bool(reached)


def run_cancelled_jobs(run, work, key, **options):
    """Run a job for each point at which it can be cancelled, each on an event loop of its own."""
    for when_ready in (False, True):
        for point in itertools.count():
            if not run(cancel_job(work(f"{key}{when_ready}/{point}"), point, when_ready, **options)):
                break
        assert point >= 2


def left_behind(db, key):
    return [info.name for info in db.locks(key)] + [entry.key for entry in db.list(key)]


@pytest.fixture(autouse=True)
def no_complaints(caplog):
    """Fail if asyncio reports a task that was destroyed, or an error that nobody has retrieved."""
    yield
    gc.collect()
    records = [*caplog.get_records("call"), *caplog.records]
    assert [record.getMessage() for record in records if record.name == "asyncio"] == []


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("waits_for_job", [True, False])
def test_asyncio_run_leaves_nothing_behind(address, db, key, kind, waits_for_job):
    client = kvstore.connect_async(address, timeout=30)
    try:
        run_cancelled_jobs(
            asyncio.run, lambda name: hold(HOLDERS[kind](client, name)), key, waits_for_job=waits_for_job
        )
        if address.startswith("file:"):  # A server may be too slow for the time that the end of a loop allows.
            assert left_behind(db, key) == []
    finally:
        asyncio.run(client.close())
    assert left_behind(db, key) == []


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("kind", KINDS)
def test_job_with_its_own_client_leaves_nothing_behind(address, db, key, kind):
    async def work(name):
        client = kvstore.connect_async(address, timeout=30)
        try:
            await hold(HOLDERS[kind](client, name))
        finally:
            await client.close()

    run_cancelled_jobs(asyncio.run, work, key, waits_for_job=False)
    assert left_behind(db, key) == []


def run_without_grace(job):
    """Run a job on a loop that cancels its tasks at the end, but does not close its asynchronous generators."""
    loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(job)
    finally:
        while tasks := [task for task in asyncio.all_tasks(loop) if task.cancel()]:
            loop.run_until_complete(asyncio.wait(tasks))
        loop.close()


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("next_call", ["get", "close"])
def test_next_event_loop_finishes_the_cleanup(address, db, key, kind, next_call):
    def run(client, job):
        reached = run_without_grace(job)
        asyncio.run(use_until_clean(client) if next_call == "get" else client.close())
        asyncio.run(client.close())
        assert left_behind(db, key) == []
        return reached

    async def use_until_clean(client):
        await client.get(key)
        await asyncio.to_thread(wait_until, lambda: not left_behind(db, key), "the cleanup")

    for when_ready in (False, True):
        for point in itertools.count():
            client = kvstore.connect_async(address, timeout=30)
            job = cancel_job(hold(HOLDERS[kind](client, f"{key}{point}")), point, when_ready)
            if not run(client, job):
                break


@pytest.mark.quick_on("file")
def test_release_after_its_event_loop_has_ended_is_sent_by_the_next_one(address, db, key):
    client = kvstore.connect_async(address, timeout=30)
    lock = client.lock(key, ttl=LONG_TTL)
    asyncio.run(lock.acquire())
    with pytest.raises(StopIteration):
        lock.release().send(None)  # This is how the garbage collector ends a block.
    asyncio.run(client.close())
    assert left_behind(db, key) == []


@pytest.mark.quick_on("file")
def test_cleanup_of_a_cancelled_registration_spares_its_successor(address, key):
    async def register_again(client, name):
        async with client.register(name, "here", ttl=LONG_TTL):
            await client.close()

    with kvstore.connect(address, timeout=30) as db:
        for point, when_ready in itertools.product(range(3), (False, True)):
            client, name = kvstore.connect_async(address, timeout=30), f"{key}{point}/{when_ready}"
            job = cancel_job(hold(HOLDERS["registration"](client, name)), point, when_ready, waits_for_job=False)
            run_without_grace(job)
            asyncio.run(register_again(client, name))
            assert db.exists(name)
