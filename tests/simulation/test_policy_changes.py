"""Tests policy changes that race with running writes."""

from __future__ import annotations

import asyncio

import pytest

from kvstore.cluster.model.operations import AddAction, AtomicOperation
from kvstore.cluster.protocol.messages.snapshots import HoldWrites
from kvstore.cluster.transactions.outcomes import TransactionRequest
from kvstore.storage.ranges import KeyRange
from tests.simulation.test_quotas import set_policy
from tests.simulation.test_sites import Site, at_sites


async def increment_in_transaction(site: Site, number: int) -> None:
    operations = [(key, AtomicOperation(AddAction("1"))) for key in (b"site/count", b"site/%d" % number)]
    await site.send(lambda node: node.router.transact(TransactionRequest(operations, 2, 4.0)), number % 3)


@pytest.mark.parametrize("writes", ["contended transactions", "held transaction", "held put"])
def test_no_write_is_missing_from_the_history_once_it_is_on(writes: str) -> None:
    async def script(site: Site) -> None:
        if writes == "contended transactions":
            running = asyncio.gather(*(increment_in_transaction(site, number) for number in range(30)))
        else:
            hold = HoldWrites("listing", [KeyRange(b"site/", b"site0")], 1_000)
            await site.send(lambda node: node.services.broadcast([0], hold, 1.0))
            write = site.put("site/count", b"1") if writes == "held put" else increment_in_transaction(site, 0)
            running = asyncio.gather(write)
        await set_policy(site, keep_versions=100)
        first = int(await site.get("site/count") or 0)
        await running
        changes, *_ = await site.send(lambda node: node.history.changes(b"site/count", 0, b"", 4.0))
        assert len(changes) >= int(await site.get("site/count")) - first

    at_sites(script, delay_s=0.005)
