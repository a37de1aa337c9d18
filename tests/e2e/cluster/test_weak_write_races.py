"""Tests that an acknowledged weak write is not undone by an atomic operation that did not see it."""

import asyncio
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness, wait_until


@pytest.mark.extended
def test_touch_does_not_restore_a_value_that_was_replaced_on_a_stopped_node(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as client:
        for key in ("replaced", "deleted"):
            client.put(key, "old", consistency="weak", w="all")
        cluster.kill("n2", "n3")
        with kvstore.connect(cluster.url("n1")) as n1_client:
            n1_client.put("replaced", "new", consistency="weak")
            n1_client.delete("deleted", consistency="weak")
        cluster.kill("n1")

        for _ in range(2):  # The second start must find on disk that the touches kept the old value.
            cluster.spawn("n2")
            cluster.spawn("n3")
            cluster.wait_ready("n2", "n3")
            assert client.touch("replaced", ttl=3600)
            assert client.touch("deleted", ttl=3600)
            assert cluster.terminate("n2") == cluster.terminate("n3") == 0
        for name in cluster.names:
            cluster.spawn(name)
        cluster.wait_ready(*cluster.names)

        wait_until(lambda: client.get("replaced").text == "new", "the weak put to be merged")
        wait_until(lambda: client.get("deleted") is None, "the weak delete to be merged")


@pytest.mark.extended
@pytest.mark.parametrize("operation", ["touch", "append", "swap", "transaction"])
async def test_weak_write_on_a_majority_survives_a_concurrent_atomic_operation(
    cluster3: ClusterHarness, operation: str
) -> None:
    async def race(key: str) -> None:
        old = await other_client.put(key, "old")
        operations = {
            "touch": lambda: other_client.touch(key, ttl=3600),
            "append": lambda: other_client.append(key, "+"),
            "swap": lambda: other_client.put(key, "swapped", if_match=old.version),
            "transaction": lambda: other_client.txn([kvstore.Append(key, "+"), kvstore.Put(f"{key}/other", "x")]),
        }
        weak, result = await asyncio.gather(
            writer.put(key, "new", consistency="weak", w=2), operations[operation](), return_exceptions=True
        )
        assert isinstance(weak, kvstore.Written)
        assert not isinstance(result, Exception) or isinstance(result, kvstore.VersionMismatch | kvstore.OutcomeUnknown)
        assert (await other_client.get(key)).text in ("new", "new+")

    async with (
        kvstore.connect(cluster3.url("n1"), timeout=30) as writer,
        kvstore.connect(cluster3.url("n2"), timeout=30) as other_client,
    ):
        for first in range(0, 100, 10):
            await asyncio.gather(*(race(f"{operation}/{number}") for number in range(first, first + 10)))
