"""A registered key lives as long as its process, on every store."""

import asyncio
import subprocess
import sys

import pytest

import kvstore
from kvstore import AsyncClient, Client
from kvstore.client import registration
from tests.support.client_helpers import next_events
from tests.support.cluster_harness import wait_until

PROGRAM = """
import sys, kvstore
with kvstore.connect(sys.argv[1], timeout=30) as client, client.register(sys.argv[2], "here", ttl=2):
    sys.stdin.read()
"""


@pytest.fixture
def frequent_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renew a key with a TTL of ten minutes every 30 ms, so that it never expires in a test."""
    monkeypatch.setattr(registration, "RENEW_AFTER", 0.03 / 600)


@pytest.mark.usefixtures("frequent_renewals")
def test_key_is_renewed_restored_and_deleted_at_the_end(db: Client, key: str) -> None:
    with db.register(key, "here", ttl="10m", content_type="text/plain") as registered:
        first = db.get(key)
        assert (first.text, first.content_type, registered.is_registered) == ("here", "text/plain", True)
        wait_until(lambda: db.get(key).version != first.version, "a renewal")
        db.delete(key)
        wait_until(lambda: db.exists(key), "the key to return")
        assert db.get(key).expires_in > 500
        with pytest.raises(RuntimeError, match="already registered"):
            registered.start()
    assert (db.get(key), registered.is_registered) == (None, False)
    registered.close()
    with pytest.raises(kvstore.BadRequest, match="at least 1 s"):
        db.register(key, "", ttl=0.5)


@pytest.mark.usefixtures("frequent_renewals")
@pytest.mark.quick_on("etcd")
def test_key_of_a_successor_is_neither_overwritten_nor_deleted(db: Client, key: str) -> None:
    with db.register(key, "old", ttl=600) as old:
        successor = db.put(key, "new")
        wait_until(lambda: not old.is_registered, "the next renewal")
    assert db.get(key).version == successor.version


async def test_closing_the_client_leaves_the_key_to_expire(client: AsyncClient, db: Client, key: str) -> None:
    async with client.register(key, "here", ttl=600) as registered:
        await client.close()
        assert not registered.is_registered
    assert db.get(key).expires_in is not None


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("is_cancelled", [True, False])
@pytest.mark.alone
async def test_interrupted_start_leaves_no_key(
    client: AsyncClient, key: str, monkeypatch: pytest.MonkeyPatch, is_cancelled: bool
) -> None:
    """The first write is on its way when the registration is cancelled or closed, and is applied afterwards."""
    write = client._store.write
    sent: asyncio.Future[asyncio.Task] = asyncio.get_running_loop().create_future()
    arrives = asyncio.Event()

    async def delayed_write(*arguments):
        await arrives.wait()
        return await write(*arguments)

    async def send(*arguments):
        monkeypatch.setattr(client._store, "write", write)
        sent.set_result(asyncio.create_task(delayed_write(*arguments)))
        return await asyncio.shield(sent.result())

    monkeypatch.setattr(client._store, "write", send)
    registered = client.register(key, "here", ttl=600)
    starting = asyncio.create_task(registered.start())
    await sent
    asyncio.get_running_loop().call_soon(arrives.set)
    if is_cancelled:
        starting.cancel()
    else:
        await registered.close()
    await asyncio.wait([starting, sent.result()])
    assert (starting.cancelled(), await client.get(key)) == (is_cancelled, None)


@pytest.mark.extended
@pytest.mark.quick_on("nodes")
def test_watcher_sees_the_key_of_a_killed_process_expire(db: Client, address: str, key: str) -> None:
    command = [sys.executable, "-c", PROGRAM, address, key]
    with db.watch(key=key) as watch, subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        next_events(watch)
        process.kill()
        assert next(event.kind for event in watch if event.kind != "put") == "expire"
