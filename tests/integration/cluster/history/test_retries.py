"""Tests a retry whose first attempt ran before its key had history."""

import pytest
from msgspec.structs import replace

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.requests import Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import Accept, AcceptMany
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from kvstore.storage.request_log import RequestId
from tests.support import commands
from tests.support.in_process_cluster import Delivery, form_cluster
from tests.support.write_requests import WriteRequest, writes_of

KEY = b"config/key"


@pytest.mark.parametrize("is_result_lost", [False, True])
async def test_retry_across_a_change_of_policy_is_not_applied_again(is_result_lost):
    cluster = await form_cluster()
    node = cluster.nodes[0]
    request_id = RequestId(1, 1, node.ballots.now_ms(), 0)
    request = WriteRequest(KEY, b"first", "", Level.STRONG, 2, 5.0, request_id=request_id)
    first = await node.coordinator.write(writes_of(request))
    if is_result_lost:  # A put that skips the prepare keeps the key's request ids, but not their results.
        ballot = node.ballots.next_ballot(above=max(other.ballots.highest for other in cluster.nodes))
        for node_id in range(3):
            await cluster.send(node_id, Accept(KEY, Record(ballot, ballot, False, b"second"), NONE))
    else:
        await cluster.put(0, KEY, b"second")
    await node.policies.change(b"config/", Policy(keep_versions=5), 5.0)
    assert await node.policies.announce(5.0) == ()

    retried = await commands.submit(node, request)

    assert (await cluster.get(0, KEY)).record.value == b"second"
    if is_result_lost:
        assert isinstance(retried, Unknown)
    else:
        assert isinstance(retried, WriteOk)
        assert retried.version == first.version


async def test_retry_across_a_change_of_policy_fails_until_it_reaches_its_higher_w():
    cluster = await form_cluster()
    node = cluster.nodes[0]
    behind = cluster.topology.replicas_of(KEY)[-1] or cluster.topology.replicas_of(KEY)[-2]
    cluster.network.add_rule(Delivery.LOST, Accept, AcceptMany, target=behind)
    request = WriteRequest(
        KEY, b"first", "", Level.STRONG, 2, 5.0, request_id=RequestId(1, 1, node.ballots.now_ms(), 0)
    )
    first = await node.coordinator.write(writes_of(request))
    await node.policies.change(b"config/", Policy(keep_versions=5), 5.0)
    assert await node.policies.announce(5.0) == ()

    assert isinstance(await commands.submit(node, replace(request, needed=3)), Unknown)

    cluster.network.heal()
    assert (await commands.submit(node, replace(request, needed=3))).version == first.version
    assert cluster.values_on_disk(KEY) == [b"first"] * 3
