"""The writes of one event loop iteration share a message to their primary, and each behaves as if it were alone."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.cluster.coordination.forwarding import forwarder
from kvstore.cluster.coordination.forwarding.forwarder import BATCHED_VALUE_BYTES_MAX
from kvstore.cluster.coordination.forwarding.primary_handoff import REDIRECT_S
from kvstore.cluster.coordination.writing.fast_path_rules import QUIET_PERIOD_S
from kvstore.cluster.model.changes import READ_BACK, PutChange
from kvstore.cluster.model.operations import AddAction, AtomicOperation, OperationResult
from kvstore.cluster.model.requests import Condition, ConditionKind, Conflict, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import (
    Change,
    Forward,
    ForwardBatches,
    ForwardedBatch,
    ForwardMany,
    ReadBackResult,
)
from kvstore.storage.request_log import RequestId
from tests.support.in_process_cluster import MANY_KEYS, ROUND_TRIP_S, Cluster, Delivery, form_cluster
from tests.support.message_recorder import RecordedRequests, record_requests

PUT = PutChange(b"new", "")
LARGE_PUT = PutChange(bytes(BATCHED_VALUE_BYTES_MAX + 1), "")


class Writer:
    """Submits writes to a node that is not the primary of `keys`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        primary_of = cluster.nodes[0].services.context.peer_health.primary_of
        primaries = {key: primary_of(cluster.topology.replicas_of(key)) for key in MANY_KEYS}
        self.primary = primaries[MANY_KEYS[0]] or 0
        self.via, self.third = sorted({0, 1, 2} - {self.primary})
        self.keys = [key for key, node_id in primaries.items() if node_id == self.primary][:20]
        self._recorded: RecordedRequests = record_requests(cluster)

    def submit(self, key: bytes, change: Change, needed: int = 2, timeout_s: float = 5.0) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        outcome = loop.create_future()
        coordinator = self.cluster.nodes[self.via].coordinator
        coordinator.submit_one(key, change, needed, loop.time() + timeout_s, outcome.set_result)
        return outcome

    def with_request_id(self, change: PutChange) -> PutChange:
        now_ms = self.cluster.nodes[self.via].clock.wall_ms()
        return replace(change, request_id=RequestId(1, 1, now_ms, 0))

    @property
    def messages(self) -> list[type]:
        return [type(each) for _, each in self._recorded if isinstance(each, Forward | ForwardMany | ForwardBatches)]


@pytest.fixture
async def writer() -> Writer:
    cluster = await form_cluster()
    await asyncio.sleep(max(REDIRECT_S, QUIET_PERIOD_S))
    return Writer(cluster)


async def test_all_kinds_of_small_changes_share_one_message(writer: Writer) -> None:
    expected: list[tuple[Change, type]] = [
        (PUT, WriteOk),
        (PutChange(None, ""), WriteOk),
        (PutChange(b"new", "", Condition(ConditionKind.IF_VERSION, 5)), Conflict),
        (writer.with_request_id(PUT), WriteOk),
        (AtomicOperation(AddAction()), OperationResult),
        (READ_BACK, ReadBackResult),
    ]
    outcomes = await asyncio.gather(*map(writer.submit, writer.keys, [change for change, _ in expected], strict=False))
    assert list(map(type, outcomes)) == [kind for _, kind in expected]
    assert writer.messages == [ForwardBatches]


async def test_writes_of_one_key_are_applied_in_order_even_if_one_is_large(writer: Writer) -> None:
    key = writer.keys[0]
    puts = [(PUT, 2, 5.0), (PUT, 2, 2.0), (LARGE_PUT, 2, 5.0), (PUT, 3, 5.0), (PutChange(b"last", ""), 2, 5.0)]
    versions = [outcome.version for outcome in await asyncio.gather(*[writer.submit(key, *put) for put in puts])]
    assert versions == sorted(set(versions))
    assert writer.cluster.values_on_disk(key).count(b"last") >= 2
    assert writer.messages == [ForwardBatches, Forward, ForwardBatches]


async def test_two_attempts_of_one_request_are_applied_once(writer: Writer) -> None:
    put = writer.with_request_id(PUT)
    first, _, second = await asyncio.gather(*[writer.submit(writer.keys[0], change) for change in (put, PUT, put)])
    assert first.version == second.version


async def test_write_that_waits_for_its_quorum_delays_no_other(writer: Writer) -> None:
    writer.cluster.network.add_rule(Delivery.SILENT, source=writer.primary, target=writer.third)
    slow, quick = writer.submit(writer.keys[0], PUT, needed=3), writer.submit(writer.keys[1], PUT)
    async with asyncio.timeout(10 * ROUND_TRIP_S):
        assert isinstance(await quick, WriteOk)
    assert isinstance(await slow, Unknown)
    assert writer.messages == [ForwardBatches]


async def test_each_write_has_its_own_deadline(writer: Writer) -> None:
    writer.cluster.network.add_rule(Delivery.DELIVERED, ForwardBatches, reply_delay_s=0.5)
    timeouts_s = (5.0, 0.2, 2.0)
    outcomes = await asyncio.gather(*[writer.submit(writer.keys[n], PUT, 2, each) for n, each in enumerate(timeouts_s)])
    assert list(map(type, outcomes)) == [WriteOk, Unknown, WriteOk]


async def test_overdue_write_does_not_move_the_others_to_another_node(writer: Writer) -> None:
    recorded = record_requests(writer.cluster)
    writer.submit(writer.keys[0], PUT, timeout_s=0.0)
    assert isinstance(await writer.submit(writer.keys[1], PUT), WriteOk)
    alone = [target for target, request in recorded if isinstance(request, Forward) and request.key == writer.keys[1]]
    assert alone == [writer.primary]


async def test_only_retry_safe_writes_move_on_when_the_message_is_lost(writer: Writer) -> None:
    writer.cluster.network.add_rule(Delivery.LOST, ForwardBatches)
    changes = [writer.with_request_id(PUT), PUT, READ_BACK, AtomicOperation(AddAction())]
    outcomes = await asyncio.gather(*map(writer.submit, writer.keys, changes, strict=False))
    assert list(map(type, outcomes)) == [WriteOk, Unknown, ReadBackResult, Unknown]
    assert writer.cluster.values_on_disk(writer.keys[1]) == [None, None, None]


async def test_writes_are_sent_separately_after_their_shared_message_could_not_be_sent(writer: Writer) -> None:
    writer.cluster.network.add_rule(Delivery.UNSENT, ForwardBatches)
    outcomes = asyncio.gather(*[writer.submit(key, PUT) for key in writer.keys[:2]])
    assert list(map(type, await outcomes)) == [WriteOk, WriteOk]
    assert writer.messages == [ForwardBatches, Forward, Forward]


async def test_gathered_puts_leave_a_ballot_for_the_next_write_unlike_a_bulk_load(writer: Writer) -> None:
    await asyncio.gather(*[writer.submit(key, PUT) for key in writer.keys])
    prepared = writer.cluster.nodes[writer.primary].primary.prepared
    assert all(prepared.take(key, prepared.expired_up_to()) is not None for key in writer.keys)


async def test_message_has_a_limited_number_of_writes(writer: Writer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "WRITES_MAX", 8)
    outcomes = await asyncio.gather(*[writer.submit(key, PUT) for key in writer.keys])
    assert set(map(type, outcomes)) == {WriteOk}
    assert writer.messages == [ForwardBatches] * 3


@pytest.mark.parametrize(("put", "sizes"), [(PUT, [3]), (LARGE_PUT, [1, 1, 1])])
async def test_outcomes_share_a_reply_unless_they_are_large(writer: Writer, put: PutChange, sizes: list[int]) -> None:
    keys = writer.keys[:3]
    await asyncio.gather(*[writer.submit(key, put) for key in keys])
    replies: list[Any] = []
    request = ForwardBatches([ForwardedBatch([(key, READ_BACK)], 2, 1_000) for key in keys])
    writer.cluster.nodes[writer.primary].on_request(request, 0, lambda _, reply: replies.append(reply), 0)
    await asyncio.sleep(1.0)
    assert [len(reply.outcomes) for reply in replies] == sizes
    assert [reply.is_last for reply in replies].index(True) == len(sizes) - 1
