"""Tests that the client's retries do not keep a busy cluster from finishing transactions. The time is virtual."""

import asyncio
import os
import time
from random import Random

import pytest

import kvstore
from tests.specification.stores.targets import Cluster
from tests.specification.stores.virtual import VirtualEnvironment
from tests.support.busy_nodes import BusyNodes

CALLERS = 64
SLOWDOWN = 20
"""A transaction then takes several seconds, and a node can be silent for longer than the timeout of a probe."""


@pytest.mark.extended
def test_every_transaction_is_confirmed_and_applied_once() -> None:
    with VirtualEnvironment() as environment:
        environment.replace(os, "urandom", Random(1).randbytes)
        environment.replace(time, "process_time", environment.loop.time)  # The nodes are busy, and not starved.
        db = Cluster(environment).connect(timeout=30)

        async def transact(caller: int) -> None:
            await db.txn([kvstore.Put(f"data/{caller}", b"x"), kvstore.Incr(f"count/{caller}")])

        async def run() -> None:
            await db.put("first", b"")
            nodes = BusyNodes(environment, 3 * SLOWDOWN)  # This start makes every caller leave its first node.
            environment.loop.call_later(1.0, setattr, nodes, "slowdown", SLOWDOWN)
            errors = await asyncio.gather(*map(transact, range(CALLERS)), return_exceptions=True)
            nodes.slowdown = 0
            assert [error for error in errors if error] == []
            counts = await db.get_many(f"count/{caller}" for caller in range(CALLERS))
            assert [count.value for count in counts.values()] == [b"1"] * CALLERS

        environment.run(run())
