"""Tests of how a batch schedules its operations: concurrency, ordering, deadlines, exceptions and cancellation."""

import asyncio
import contextlib
import json
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from kvstore.cluster.commands import batches
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import InvalidFence, NodeOverloaded, ReadOk, Unknown, WriteOk, WriteOutcome
from kvstore.server.http.handlers.multi_key import batch_results
from kvstore.server.http.handlers.multi_key.batch_parsing import parse_batch, parse_operation
from kvstore.server.http.parsing.parameters import QueryParams
from tests.integration.kvstore.server.http.batch_requests import post_batch
from tests.integration.kvstore.server.http.fault_injector import OnOutcome
from tests.integration.kvstore.server.http.in_process_node import STORED_VERSION, HttpNode
from tests.integration.kvstore.server.http.probes import body_bytes, in_flight, is_live, record_tasks, wait_until
from tests.integration.kvstore.server.http.raw_http import connect, reset
from tests.support import commands
from tests.support.write_requests import WriteRequest

BOTH_LOOPS = True
WRITTEN = WriteOk(STORED_VERSION, 1, ("n1",))
ABSENT = ReadOk(None, 1, ("n1",))


def put(key: str, value: str = "v", **more: Any) -> dict[str, Any]:
    return {"op": "put", "key": key, "value": value, **more}


def codes(results: list[dict[str, Any]]) -> list[Any]:
    return [result.get("code", result["status"]) for result in results]


def start_batch(node: HttpNode, *operations: Any, timeout_s: float = 5.0) -> asyncio.Task[list[Any]]:
    """Run a batch in a task, without an HTTP request. Its result is the list of outcomes."""
    received = parse_batch(json.dumps({"operations": operations}).encode())
    parsed = [parse_operation(each, QueryParams(Level.STRONG, 1, 1), 1_000) for each in received]
    return asyncio.create_task(commands.run_batch(node.cluster, parsed, Level.STRONG, 1, timeout_s))


async def run_ticks(count: int) -> None:
    """Let `count` event loop iterations pass, so that more operations have a chance to start."""
    for _ in range(count):
        await asyncio.sleep(0)


def intercept_writes(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch, begin: Callable[[WriteRequest, OnOutcome], None]
) -> None:
    """Pass each strong write of a batch to `begin`, instead of passing all of them to the cluster in one call."""

    def begin_writes(requests: list[WriteRequest], timeout_s: float, on_outcomes: Callable[[Any], None]) -> None:
        for index, request in enumerate(requests):
            begin(request, lambda outcome, index=index: on_outcomes([(index, outcome)]))

    monkeypatch.setattr(node.operations, "begin_writes", begin_writes)


# -- concurrency limit -----------------------------------------------------------------------------------------------


async def test_operations_in_flight_never_exceed_the_limit(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "IN_FLIGHT_MAX", 3)
    gates = [asyncio.Event() for _ in range(8)]
    highest = 0
    running_writes = 0

    async def count(request: WriteRequest) -> WriteOutcome:
        nonlocal highest, running_writes
        running_writes += 1
        highest = max(highest, running_writes)
        outcome = await node.operations.write(request)
        await gates[int(request.key)].wait()
        running_writes -= 1
        return outcome

    def begin(request: WriteRequest, on_outcome: OnOutcome) -> None:
        task = asyncio.get_running_loop().create_task(count(request))
        task.add_done_callback(lambda task: on_outcome(task.result()))

    intercept_writes(node, monkeypatch, begin)
    running = start_batch(node, *(put(str(number), f"value {number}") for number in range(8)))
    # Whenever only one operation is still in flight, two more start.
    for number, left in ((2, 3), (0, 2), (1, 3), (3, 2), (4, 3), (7, 2), (6, 2), (5, 1)):
        await run_ticks(50)
        assert running_writes == left
        gates[number].set()
    assert [outcome.version for outcome in await running] == [node.records[b"%d" % key].version for key in range(8)]
    assert highest == 3


async def test_synchronously_completed_operations_yield_to_the_event_loop(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a thousand reads from the cache would block every other request."""
    monkeypatch.setattr(batches, "IN_FLIGHT_MAX", 5)
    node.operations.every_outcome = ABSENT
    running = start_batch(node, *({"op": "get", "key": str(number % 20)} for number in range(50)))
    started = [0]
    while not running.done():
        await asyncio.sleep(0)
        started.append(len(node.operations.requests))
    assert max(after - before for before, after in pairwise(started)) == 5
    assert running.result() == [ABSENT] * 50


async def test_batch_creates_no_task_per_operation(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9})
    operations = [put("a"), {"op": "get", "key": "a"}, {"op": "delete", "key": "b"}, put("c", fence="lock=8")]
    await post_batch(node, put("z"))  # Let the HTTP client create its own tasks first.
    with record_tasks() as tasks:
        response = await post_batch(node, *operations)
    assert codes(response.json["results"]) == [200] * 4
    assert [name for name in tasks if "BatchRun" in name] == []


async def test_queued_operation_gets_only_the_remaining_timeout(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "IN_FLIGHT_MAX", 2)
    node.operations.hold_outcomes()
    running = start_batch(node, put("a"), put("b"), put("c"), put("d", fence="lock=1"), timeout_s=60.0)
    await node.operations.wait_for_calls(2)
    await asyncio.sleep(0.03)
    node.resume()
    assert [*map(type, await running)] == [WriteOk, WriteOk, WriteOk, InvalidFence]
    first_timeouts = [request.timeout_s for request in node.operations.requests][:2]
    later = node.operations.requests[2:]
    assert all(30.0 < request.timeout_s <= min(first_timeouts) - 0.02 for request in later)


async def test_operation_still_queued_at_the_deadline_is_not_started(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "IN_FLIGHT_MAX", 2)
    node.operations.hold_outcomes()
    node.operations.every_outcome = WRITTEN  # A real write might itself miss so short a deadline.
    gets = [{"op": "get", "key": f"k{number}"} for number in range(10)]
    operations = put("a"), put("b"), put("c", fence="lock=1"), *gets, put("a")
    running = asyncio.create_task(post_batch(node, *operations, query="?timeout=250ms"))
    await node.operations.wait_for_calls(2)
    await asyncio.sleep(0.27)
    node.resume()
    results = (await running).json["results"]
    assert codes(results) == [200, 200] + ["overloaded"] * 12
    assert all("timed out before this operation started" in result["detail"] for result in results[2:])
    assert [result["outcome"] for result in results[2:]] == ["not-applied", *["none"] * 10, "not-applied"]
    assert len(node.operations.requests) == 2


# -- retries ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("level", ["strong", "weak"])
async def test_operations_rejected_for_overload_are_retried_in_their_order(node: HttpNode, level: str) -> None:
    node.operations.every_outcome = NodeOverloaded(retry_after_s=100.0)
    operations = [put("a", "1"), {"op": "get", "key": "a"}, put("a", "2"), {"op": "get", "key": "b"}, put("b", "3")]
    running = asyncio.create_task(post_batch(node, *operations, query=f"?timeout=1m&consistency={level}"))
    await node.operations.wait_for_calls(4)
    node.operations.every_outcome = None
    results = (await running).json["results"]
    assert codes(results) == [200, 200, 200, "not-found", 200]
    assert results[1]["value"] == "1"
    assert {key: record.value for key, record in node.records.items()} == {b"a": b"2", b"b": b"3"}


async def test_only_the_rejected_write_is_repeated(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes = {b"a": [WRITTEN], b"b": [NodeOverloaded(1.0), WRITTEN], b"c": [Unknown(1, 0, (), None)]}
    intercept_writes(node, monkeypatch, lambda request, on_outcome: on_outcome(outcomes[request.key].pop(0)))
    response = await post_batch(node, *map(put, "abc"))
    assert codes(response.json["results"]) == [200, 200, "outcome-unknown"]


async def test_lasting_overload_ends_every_operation_as_not_applied(node: HttpNode) -> None:
    node.operations.every_outcome = NodeOverloaded(1.0)
    response = await post_batch(node, *(put(str(number % 200)) for number in range(300)), query="?timeout=300ms")
    results = response.json["results"]
    assert [(result["code"], result["outcome"]) for result in results] == [("overloaded", "not-applied")] * 300


# -- ordering and exceptions -----------------------------------------------------------------------------------------


async def test_next_operation_on_a_key_runs_after_the_previous_one_fails(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    begin = node.operations.begin_write

    def begin_or_fail(request: WriteRequest, on_outcome: OnOutcome) -> None:
        if request.value == b"fails":
            on_outcome(ValueError("a bug in the cluster"))
        else:
            begin(request, on_outcome)

    intercept_writes(node, monkeypatch, begin_or_fail)
    operations = [put("a", "1"), put("a", "fails"), put("a", "bad", create=True), put("b", "fails"), put("a", "2")]
    response = await post_batch(node, *operations, {"op": "get", "key": "a"}, put("b", "3"))
    results = response.json["results"]
    assert codes(results) == [200, "internal", "exists", "internal", 200, 200, 200]
    assert [results[position]["outcome"] for position in (1, 2, 3)] == ["unknown", "not-applied", "unknown"]
    assert {results[position]["request_id"] for position in (1, 3)} == {response.headers["X-Request-Id"]}
    assert results[5]["value"] == "2"
    assert node.records[b"b"].value == b"3"
    assert capsys.readouterr().out.count("batch operation failed") == 2


async def test_synchronously_completed_operations_on_one_key_do_not_overflow_the_stack(node: HttpNode) -> None:
    node.operations.every_outcome = WRITTEN
    response = await post_batch(node, *(put("a", str(number)) for number in range(1_000)))
    assert codes(response.json["results"]) == [200] * 1_000
    assert [request.value for request in node.operations.requests] == [b"%d" % number for number in range(1_000)]


async def test_repeated_outcome_of_an_operation_is_ignored(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    def begin(request: WriteRequest, on_outcome: OnOutcome) -> None:
        def report_three_times(outcome: WriteOutcome) -> None:
            on_outcome(outcome)
            on_outcome(Unknown(1, 0, (), None))
            on_outcome(ValueError("too late"))

        node.operations.begin_write(request, report_three_times)

    intercept_writes(node, monkeypatch, begin)
    response = await post_batch(node, *(put(key, create=True) for key in "abcab"))
    assert codes(response.json["results"]) == [200, 200, 200, "exists", "exists"]
    assert (body_bytes(node), in_flight(node)) == (0, 0)


async def test_outcome_that_arrives_after_an_exception_is_ignored(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    begin = node.operations.begin_writes

    def begin_and_fail(*arguments: Any) -> None:
        begin(*arguments)
        raise ValueError("too early")

    monkeypatch.setattr(node.operations, "begin_writes", begin_and_fail)
    node.pause_commits()
    response = await post_batch(node, put("a"), put("b"))
    assert codes(response.json["results"]) == ["internal"] * 2
    node.resume()
    await wait_until(lambda: len(node.records) == 2)
    await run_ticks(10)
    assert not caplog.records


async def test_exception_while_building_a_result_affects_only_that_operation(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(version: int) -> str:
        raise ValueError(version)

    await post_batch(node, put("b"))
    monkeypatch.setattr(batch_results, "version_text", fail)
    response = await post_batch(node, put("a"), {"op": "get", "key": "b"}, {"op": "get", "key": "absent"}, put("a"))
    assert codes(response.json["results"]) == ["internal", "internal", "not-found", "internal"]


# -- disconnects and cancellation ------------------------------------------------------------------------------------


async def test_batch_completes_and_frees_its_resources_after_the_client_disconnects(
    node: HttpNode, caplog: pytest.LogCaptureFixture
) -> None:
    body = json.dumps({"operations": [put("a", "1"), put("a", "2"), put("b", "1")]}).encode()
    raw_headers = (
        b"POST /v1/batch HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n"
    )
    stream = await connect(node)
    node.pause_commits()
    stream[1].write(raw_headers % len(body) + body)
    await node.operations.wait_for_calls(2)
    reset(stream[1])
    await run_ticks(20)
    assert (in_flight(node), body_bytes(node)) == (1, len(body))
    node.resume()
    await wait_until(lambda: in_flight(node) == 0)
    assert body_bytes(node) == 0
    assert {key: record.value for key, record in node.records.items()} == {b"a": b"2", b"b": b"1"}
    assert await is_live(node)
    assert not caplog.records


@pytest.mark.parametrize("same_tick", [False, True])
async def test_cancelled_batch_starts_no_more_operations(
    node: HttpNode, same_tick: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """Operations in flight finish, and their outcomes are ignored, even in the tick in which the batch is cancelled."""
    await node.grant_fences({"lock": 9})
    node.operations.hold_outcomes()
    running = start_batch(node, put("a", "1"), put("a", "2"), put("b", "1"), put("c", "1", fence="lock=9"))
    await wait_until(lambda: len(node.records) == 3)
    await run_ticks(10)
    running.cancel()
    if same_tick:
        node.resume()
    with contextlib.suppress(asyncio.CancelledError):
        await running
    assert running.cancelled()
    node.resume()
    await run_ticks(10)
    assert {key: record.value for key, record in node.records.items()} == {b"a": b"1", b"b": b"1", b"c": b"1"}
    assert len(node.operations.requests) == 3
    assert not caplog.records
    assert not [task for task in asyncio.all_tasks() if "BatchRun" in repr(task)]


@pytest.mark.parametrize("same_tick", [False, True])
async def test_last_outcome_of_a_cancelled_batch_is_ignored(
    node: HttpNode, same_tick: bool, caplog: pytest.LogCaptureFixture
) -> None:
    node.operations.hold_outcomes()
    running = start_batch(node, put("a"))
    await wait_until(lambda: len(node.operations.held_outcomes) == 1)
    running.cancel()
    if not same_tick:
        await run_ticks(2)
    node.resume()
    await run_ticks(5)
    assert running.cancelled()
    assert b"a" in node.records
    assert not caplog.records


async def test_batch_cancelled_between_two_ticks_starts_no_more_operations(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "IN_FLIGHT_MAX", 2)
    node.operations.every_outcome = ABSENT
    running = start_batch(node, *({"op": "get", "key": str(number)} for number in range(10)))
    await node.operations.wait_for_calls(2)
    so_far = len(node.operations.requests)
    running.cancel()
    await run_ticks(10)
    assert running.cancelled()
    assert len(node.operations.requests) == so_far < 10


async def test_cancelled_batch_does_not_retry(node: HttpNode) -> None:
    node.operations.every_outcome = NodeOverloaded(1.0)
    running = start_batch(node, put("a"))
    await node.operations.wait_for_calls(1)
    running.cancel()
    node.operations.calls.clear()
    later = start_batch(node, put("b"))
    await node.operations.wait_for_calls(4)  # Three pauses of this batch outlast the pause of the cancelled one.
    node.operations.every_outcome = None
    await later
    assert {request.key for request in node.operations.requests} == {b"b"}
