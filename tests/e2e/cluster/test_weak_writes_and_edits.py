"""An acknowledged weak write is not undone by an edit that did not see it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness, wait_until


def test_a_touch_does_not_bring_back_a_value_that_an_absent_node_has_replaced(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as client:
        for key in ("replaced", "deleted"):
            client.put(key, "old", consistency="weak", w="all")
        cluster.kill("n2", "n3")
        with kvstore.connect(cluster.url("n1")) as alone:
            alone.put("replaced", "new", consistency="weak")
            alone.delete("deleted", consistency="weak")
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


@pytest.mark.parametrize("edit", ["touch", "append", "swap", "transaction"])
async def test_a_weak_write_on_a_majority_survives_a_concurrent_edit(cluster3: ClusterHarness, edit: str) -> None:
    async def race(key: str) -> None:
        old = await editor.put(key, "old")
        edits = {
            "touch": lambda: editor.touch(key, ttl=3600),
            "append": lambda: editor.append(key, "+"),
            "swap": lambda: editor.put(key, "swapped", if_match=old.version),
            "transaction": lambda: editor.txn([kvstore.Append(key, "+"), kvstore.Put(f"{key}/other", "x")]),
        }
        weak, edited = await asyncio.gather(
            writer.put(key, "new", consistency="weak", w=2), edits[edit](), return_exceptions=True
        )
        assert isinstance(weak, kvstore.Written)
        assert not isinstance(edited, Exception) or isinstance(edited, kvstore.VersionMismatch | kvstore.OutcomeUnknown)
        assert (await editor.get(key)).text in ("new", "new+")

    async with (
        kvstore.connect(cluster3.url("n1"), timeout=30) as writer,
        kvstore.connect(cluster3.url("n2"), timeout=30) as editor,
    ):
        for first in range(0, 100, 10):
            await asyncio.gather(*(race(f"{edit}/{number}") for number in range(first, first + 10)))
