"""Tests which outcome `kvstore verify` records for each response. It records `fail` only if nothing was applied."""

import asyncio
import json
import random
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from kvstore.client.stores import store_for_address
from kvstore.tools.verify.history import History, OperationKind, Outcome, Recorder
from kvstore.tools.verify.workloads.keys import compare_and_set, put, read
from kvstore.tools.verify.workloads.worker import RunJournal, WorkloadClient

TIMEOUT_S = 60
"""No call reaches this deadline, because the client makes one attempt."""
SILENCE_TIMEOUT_S = 0.6

Responder = Callable[[asyncio.StreamWriter], Awaitable[None]]


def json_response(status: int, document: object, **headers: str) -> Responder:
    """Return a responder that sends the document as a JSON body."""

    async def respond(writer: asyncio.StreamWriter) -> None:
        body = json.dumps(document).encode()
        lines = [f"HTTP/1.1 {status} X", f"Content-Length: {len(body)}", "Content-Type: application/problem+json"]
        lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
        writer.write("\r\n".join(lines).encode() + b"\r\n\r\n" + body)
        await writer.drain()

    return respond


def problem(status: int, code: str, outcome: str | None, **fields: object) -> Responder:
    """Return a responder that sends problem details. If `outcome` is None, the field is omitted, as by a proxy."""
    document = {"code": code, "status": status, "detail": "x", **fields}
    return json_response(
        status, document if outcome is None else {**document, "type": f"urn:kvstore:{code}", "outcome": outcome}
    )


async def disconnect(writer: asyncio.StreamWriter) -> None:
    """Close the connection without a response."""
    writer.close()


async def truncated_response(writer: asyncio.StreamWriter) -> None:
    """Close the connection in the middle of the response body."""
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{")
    await writer.drain()
    writer.close()


async def silence(writer: asyncio.StreamWriter) -> None:
    """Keep the connection open without a response."""
    await asyncio.sleep(TIMEOUT_S)


async def not_http(writer: asyncio.StreamWriter) -> None:
    """Send bytes that are not an HTTP response."""
    writer.write(b"\x00\x01\x02\r\n\r\n")
    await writer.drain()
    writer.close()


def new_worker(journal: RunJournal, url: str, timeout_s: float = TIMEOUT_S) -> WorkloadClient:
    store = store_for_address([url], timeout_s=timeout_s, idempotent=False, retry=False)
    return WorkloadClient(journal, "register", store, [url], "n1", random.Random(1))


@asynccontextmanager
async def scripted_worker(
    respond: Responder, timeout_s: float = TIMEOUT_S
) -> AsyncIterator[tuple[WorkloadClient, Recorder]]:
    """Yield a workload client and its recorder. The client's only node handles each request with `respond`."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while headers := await reader.readuntil(b"\r\n\r\n"):
                for line in headers.split(b"\r\n"):
                    name, _, value = line.partition(b":")
                    if name.lower() == b"content-length":
                        await reader.readexactly(int(value))
                await respond(writer)
        except OSError, EOFError, asyncio.IncompleteReadError:
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    recorder = Recorder(time.monotonic)
    journal = RunJournal(recorder)
    worker = new_worker(journal, f"http://{host}:{port}", timeout_s)
    try:
        async with worker.client:
            yield worker, recorder
    finally:
        server.close()


async def outcome_of_put(respond: Responder, timeout_s: float = TIMEOUT_S) -> Outcome:
    """Send a write to a node that handles it with `respond`, and return the recorded outcome."""
    async with scripted_worker(respond, timeout_s) as (worker, recorder):
        process = worker.process
        result = await put(worker, "k", "1")
        operation = recorder.history().operations[0]
        assert operation.outcome is result.outcome
        assert (worker.process != process) == (result.outcome is Outcome.UNKNOWN), (
            "only an unknown outcome retires the id"
        )
        return result.outcome


WRITTEN = {"key": "k", "version": "01", "consistency": "strong", "acks": 2, "replicas": 3}


@pytest.mark.parametrize(
    ("respond", "outcome"),
    [
        pytest.param(json_response(200, WRITTEN), Outcome.OK, id="ok"),
        pytest.param(problem(412, "version-mismatch", "not-applied", version="02"), Outcome.CONFLICT, id="conflict"),
        pytest.param(problem(400, "bad-key", "not-applied"), Outcome.FAIL, id="rejected"),
        pytest.param(problem(503, "quorum-unavailable", "not-applied"), Outcome.FAIL, id="no-quorum"),
        pytest.param(problem(507, "disk-full", "not-applied"), Outcome.FAIL, id="disk-full"),
        pytest.param(problem(504, "outcome-unknown", "unknown"), Outcome.UNKNOWN, id="unknown"),
        pytest.param(problem(503, "quorum-unavailable", "unknown"), Outcome.UNKNOWN, id="code-and-outcome-differ"),
        pytest.param(problem(500, "internal", "unknown"), Outcome.UNKNOWN, id="internal"),
        pytest.param(problem(500, "internal", None), Outcome.UNKNOWN, id="internal-without-outcome"),
        pytest.param(problem(503, "status-503", None), Outcome.UNKNOWN, id="proxy-503"),
        pytest.param(problem(408, "status-408", None), Outcome.UNKNOWN, id="proxy-408"),
        pytest.param(problem(412, "status-412", None), Outcome.UNKNOWN, id="proxy-412"),
        pytest.param(json_response(302, {}, Location="/elsewhere"), Outcome.UNKNOWN, id="redirected"),
        pytest.param(json_response(200, {"hello": "world"}), Outcome.UNKNOWN, id="unexpected-json"),
        pytest.param(disconnect, Outcome.UNKNOWN, id="disconnect"),
        pytest.param(truncated_response, Outcome.UNKNOWN, id="truncated"),
        pytest.param(not_http, Outcome.UNKNOWN, id="not-http"),
    ],
)
async def test_write_is_recorded_as_failed_only_if_it_was_certainly_not_applied(
    respond: Responder, outcome: Outcome
) -> None:
    assert await outcome_of_put(respond) is outcome


async def test_write_that_reached_a_silent_node_is_recorded_as_unknown() -> None:
    received = asyncio.Event()

    async def receive(writer: asyncio.StreamWriter) -> None:
        received.set()
        await silence(writer)

    outcome = await outcome_of_put(receive, SILENCE_TIMEOUT_S)
    # On a busy machine, the deadline can pass before the write is sent.
    assert outcome is Outcome.UNKNOWN or not received.is_set()


@pytest.mark.parametrize(
    "respond",
    [
        problem(504, "timeout", "none"),
        problem(500, "internal", None),
        disconnect,
        truncated_response,
        silence,
        not_http,
    ],
    ids=["timeout", "internal", "disconnect", "truncated", "silence", "not-http"],
)
async def test_read_without_a_result_is_recorded_as_failed(respond: Responder) -> None:
    async with scripted_worker(respond, SILENCE_TIMEOUT_S if respond is silence else TIMEOUT_S) as (worker, recorder):
        process = worker.process
        result = await read(worker, "k")
        assert result.outcome is Outcome.FAIL
        assert worker.process == process
        assert len(recorder.history()) == 1


async def test_write_to_an_unreachable_node_is_recorded_as_failed() -> None:
    journal = RunJournal(Recorder(time.monotonic))
    with socket.socket() as unreachable:  # The port is bound but not listening, so it refuses connections.
        unreachable.bind(("127.0.0.1", 0))
        node = f"http://127.0.0.1:{unreachable.getsockname()[1]}"
        worker = new_worker(journal, node)
        async with worker.client:
            result = await put(worker, "k", "1")
    assert result.outcome is Outcome.FAIL
    assert journal.timings[0].node == "n1"


async def test_conflict_records_the_current_version() -> None:
    async with scripted_worker(problem(412, "version-mismatch", "not-applied", version="0a")) as (worker, recorder):
        worker.memory["k"] = None
        result = await worker.call(
            OperationKind.CAS, "k", lambda: worker.client.compare_and_set("k", None, "2"), value="2"
        )
        assert result.outcome is Outcome.CONFLICT
        assert recorder.history().operations[0].version == "0a"


async def test_cancelled_write_is_recorded_as_unknown() -> None:
    async with scripted_worker(silence) as (worker, recorder):
        process = worker.process
        task = asyncio.ensure_future(put(worker, "k", "1"))
        await asyncio.sleep(0.05)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        history: History = recorder.history()
        assert history.operations[0].outcome is Outcome.UNKNOWN
        assert worker.process != process


async def test_compare_and_set_expects_the_last_value_read() -> None:
    async with scripted_worker(json_response(200, WRITTEN, ETag='"01"', **{"KV-Receipt": "n=3"})) as (worker, recorder):
        await read(worker, "k")
        worker.rng.random = lambda: 0.99  # type: ignore[method-assign]  # Skip the optional second read.
        await compare_and_set(worker, "k", "2")
        cas = recorder.history().operations[-1]
        assert cas.expected == json.dumps(WRITTEN)
