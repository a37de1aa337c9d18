"""Tests in virtual time that a read with R + W > N finds a write from before a membership change."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from kvstore.cluster.membership.steps import Join
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadRequest
from kvstore.cluster.protocol.messages.replication import Accept, Prepare, Unhealthy
from kvstore.cluster.replica.replica import Replica
from kvstore.storage.ballot import NONE
from tests.integration.cluster.request_helpers import reject_as_overloaded
from tests.simulation.operators import Operator
from tests.simulation.runner import run_seed
from tests.simulation.scenarios import ONE_SPARE, WITHIN_S
from tests.support import commands
from tests.support.write_requests import WriteRequest

OPTIONS = replace(ONE_SPARE, anti_entropy_interval_s=100.0, duration_s=600.0)
KEYS = [b"moved/%d" % number for number in range(24)]
JOINING = 3


class Client(Operator):
    async def put_all(self, host, value, level, needed):
        requests = [WriteRequest(key, value, "", level, needed, 4.0) for key in KEYS]
        return [await self.call(host, lambda node, each=each: commands.submit(node, each), 4.0) for each in requests]

    async def get_all(self, host, needed):
        requests = [ReadRequest(key, Level.WEAK, needed, 4.0) for key in KEYS]
        found = [await self.call(host, lambda node, each=each: node.router.read(each), 4.0) for each in requests]
        return {outcome.record and outcome.record.value for outcome in found}

    async def finish_change(self):
        await self.world.wait_until(lambda: self.world.topology.change is None, WITHIN_S, "the change has ended")


async def with_old_values(world):
    await world.wait_until(world.is_every_member_intact, WITHIN_S, "all members are intact")
    client = Client(world, "client", 0)
    await client.put_all(0, b"old", Level.STRONG, 3)
    return client


def test_member_gives_up_a_partition_only_after_it_has_merged_its_deferred_writes():
    async def script(world):
        client = await with_old_values(world)
        with patch.object(world.machines[1].process.node.context, "submit", reject_as_overloaded):
            assert all(written.deferred for written in await client.put_all(1, b"new", Level.WEAK, 1))
            assert await client.commit(0, [Join("n3")])
            await asyncio.sleep(WITHIN_S)
            assert await client.get_all(0, needed=3) == {b"new"}
        await client.finish_change()
        assert any(1 not in world.topology.replicas_of(key) for key in KEYS)
        assert await client.get_all(0, needed=3) == {b"new"}

    run_seed(0, OPTIONS, script=script)


@pytest.mark.extended
def test_new_replica_gets_a_write_of_all_replicas_although_it_misses_the_round_that_resolves_the_key():
    async def script(world):
        client = await with_old_values(world)
        old = world.machines[0].process.node
        for key in KEYS:  # One replica gets a newer ballot, so that the key cannot simply be copied.
            record = old.replica.peek(key).record.with_ballot(old.ballots.next_ballot(), False)
            old.replica.handle(Accept(key, record, NONE), lambda *_: None, 0)
        old_replicas = [machine.process.node.replica for machine in world.members]
        handle = Replica.handle

        def miss_proposals(replica, request, respond, token):
            is_proposal = isinstance(request, Prepare) or (isinstance(request, Accept) and request.next_ballot)
            if is_proposal and replica not in old_replicas:
                respond(token, Unhealthy("the message was lost"))
            else:
                handle(replica, request, respond, token)

        with patch.object(Replica, "handle", miss_proposals):
            assert await client.commit(0, [Join("n3")])
            await client.finish_change()
            assert await client.get_all(JOINING, needed=1) == {b"old"}

    run_seed(0, OPTIONS, script=script)
