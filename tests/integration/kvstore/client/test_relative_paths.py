"""A relative path keeps its meaning after the program has changed its working directory."""

import asyncio
import copy
import os
import pickle
from contextlib import closing

import pytest
from limits.storage import storage_from_string

import kvstore
import kvstore.integrations.limits
from kvstore.tls.authority import Authority

COPIES = [lambda original: pickle.loads(pickle.dumps(original)), copy.deepcopy]


@pytest.fixture
def change_directory(tmp_path, monkeypatch):
    """Return a function that moves to an empty directory, which must stay empty."""
    (other := tmp_path / "other").mkdir()
    monkeypatch.chdir(tmp_path)
    yield lambda: os.chdir(other)
    assert list(other.iterdir()) == []


@pytest.mark.parametrize("copy_of", COPIES)
@pytest.mark.parametrize(
    "create", [lambda: kvstore.open("app.db"), lambda: kvstore.connect("file:app.db"), kvstore.connect]
)
def test_copies_use_the_file_of_the_original(change_directory, monkeypatch, create, copy_of):
    monkeypatch.setenv("KVSTORE_ENDPOINTS", "file:app.db")
    with create() as client:
        change_directory()
        client.put("k", "v")
        with client.lock("build"), copy_of(client) as worker, copy_of(worker) as second:
            assert second.get("k").text == "v"
            with pytest.raises(kvstore.LockHeld):
                worker.lock("build", wait=0).acquire()


@pytest.mark.parametrize("copy_of", COPIES)
def test_copied_sessions_and_locks_use_the_file_of_their_client(change_directory, copy_of):
    client = kvstore.open_async("app.db")
    change_directory()
    session, lock = copy_of(client.session()), copy.deepcopy(client.lock("build", wait=0))

    async def use():
        async with client, client.lock("build"):
            await client.put("k", "v")
            assert (await session.get("k")).text == "v"
            with pytest.raises(kvstore.LockHeld):
                await lock.acquire()

    asyncio.run(use())


@pytest.mark.parametrize("in_variables", [False, True])
def test_adapter_that_reconnects_finds_its_files(change_directory, tmp_path, monkeypatch, in_variables):
    (tmp_path / "app.token").write_text("the-token-of-this-test")
    options = {"token_file": "app.token", "ca": os.path.relpath(Authority(tmp_path / "certs").cert)}
    monkeypatch.setenv("KVSTORE_ENDPOINTS", "file:app.db")
    if in_variables:
        for name in list(options):
            monkeypatch.setenv(f"KVSTORE_{name.upper()}", options.pop(name))
    with closing(storage_from_string("kvstore://", **options)) as storage:
        assert storage.incr("hits", 60) == 1
        change_directory()
        monkeypatch.setenv("KVSTORE_ENDPOINTS", "https://127.0.0.1:1")
        storage._connection.client.close()  # Creating this client reads the CA file, and sends nothing.
        monkeypatch.setenv("KVSTORE_ENDPOINTS", "file:app.db")
        assert storage.incr("hits", 60) == 2
