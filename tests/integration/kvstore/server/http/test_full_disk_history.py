"""A full disk rejects the deletion of a key with history, says why, and leaves the operator a way out."""

import re
from collections.abc import AsyncIterator

import pytest

import kvstore
from kvstore import AsyncClient
from kvstore.cluster.monitors.disk import RESERVE_BYTES
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.probes import wait_until

ADVICE = "history needs space.*--erase.*policy remove"


@pytest.fixture
async def client(node: HttpNode) -> AsyncIterator[AsyncClient]:
    """Connect to a node with a full disk, whose table of policies is too large to count as a small internal key."""
    async with kvstore.connect_async(f"http://127.0.0.1:{node.port}", timeout=30) as client:
        for prefix in ["maps/", *(letter * 900 for letter in "vwxyz")]:
            await client.set_policy(prefix, keep_versions=20)
        for key in ("maps/a", "maps/a", "maps/b", "a-plain"):
            await client.put(key, bytes(5_000))
        node.engine.directory.bytes_free = RESERVE_BYTES - 1
        await wait_until(lambda: node.cluster.health.flags)
        yield client


@pytest.mark.usefixtures("client")
async def test_every_kind_of_delete_names_the_history(node: HttpNode) -> None:
    deletes = [{"op": "delete", "key": key} for key in ("maps/a", "maps/b")]
    problems = [
        (await node.request("DELETE", "/v1/kv/maps/a")).json,
        (await node.request("DELETE", "/v1/kv/maps/a?idempotency=auto", headers={"Idempotency-Key": "k"})).json,
        (await node.request("DELETE", "/v1/kv?prefix=maps/")).json,
        (await node.request("POST", "/v1/txn", json={"operations": deletes})).json,
        *(await node.request("POST", "/v1/batch", json={"operations": deletes})).json["results"],
    ]
    for problem in problems:
        assert (problem["status"], problem["outcome"]) == (507, "not-applied")
        assert re.search(ADVICE, problem["detail"])
    interrupted = (await node.request("DELETE", "/v1/kv?all=true")).json
    assert interrupted["deleted"] == 1
    assert re.search(ADVICE, interrupted["detail"])
    plain = await node.request("POST", "/v1/txn", json={"operations": [{"op": "delete", "key": key} for key in "ab"]})
    assert "Delete the keys outside a transaction" in plain.json["detail"]


async def test_history_can_be_erased_and_its_policy_removed(client: AsyncClient, node: HttpNode) -> None:
    def stored_bytes() -> int:
        return sum(len(state.record.value or b"") for state in node.engine.directory.states.values() if state.record)

    before = stored_bytes()
    assert await client.erase_history("maps/a") == 2
    await wait_until(lambda: stored_bytes() < before - 10_000)
    assert await client.remove_policy("maps/")
    await client.delete("maps/a")
    assert await client.delete_prefix("maps/") == 1
