"""No route responds with 500 to a failure that is expected, such as an overload, a lost quorum or a full disk.

The requests are the examples of the OpenAPI document, so a new route is covered as soon as it is documented.
"""

import argparse
import asyncio
import json
import shlex
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest

from kvstore.cluster.coordination.reading.key_reader import KeyReader
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.model.requests import NodeOverloaded, ReplicasUnavailable, TimedOut, Unknown
from kvstore.cluster.monitors.disk import RESERVE_BYTES
from kvstore.server.http.handlers.reference.document import build_document
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import wait_until
from tests.integration.kvstore.server.http.raw_http import RawResponse, send
from tests.integration.kvstore.server.http.test_rate_limits import set_clock

OVERLOADED = NodeOverloaded(0.5)
UNAVAILABLE = ReplicasUnavailable(2, 1, ())
WITH_AND_WITHOUT_HISTORY = pytest.mark.parametrize("history", [True, pytest.param(False, marks=pytest.mark.extended)])
_request_numbers = count()


def example_requests() -> Iterator[tuple[str, str, str, bytes]]:
    """Yield the method, target, header lines and body of the example of each route, except for the endless watch."""
    curl = argparse.ArgumentParser()
    curl.add_argument("-H", action="append", default=[])
    curl.add_argument("-d", "--data-binary", dest="d", default="")
    for path, operations in build_document(1 << 20, 3, 64)["paths"].items():
        for method, operation in operations.items():
            if method not in ("parameters", "head") and path not in ("/v1/watch", "/v1/observe/{name}"):
                words = shlex.split(
                    operation["x-example"]["curl"].replace("$TOKEN", "t" * 22).replace('"1m"', '"100ms"')
                )
                options, others = curl.parse_known_args(words)
                target = next(word for word in others if word.startswith("http://")).partition(":7001")[2]
                if any(parameter["name"] == "timeout" for parameter in operation.get("parameters", ())):
                    target += f"{'&' if '?' in target else '?'}timeout=300ms" * ("timeout=" not in target)
                yield method.upper(), target, "".join(f"{line}\r\n" for line in options.H), options.d.encode()


async def send_twice(
    node: HttpNode, method: str, target: str, headers: str = "", body: bytes = b""
) -> list[RawResponse]:
    """Send a request through aiohttp's parser, and then with cached headers, which lets it take the fast path."""
    headers += f"Host: localhost\r\nX-Number: {next(_request_numbers)}\r\n"
    headers += f"Content-Length: {len(body)}\r\n" * (method in ("PUT", "POST"))
    request = f"{method} {target} HTTP/1.1\r\n{headers}\r\n".encode() + body
    responses = []
    for _ in range(2):
        stream = await asyncio.open_connection("127.0.0.1", node.port)
        try:
            await send(stream, b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            responses.append(await send(stream, request))
        finally:
            stream[1].close()
    return responses


async def statuses_of_all_routes(node: HttpNode, applies: Callable[[str], bool] = lambda _: True) -> set[int]:
    """Send all examples, and the writes also with an idempotency key. Fail if a response has an internal error."""

    async def statuses(method: str, target: str, headers: str, body: bytes) -> list[int]:
        responses = await send_twice(node, method, target, headers, body)
        for response in responses:
            assert response.status != 500, (method, target, headers)
            assert b'"code":"internal"' not in response.body, (method, target, headers)
        return [response.status for response in responses]

    sending = [
        statuses(method, target, headers + extra, body)
        for number, (method, target, headers, body) in enumerate(example_requests())
        for extra in ["", *[f"Idempotency-Key: key-{number}\r\n"] * (method != "GET")]
        if applies(target)
    ]
    return {status for found in await asyncio.gather(*sending) for status in found}


def is_quick(target: str) -> bool:
    """Leave out the requests that wait several seconds for a new node."""
    return target not in ("/v1/cluster/join", "/v1/cluster/replace")


def has_short_timeout(target: str) -> bool:
    """Leave out the routes that have no timeout parameter, and would wait ten seconds or more for a stalled disk."""
    return not target.startswith(("/v1/restore", "/v1/cluster/", "/v1/snapshots"))


async def keep_history(node: HttpNode, history: bool) -> None:
    if history:
        assert (await node.request("PUT", "/v1/policies?prefix=", json={"keep_versions": 5})).status == 200


@pytest.mark.parametrize(("method", "body"), [("PUT", b"v"), ("DELETE", b"")])
@pytest.mark.parametrize("headers", ["", "Idempotency-Key: k\r\n"])
async def test_write_to_a_hot_key_is_rejected_as_overloaded(
    node: HttpNode, method: str, body: bytes, headers: str
) -> None:
    set_clock(node, 0.0)
    node.operations.next_outcome = OVERLOADED
    assert (await node.request("PUT", "/v1/kv/hot", data=b"v")).status == 503
    for response in await send_twice(node, method, "/v1/kv/hot", headers, body):
        problem = json.loads(response.body)
        assert (response.status, problem["code"], problem["outcome"]) == (503, "overloaded", "not-applied")
    calls = json.dumps([[method, "/v1/kv/hot"]]).encode()
    for response in await send_twice(node, "POST", "/v1/calls", "Content-Type: application/json\r\n", calls):
        assert json.loads(response.body)[1] == 503
    assert len(node.operations.requests) == 1


@WITH_AND_WITHOUT_HISTORY
@pytest.mark.parametrize(
    ("read", "write"),
    [
        (OVERLOADED, OVERLOADED),
        pytest.param(None, OVERLOADED, marks=pytest.mark.extended),
        pytest.param(UNAVAILABLE, UNAVAILABLE, marks=pytest.mark.extended),
        pytest.param(TimedOut(2, 1, ()), None, marks=pytest.mark.extended),
        pytest.param(None, Unknown(2, 1, (), None), marks=pytest.mark.extended),
    ],
    ids=lambda outcome: type(outcome).__name__,
)
async def test_failed_reads_and_writes_give_no_internal_error(
    start_node: StartNode, monkeypatch: pytest.MonkeyPatch, read: Any, write: Any, history: bool
) -> None:
    is_failing = False
    call_soon = asyncio.get_running_loop().call_soon
    real_read, real_submit = KeyReader.begin_read, Primary.submit

    def begin_read(self: KeyReader, request: Any, on_outcome: Any, *more: Any, **options: Any) -> None:
        if is_failing and read:
            call_soon(on_outcome, read)
        else:
            real_read(self, request, on_outcome, *more, **options)

    def submit(self: Primary, batch: Any, indexes: Any = (0,), **options: Any) -> None:
        if is_failing and write:
            call_soon(batch.on_outcomes, [(index, write) for index in indexes])
        else:
            real_submit(self, batch, indexes, **options)

    monkeypatch.setattr(KeyReader, "begin_read", begin_read)
    monkeypatch.setattr(Primary, "submit", submit)
    node = await start_node()
    await keep_history(node, history)
    is_failing = True
    assert await statuses_of_all_routes(node, is_quick) & {503, 504}
    is_failing = False


@WITH_AND_WITHOUT_HISTORY
@pytest.mark.parametrize("free", [RESERVE_BYTES - 1, pytest.param(0, marks=pytest.mark.extended)])
async def test_full_disk_gives_no_internal_error(node: HttpNode, history: bool, free: int) -> None:
    await keep_history(node, history)
    node.engine.directory.bytes_free = free
    await wait_until(lambda: node.cluster.health.flags)
    assert 507 in await statuses_of_all_routes(node, is_quick)


@pytest.mark.extended
async def test_lost_quorum_gives_no_internal_error(node_without_quorum: HttpNode) -> None:
    assert 503 in await statuses_of_all_routes(node_without_quorum)


@pytest.mark.extended
@WITH_AND_WITHOUT_HISTORY
async def test_stalled_disk_gives_no_internal_error(node: HttpNode, history: bool) -> None:
    await keep_history(node, history)
    node.pause_commits()
    assert 504 in await statuses_of_all_routes(node, has_short_timeout)
