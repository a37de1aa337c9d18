"""The single strong writes of one event loop iteration share messages, and each behaves as if it were alone."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.cluster.coordination.forwarding.forwarder import BATCHED_VALUE_BYTES_MAX
from kvstore.cluster.coordination.forwarding.primary_handoff import REDIRECT_S
from kvstore.cluster.coordination.writing.fast_path_rules import QUIET_PERIOD_S
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import Condition, ConditionKind, Conflict, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import Forward, ForwardBatches
from kvstore.storage.request_log import RequestId
from tests.integration.cluster.coordination.test_gathering import Writer
from tests.integration.cluster.request_helpers import reject_as_overloaded
from tests.support import commands
from tests.support.in_process_cluster import ROUND_TRIP_S, Delivery, form_cluster
from tests.support.write_requests import WriteRequest


class Client(Writer):
    """Sends puts through the router, as the HTTP handlers do."""

    def put(
        self, key: bytes, value: bytes = b"new", needed: int = 2, timeout_s: float = 5.0, **options: Any
    ) -> asyncio.Future[Any]:
        outcome = asyncio.get_running_loop().create_future()
        request = WriteRequest(key, value, "", Level.STRONG, needed, timeout_s, **options)
        commands.begin(self.cluster.nodes[self.via], request, outcome.set_result)
        return outcome

    def start_other_write(self) -> None:
        """Start a write, so that the node is busy."""
        self.put(self.keys[-1])


@pytest.fixture
async def client() -> Client:
    cluster = await form_cluster()
    await asyncio.sleep(max(REDIRECT_S, QUIET_PERIOD_S))
    return Client(cluster)


@pytest.fixture(params=["at the primary", "at another node"])
def any_client(client: Client, request: pytest.FixtureRequest) -> Client:
    if request.param == "at the primary":
        client.via = client.primary
    return client


async def test_writes_of_one_key_keep_their_order_when_some_cannot_share(any_client: Client) -> None:
    key, put = any_client.keys[0], any_client.put
    any_client.start_other_write()
    shared = put(key)
    create = put(key, condition=Condition(ConditionKind.IF_ABSENT))
    large = bytes(BATCHED_VALUE_BYTES_MAX + 1)
    later = [put(key), put(key), put(key, large), put(key), put(key, needed=3), put(key, b"last", timeout_s=2.0)]
    versions = [outcome.version for outcome in await asyncio.gather(shared, *later)]
    assert versions == sorted(set(versions))
    assert isinstance(await create, Conflict)
    assert any_client.cluster.values_on_disk(key).count(b"last") >= 2


async def test_write_follows_a_deferred_weak_write_whose_merge_has_failed(client: Client) -> None:
    key, node = client.keys[0], client.cluster.nodes[client.via]
    await client.put(key, needed=3)  # This leaves a promise, so that the weak write needs a merge.
    with patch.object(node.context, "submit", reject_as_overloaded):
        weak = await client.cluster.put(client.via, key, b"weak", level=Level.WEAK)
    assert weak.deferred
    client.start_other_write()
    assert isinstance(await client.put(key, b"strong"), WriteOk)
    await asyncio.sleep(2.0)
    assert key not in node.coordinator.deferred
    assert client.cluster.values_on_disk(key) == [b"strong"] * 3


async def test_two_attempts_of_one_request_are_applied_once(any_client: Client) -> None:
    key = any_client.keys[0]
    request_id = RequestId(1, 1, any_client.cluster.nodes[0].clock.wall_ms(), 0)
    any_client.start_other_write()
    outcomes = asyncio.gather(*[any_client.put(key, request_id=each) for each in (request_id, None, request_id)])
    first, between, second = await outcomes
    assert first.version == second.version < between.version


async def test_each_write_keeps_its_quorum(any_client: Client) -> None:
    any_client.cluster.network.add_rule(Delivery.SILENT, source=any_client.primary, target=any_client.third)
    any_client.start_other_write()
    slow, quick = any_client.put(any_client.keys[0], needed=3), any_client.put(any_client.keys[1])
    async with asyncio.timeout(10 * ROUND_TRIP_S):
        assert isinstance(await quick, WriteOk)
    assert isinstance(await slow, Unknown)


async def test_each_write_keeps_its_deadline(client: Client) -> None:
    client.cluster.network.add_rule(Delivery.DELIVERED, ForwardBatches, reply_delay_s=0.5)
    client.start_other_write()
    outcomes = [client.put(client.keys[number], timeout_s=each) for number, each in enumerate((5.0, 0.2, 2.0))]
    assert list(map(type, await asyncio.gather(*outcomes))) == [WriteOk, Unknown, WriteOk]


async def test_primary_gets_each_write_alone_after_their_shared_message_could_not_be_sent(client: Client) -> None:
    client.cluster.network.add_rule(Delivery.UNSENT, ForwardBatches)
    outcomes = asyncio.gather(*map(client.put, client.keys[:3]))
    assert set(map(type, await outcomes)) == {WriteOk}
    assert client.messages == [ForwardBatches, Forward, Forward, Forward]
