"""Tests that a retry finds the result of its first attempt after a put without a request id has overwritten the key."""

import asyncio

import pytest

from kvstore.cluster.coordination.writing.fast_path_rules import QUIET_PERIOD_S
from kvstore.cluster.coordination.writing.unprepared import RECENT_RECORD_MS
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, WriteOk
from kvstore.cluster.protocol.messages.replication import AcceptMany, PrepareMany
from kvstore.storage.request_log import RequestId
from tests.integration.cluster.request_helpers import assert_written, keys_with_same_replicas, put_all
from tests.support import commands
from tests.support.in_process_cluster import ROUND_TRIP_S, Cluster, form_cluster
from tests.support.message_recorder import batched_accepts, record_requests
from tests.support.write_requests import WriteRequest


def retry_safe_put(cluster: Cluster, key: bytes) -> WriteRequest:
    request_id = RequestId(1, 0, cluster.nodes[1].ballots.now_ms(), 0)
    return WriteRequest(key, b"first", "", Level.STRONG, 2, 5.0, request_id=request_id)


@pytest.mark.parametrize("event", ["primary fails", "primary returns", "prepared ballot is evicted"])
@pytest.mark.parametrize("later_value", [b"later", None])
async def test_retry_gets_the_first_result_after_a_plain_write(event: str, later_value: bytes | None) -> None:
    cluster = await form_cluster()
    await asyncio.sleep(QUIET_PERIOD_S + ROUND_TRIP_S)
    key = cluster.key_with_primary(0)
    request = retry_safe_put(cluster, key)
    if event == "primary returns":  # Only the other replicas will have the request id.
        directory = await cluster.kill(0)
    first = await commands.submit(cluster.nodes[1], request)
    await asyncio.sleep(ROUND_TRIP_S)
    if event == "primary returns":
        await cluster.start_node(0, directory)
        await asyncio.sleep(1)
    elif event == "primary fails":
        cluster.network.cut_off(0)
    else:
        cluster.nodes[0].prepared.clear()
    later = await cluster.put(1, key, later_value)
    retry = await commands.submit(cluster.nodes[1], request)
    first_version, later_version, retry_version = assert_written([first, later, retry])
    assert retry_version == first_version < later_version
    found = await cluster.get(2, key)
    assert isinstance(found, ReadOk)
    assert (found.record and found.record.value) == later_value


@pytest.mark.usefixtures("slow_background_checks")
async def test_plain_puts_do_not_read_uncached_records_whose_request_ids_are_old() -> None:
    cluster = await form_cluster()
    keys = keys_with_same_replicas(cluster, 3)
    for key in keys:
        assert isinstance(await commands.submit(cluster.nodes[1], retry_safe_put(cluster, key)), WriteOk)
    await asyncio.sleep(RECENT_RECORD_MS / 1000 + 1)
    cluster.nodes[0].fast_path.note_other_proposer()
    for key in keys:
        cluster.nodes[0].replica.states.cache.remove(key)
    recorded = record_requests(cluster)
    assert_written(await put_all(cluster, keys, b"later"))
    assert {type(request) for _, request in recorded} == {PrepareMany, AcceptMany}
    assert all(accept.record.requests is None for accept in batched_accepts(recorded))
